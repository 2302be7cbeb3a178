"""Network listeners, one package per protocol."""
