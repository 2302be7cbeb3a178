"""Simulated loss of a quorum, and the recovery from it."""
