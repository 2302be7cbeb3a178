"""The blocking client."""

from quorumlog.sync.client import Client, connect
from quorumlog.sync.consumer import Consumer
from quorumlog.sync.producer import Producer
from quorumlog.sync.queues import Worker

__all__ = ["Client", "Consumer", "Producer", "Worker", "connect"]
