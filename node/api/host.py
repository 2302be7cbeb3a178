"""What the API needs of the process that it runs in."""

from __future__ import annotations

from typing import Protocol

from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.core.resources.request_memory import MemoryAccount
from quorumlog.node.clock import Clock


class ApiHost(Protocol):
    """A server process, or a simulated node."""

    node_id: int
    version: str
    starting: bool

    @property
    def broker(self) -> Broker | None:
        """None while the node is uninitialized."""

    @property
    def expelled(self) -> str | None:
        """Why this node was removed from its cluster, if it was."""

    def wake(self) -> None:
        """Schedule `Broker.pump`."""


class WorkMeter(Protocol):
    """Accounts event-loop time to connections."""

    clock: Clock

    def on_worked(self, account: MemoryAccount, began: float, weight: float = 1.0) -> None:
        """The loop has worked for this connection from `began` until now. `weight` allows for work that follows."""
