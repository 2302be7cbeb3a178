"""The blocking client."""

from quorumlog.sync.client import Client, Consumer, Producer, connect

__all__ = ["Client", "Consumer", "Producer", "connect"]
