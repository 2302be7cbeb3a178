"""The workload of a fair queue, and its checks."""
