"""The simulated cluster: nodes, disks, network and clocks."""
