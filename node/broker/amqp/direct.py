"""Hands a message for an empty transient queue straight to a waiting consumer on the same node.

A consumer without acks settles a message by receiving it, so the queue need neither store nor lease it. Whenever the
consumer cannot take it at once, it is stored as usual, and so are later ones until the queue is empty again.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Final, NamedTuple

from quorumlog.node.amqp.message import SharedMessage
from quorumlog.node.broker.amqp.subscription import Subscription
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.memory import DeliveryMemory

_PRIORITY: Final = attrgetter("priority")


class _Consumer(NamedTuple):
    subscription: Subscription
    take: Callable[[SharedMessage], bool]
    write: Callable[[], None]


class DirectDelivery:
    """This node's consumers that read transient queues without acks."""

    def __init__(self, memory: DeliveryMemory) -> None:
        self._memory = memory
        self._consumers: dict[int, _Consumer] = {}
        """By worker id."""
        self._writes: dict[Callable[[], None], None] = {}
        self._unwritten_bytes = 0

    def add(self, subscription: Subscription, take: Callable[[SharedMessage], bool], write: Callable[[], None]) -> None:
        """`take` adds a message to the connection's output, or returns False. `write` sends that output."""
        self._consumers[subscription.worker_id] = _Consumer(subscription, take, write)

    def deliver(self, dispatcher: Dispatcher, shared: SharedMessage) -> bool:
        """Offer the message to the consumer that the dispatcher would choose. Returns whether it was taken."""
        waiting = dispatcher.workers.waiting
        if not waiting:
            return False
        worker = max(waiting, key=_PRIORITY)
        consumer = self._consumers.get(worker.worker_id)
        # A message that the worker holds is still on its way to the connection, and must not be overtaken.
        if consumer is None or worker.holder.held or dispatcher.has_messages:
            return False
        if not (self._memory.allows(shared.size_bytes, 0, idle=True) and consumer.take(shared)):
            return False
        waiting.move_to_end(worker)
        self._memory.sent_bytes += shared.size_bytes
        self._unwritten_bytes += shared.size_bytes
        self._writes[consumer.write] = None
        return True

    def flush(self) -> None:
        """End an event-loop iteration, with one write for each connection."""
        if self._writes:
            self._memory.sent_bytes -= self._unwritten_bytes
            writes, self._writes, self._unwritten_bytes = self._writes, {}, 0
            for write in writes:
                write()

    def forget_ended(self) -> None:
        """Free the consumers that have gone."""
        self._consumers = {key: one for key, one in self._consumers.items() if not one.subscription.ended}
