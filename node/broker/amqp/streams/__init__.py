"""Reading stream queues: a cursor on the consumer's node pulls batches from the server on the leader."""
