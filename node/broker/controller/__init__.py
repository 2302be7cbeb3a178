"""Partition reassignment and node admission."""
