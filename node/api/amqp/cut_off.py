"""Sends the AMQP clients of a cut-off node away. The protocol has no redirect, so it closes and refuses connections."""

from collections.abc import Callable
from typing import Final

from quorumlog.node.amqp.errors import AmqpError, ReplyCode
from quorumlog.node.amqp.routing import Queue
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.core.cluster.contact import CUT_OFF_SECONDS
from quorumlog.node.util.callbacks import ignore

REFUSAL_SECONDS: Final = 10.0
"""Many clients reconnect to the first node of their list, so a node that has sent one away lets none in for a while."""


class CutOffGuard:
    """Decides when one connection must leave a cut-off node. Without a majority nothing can be published, but a queue
    whose own replicas are within reach can still be read. A connection that only reads such queues stays.
    """

    def __init__(self, broker: Broker) -> None:
        self.waiting_publishes = 0
        self._contact = broker.context.contact
        self._service = broker.parts.amqp
        self._cluster = self._service.cluster
        self._topics_read: set[bytes] = set()
        self._stays_until = 0.0
        self._send_away: Callable[[AmqpError], None] = ignore

    async def admit(self) -> None:
        """Wait while the node starts. Raises AmqpError if the client should try its next node."""
        contact = self._contact
        cluster = self._cluster
        if not contact.has_majority:
            await cluster.until(lambda: contact.has_majority or not contact.is_settling, CUT_OFF_SECONDS)
        if not contact.has_majority:
            now = cluster.clock.now()
            queues = cluster.catalogue.queues.values()
            if now < self._service.refuses_until or not any(contact.can_serve(one.topic_id) for one in queues):
                raise self._error()
            self._stays_until = now + CUT_OFF_SECONDS  # time for the client to start its consumers

    def watch(self, send_away: Callable[[AmqpError], None]) -> None:
        """Have `send_away` called when the client should leave, until `close`."""
        self._send_away = send_away
        self._contact.watchers[self._check] = None

    def close(self) -> None:
        """Stop watching."""
        self._contact.watchers.pop(self._check, None)
        self._send_away = ignore

    def on_read(self, queue: Queue) -> None:
        """The client reads this queue."""
        read = self._topics_read
        catalogue = self._cluster.catalogue
        read.add(queue.topic_id)  # empty for a transient queue, which gets no messages here
        if len(read) > 2 * len(catalogue.topics):
            read -= {one for one in read if one and not catalogue.topic_by_id(one)}

    def _check(self) -> None:
        now = self._cluster.clock.now()
        read = self._topics_read
        served = read and all(map(self._contact.can_serve, read)) and not self.waiting_publishes
        if not served and now >= self._stays_until:
            self._service.refuses_until = now + REFUSAL_SECONDS
            self._send_away(self._error())
            self.close()

    def _error(self) -> AmqpError:
        return AmqpError(ReplyCode.CONNECTION_FORCED, f"{self._contact.explain()}: connect to another node")
