"""Limits on what requests use of one node: memory, disk reads, rates and event-loop time."""
