"""Small helpers that any layer of the node may import."""
