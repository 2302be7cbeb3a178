"""The node's side of `quorumlog.console`: its ports, and the start of its process."""
