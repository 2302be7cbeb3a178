"""Finds where consumer groups start in the partitions in which they have no commit. See `groups/starts.py`."""
