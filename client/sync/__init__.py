"""The blocking client."""

from quorumlog.aio.lifetime import EXIT_SECONDS
from quorumlog.sync.client import Callback, Client, connect
from quorumlog.sync.consumer import Consumer
from quorumlog.sync.producer import Producer
from quorumlog.sync.queues import Worker
from quorumlog.sync.scheduling import Checker, HalfMessage
from quorumlog.sync.session import leave_all
from quorumlog.sync.table import Table
from quorumlog.sync.transactions import Transaction

__all__ = [
    "EXIT_SECONDS",
    "Callback",
    "Checker",
    "Client",
    "Consumer",
    "HalfMessage",
    "Producer",
    "Table",
    "Transaction",
    "Worker",
    "connect",
    "leave_all",
]
