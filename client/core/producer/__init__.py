"""Producer logic: partitioning, batching and retries."""
