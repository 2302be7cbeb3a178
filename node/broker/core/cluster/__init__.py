"""Access to the cluster metadata in `__cluster`, and what a node derives from it."""
