"""The rules of queues that nodes and clients share."""
