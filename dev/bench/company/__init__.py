"""A company's cluster for `make growth`: many partitions, queues and clients, and little traffic."""
