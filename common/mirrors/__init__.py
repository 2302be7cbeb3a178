"""What nodes and `quorumlog mirror` must agree on."""
