"""`quorumlog bridge`: the arguments, ports and signals of the bridges in `quorumlog.tools.bridges`."""
