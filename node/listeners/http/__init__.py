"""The HTTP listener, for probes and metrics."""
