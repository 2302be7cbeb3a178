"""Fair queues: the keys of a queue take turns."""
