"""The health findings that `quorumlog doctor` shows."""
