"""The blocking client."""

from quorumlog.sync.client import Client, connect
from quorumlog.sync.consumer import Consumer
from quorumlog.sync.producer import Producer

__all__ = ["Client", "Consumer", "Producer", "connect"]
