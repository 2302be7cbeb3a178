"""Work queues in the client, without IO: jobs, the protocol of a worker's stream, and queue settings."""
