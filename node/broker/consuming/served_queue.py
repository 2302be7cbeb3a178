"""The leader's end of each `Subscription`, be it for AMQP, `Consume` or MQTT.

It adds to a dispatcher what AMQP needs: exclusive and single active consumers, basic.get, auto-delete and expiry.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from quorumlog.node.amqp.routing import Queue
from quorumlog.node.clock import Clock
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.memory import DeliveryMemory
from quorumlog.node.queues.replicated.message import Status
from quorumlog.node.queues.workers import Worker
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp.arguments import STRATEGY
from quorumlog.proto.relay_pb2 import Consume, Response

RETURN_SECONDS: Final = 10.0
"""After a change of leader or a broken session, consumers get this long to return before their queue is unused."""


class ServedQueue:
    """One partition of a queue, for as long as this node runs its dispatcher."""

    def __init__(self, queue: Queue, dispatcher: Dispatcher, clock: Clock) -> None:
        self.queue = queue
        self.dispatcher = dispatcher
        self.streams: dict[ServedConsumer, None] = {}
        self.consumers: list[ServedConsumer] = []
        """In the order in which they become the single active consumer."""
        self.had_consumer = queue.definition.had_consumer
        self.deleting = False
        self._clock = clock
        self._used_at = clock.now()
        self._kept_until = self._used_at
        if self.had_consumer or dispatcher.log.term > 1:
            self.await_consumers()

    @property
    def is_open(self) -> bool:
        """Whether it takes new consumers and requests."""
        return not (self.deleting or self.dispatcher.closed)

    @property
    def ready(self) -> int:
        """The messages that can be delivered now."""
        table = self.dispatcher.table
        unscanned = self.dispatcher.log.end - self.dispatcher.backlogs.scanned
        return table.length - table.counts[Status.DELAYED] + unscanned

    @property
    def consumer_count(self) -> int:
        """Consumers and gRPC workers."""
        return len(self.consumers) + max(0, len(self.dispatcher.workers.streams) - len(self.streams))

    def touch(self) -> None:
        """Restart the time of `x-expires`."""
        self._used_at = self._clock.now()

    def await_consumers(self) -> None:
        """Give consumers time to reconnect before the queue counts as unused: they may be cut off, but alive."""
        self._kept_until = self._clock.now() + RETURN_SECONDS

    def is_due_for_deletion(self) -> bool:
        """Whether auto-delete or `x-expires` applies now."""
        now = self._clock.now()
        if self.consumer_count or self.dispatcher.closed:
            self.touch()
            return False
        if self.dispatcher.queue.keeps_restored:
            return False  # a restored copy stays until its user deletes it
        at_least_once = self.queue.arguments.get(STRATEGY) == "at-least-once"
        if self.dispatcher.mover.problem or (at_least_once and self.dispatcher.table.counts[Status.DYING]):
            return False  # dead letters wait in it for room or a route, or may have to
        expired: bool = now >= self._used_at + self.queue.arguments.get("x-expires", inf) / 1000
        return now >= self._kept_until and (expired or (self.had_consumer and self.queue.definition.auto_delete))

    def admits(self, request: Consume) -> bool:
        """Whether a new stream is compatible with exclusive consumers."""
        if not request.consuming or request.work.open.worker_id in self.dispatcher.workers.streams:
            return True
        return not (self.consumer_count if request.exclusive else self.consumers and self.consumers[0].exclusive)


class ServedConsumer:
    """A consumer, or the holder of a channel's basic.get messages."""

    def __init__(
        self, served: ServedQueue, request: Consume, send: Callable[[Response], None], memory: DeliveryMemory
    ) -> None:
        self.served = served
        self.exclusive = request.exclusive
        self._send = send
        self._workers = served.dispatcher.workers
        self._single = served.queue.arguments.get("x-single-active-consumer", False)
        self._rank = -request.priority
        self._gives_way = served.queue.arguments.get("x-queue-type") == "quorum"
        """Only in a quorum queue does a higher priority displace the single active consumer."""
        self._consuming = request.consuming
        self._limit = 0
        self._spare = 0
        self._delivered = 0
        self._get: Worker | None = None
        self._worker = self._workers.attach(request.work.open, self._on_work, memory, request.priority)
        self._worker.isolates = True
        self._worker.holder.name = request.holder
        served.streams[self] = None
        if request.consuming:
            served.had_consumer = True
            self._workers.credit_follows = True
            if self._single and request.was_active and served.consumers and not served.consumers[0]._delivered:
                served.consumers.insert(0, self)
                served.consumers[1]._apply(pb.WorkRequest())
            else:
                served.consumers.append(self)
            if self._single:
                served.consumers[1:] = sorted(served.consumers[1:], key=lambda one: one._rank)

    def on_request(self, request: Consume) -> None:
        """Handle a request, also the first."""
        self._limit = request.limit
        self._spare = request.spare
        for held in self._worker.holder.held.values() if request.crashed else ():
            held.suspect = True
        self._worker.holder.names_suspects = request.names_suspects
        if request.suspects:
            self._mark_suspects(request)
        if request.names_suspects and request.work.settlements:
            self._keep_early_rejects(request)
        for _ in range(min(request.written, len(self._worker.unwritten))):
            self._workers.on_written(self._worker)
        if cancels := self._consuming and not request.consuming:
            self._cancel()
        for offset in request.unseen:
            if (message := self._worker.holder.held.get(offset)) is not None:
                message.redelivered = False
        self._apply(request.work)
        if cancels and not self._worker.holder.held and not self._workers.handovers:
            self._workers.deregister(self._worker)
        if self._single:
            self._choose_active()
        if request.get:
            self.served.touch()
            poll = self._workers.poll(1, 0, self._on_got, self._worker.memory)
            poll.holder = self._worker.holder
            self._get = poll

    def _mark_suspects(self, request: Consume) -> None:
        """A `Consume` stream has broken. What it held returns at once, unless it was a suspect before."""
        suspects = set(request.suspects)
        for settlement in request.work.settlements:
            message = self._worker.holder.held.get(settlement.lease.offset)
            if message is None or message.offset not in suspects:
                continue
            if message.suspect:
                message.isolated = True
                settlement.ClearField("delay_ms")  # so that the queue's backoff applies
            message.suspect = True

    def _keep_early_rejects(self, request: Consume) -> None:
        """A `Consume` stream rejects only once its group has a dead-letter queue, but this node may not know it yet."""
        queue = self.served.dispatcher.queue
        if not queue.group or queue.temporary or queue.policy.dead_letters:
            return
        for settlement in request.work.settlements:
            if settlement.action == pb.Settlement.REJECT:
                settlement.action = pb.Settlement.RELEASE

    def _choose_active(self) -> None:
        """A consumer of a higher priority takes over when the active one has settled what it holds."""
        consumers = self.served.consumers
        if len(consumers) > 1 and not (active := consumers[0])._has_turn:
            active._apply(pb.WorkRequest())
            if not active._worker.holder.held:
                consumers.sort(key=lambda one: one._rank)
                consumers[0]._apply(pb.WorkRequest())

    @property
    def _has_turn(self) -> bool:
        consumers = self.served.consumers
        return consumers[0] is self and (len(consumers) == 1 or not self._gives_way or self._rank <= consumers[1]._rank)

    def _apply(self, work: pb.WorkRequest) -> None:
        active = self._consuming and (not self._single or self._has_turn)
        work.credit = (max(0, self._limit - self._delivered) if active else 0) - self._worker.credit
        self._worker.spare = self._spare if active else 0
        self._worker.holder.renewed_at = inf  # the channel enforces the consumer timeout
        self.served.dispatcher.guard(self._workers.on_request, self._worker, work)

    def _on_work(self, work: pb.WorkResponse) -> None:
        self._delivered += len(work.deliveries.records)
        if work.HasField("error"):
            self.served.await_consumers()
            self._leave()
        elif work.lease_ms and self in self.served.streams:  # an altered policy has restarted the leases
            self._worker.holder.renewed_at = inf
        self._send(Response(work=work))

    def _on_got(self, work: pb.WorkResponse) -> None:
        poll, self._get = self._get, None
        if poll is not None and poll.unwritten:  # the stream hears when it is written
            poll.release_memory()
            self._worker.add_unwritten(poll.unwritten_bytes)
            self._worker.unwritten.append(poll.unwritten_bytes)
        self._send(Response(work=work, got=True, messages=self.served.ready))

    def _cancel(self) -> None:
        if self._consuming:
            self._consuming = False
            self.served.consumers.remove(self)
            self.served.touch()
            if self._single and self.served.consumers:
                self.served.consumers[0]._apply(pb.WorkRequest())

    def _leave(self) -> None:
        self._cancel()
        self._worker.release_memory()
        self.served.streams.pop(self, None)
        if self._get is not None:
            self._workers.detach(self._get)

    def release_all(self) -> None:
        """Requeue what it holds, without counting an attempt."""
        self._workers.on_request(self._worker, pb.WorkRequest(release_all=True))

    def close(self) -> None:
        """Requeue what it holds."""
        self._leave()
        self.served.dispatcher.guard(self._workers.detach, self._worker)
