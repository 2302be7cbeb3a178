"""The Raft log of one group, with its indexes and caches."""
