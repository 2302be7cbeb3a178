"""The blocking client."""

from quorumlog.sync.client import Client, connect
from quorumlog.sync.consumer import Consumer
from quorumlog.sync.producer import Producer
from quorumlog.sync.queues import Worker
from quorumlog.sync.scheduling import Checker, HalfMessage
from quorumlog.sync.table import Table

__all__ = ["Checker", "Client", "Consumer", "HalfMessage", "Producer", "Table", "Worker", "connect"]
