"""Keeps a node's subscriptions in step with leaders and partitions."""

from __future__ import annotations

from typing import Final, Protocol

from quorumlog.node.broker.consuming.locator import QueueLocator
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.peers.relay import TICK_SECONDS
from quorumlog.node.broker.core.service import Service

SWEEP_SECONDS: Final = 1.0


class Reader(Protocol):
    """A `Subscription`, or the cursor of an AMQP stream."""

    ended: bool

    def check_leader(self) -> None: ...
    def check_partitions(self) -> None: ...


class Subscriptions(Service):
    """Add each new subscription to `readers`. It is forgotten after it has ended."""

    def __init__(self, context: BrokerContext) -> None:
        self.locator = QueueLocator(context)
        self.readers: list[Reader] = []
        self._catalogue = context.catalogue
        self._tick_at = 0.0
        self._sweep_at = 0.0
        self._swept_version = 0

    def tick(self, now: float) -> None:
        """Leave silent leaders, and report added partitions."""
        if now >= self._tick_at:
            self._tick_at = max(self._tick_at + TICK_SECONDS, now)
            if self.readers and not all(map(self.locator.is_alive, self._catalogue.nodes)):
                for reader in self.readers:
                    reader.check_leader()
        if now >= self._sweep_at:
            self._sweep_at = now + SWEEP_SECONDS
            self.readers = [one for one in self.readers if not one.ended]
            if self._swept_version != self._catalogue.catalogue_version:
                self._swept_version = self._catalogue.catalogue_version
                for reader in self.readers:
                    reader.check_partitions()
