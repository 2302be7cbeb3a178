"""Log cleanup policies."""
