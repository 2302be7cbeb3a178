"""Keeps a node's subscriptions in step with leaders and partitions."""

from typing import Final, Protocol, override

from quorumlog.node.broker.consuming.locator import QueueLocator
from quorumlog.node.broker.consuming.window import Window
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.peers.relay import TICK_SECONDS
from quorumlog.node.broker.core.service import Service

SWEEP_SECONDS: Final = 1.0
"""How often ended readers are forgotten, and the others look for new partitions."""


class RelayedReader(Protocol):
    """A `Subscription`, or the cursor of an AMQP stream."""

    ended: bool

    def check_leader(self) -> None: ...
    def check_partitions(self) -> None: ...


class Subscriptions(Service):
    """Runs the periodic checks of this node's `readers`. Whoever creates a subscription must add it to that list."""

    def __init__(self, context: BrokerContext) -> None:
        self.locator = QueueLocator(context)
        self.readers: list[RelayedReader] = []
        self.stream_windows: dict[Window, None] = {}
        """The windows of this node's `Consume` streams, each until its last settlement is committed.

        A window tracks the messages that one client holds. A settlement is the client's answer to one, such as an ack.
        """
        self._catalogue = context.catalogue
        self._contact = context.contact
        # When the next check of leaders and the next sweep are due, in seconds of the monotonic clock.
        self._tick_at = 0.0
        self._sweep_at = 0.0
        self._swept_version = 0
        """The version of the cluster metadata at which the readers last looked for new partitions."""

    @property
    def has_busy_streams(self) -> bool:
        """Whether a stopping node should wait for a `Consume` stream. One that is cut off can commit no acks."""
        return any(window.is_busy for window in self.stream_windows) and not self._contact.is_cut_off

    @override
    def tick(self, now: float) -> None:
        """Have the readers check their leader while any node is silent, and their partitions after a change."""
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
