"""Creating a cluster, and joining one."""
