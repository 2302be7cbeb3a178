"""Consumes one partition of a queue from any node.

The partition's leader *leases* each message to the subscription, until the client *settles* it: with an ack, or by
retrying, rejecting or releasing it. A *release* returns a message to the queue without counting an attempt.

After a change of leader it attaches again, claims the leases that it still holds, and repeats uncommitted settlements.

The leader counts each response with deliveries against this node's memory, until it gets the *report* that the response
is *written*: its messages have left the inbox.

A *suspect* is a message that may have crashed its client. Told that a client has `crashed`, the leader suspects all
that it holds. A `Consume` stream names its suspects instead: the messages that it returns because it broke.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from quorumlog.node.amqp.routing import Queue
from quorumlog.node.broker.consuming.delivery import Action, QueueDelivery
from quorumlog.node.broker.consuming.job_data import JobData
from quorumlog.node.broker.consuming.leader_link import LeaderLink
from quorumlog.node.broker.consuming.locator import TIMEOUT_SECONDS, LeaderUnreachable, QueueLocator
from quorumlog.node.broker.core.peers.relay import RelaySession
from quorumlog.node.broker.core.resources.permits import Permit
from quorumlog.node.broker.core.resources.request_memory import Reservation
from quorumlog.node.queues.leases import DELAY_MS_MAX
from quorumlog.node.queues.memory import PREFETCH_SHARE
from quorumlog.node.timers import Timer
from quorumlog.node.util.callbacks import ignore
from quorumlog.node.util.tasks import Callback, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.relay_pb2 import Consume, Request, Response

CREDIT_MAX: Final = 1024
"""The most messages in flight to one consumer."""
CREDIT_AMPLE: Final = CREDIT_MAX - CREDIT_MAX // 16
"""While the leader may still send more messages than this, further credit is not urgent."""
SETTLEMENTS_MAX: Final = 4096
"""The most settlements in one request; more wait for its commit. A leaving client may return hundreds of thousands."""
CLAIMS_STEP_MAX: Final = 8192
"""How many leases `_list_claims` adds to the attach request before it yields to the event loop."""
CLAIMS_STEP_SECONDS: Final = 0.001
CLAIMS_PER_SECOND_MAX: Final = 1_000_000
"""Every attempt to attach carries all leases, so attempts with many are further apart."""
REPORT_SECONDS: Final = 0.1
REPORT_BYTES: Final = 16 << 10
"""The report on responses of fewer bytes than this waits up to REPORT_SECONDS, to travel with the client's ack."""


class _SentRequest(NamedTuple):
    """A request whose commit the leader will confirm."""

    sequence: int
    settlements: list[tuple[QueueDelivery, Action]]


class _ResponseWaiter(NamedTuple):
    """A task that waits for a response of the leader."""

    is_ready: Callable[[], bool]
    resume: Callable[[bool], None]
    """Gets False after a timeout."""


class Subscription:
    """One client's reader of one partition: for an AMQP consumer, a `Consume` stream or an MQTT shared subscription.

    Without `consuming`, it gets messages only through `get`, as for AMQP's basic.get.

    A delivery arrives in `inbox`, is taken from there for the client, and is then settled. Its settlement waits in
    `_unsent`, and then in `_uncommitted_requests`, until the leader has committed it.

    Invariants, until it has ended (the simulator checks them):

    - A delivery whose settlement is not committed is in exactly one of `_held`, `_unsent` and
      `_uncommitted_requests`. All of these are claimed from the next leader.
    - Every delivery in `inbox` is in `_held`. After `cancel`, the inbox is empty.
    - `_settlement_count` is `_committed_count` plus the settlements in `_unsent` and `_uncommitted_requests`.
    - The sequence numbers in `_uncommitted_requests` rise. They are above `_committed_sequence`, and at most
      `_sent_sequence`.
    - `_last_give_back <= _last_return <= _settlement_count`.

    Args:
        notify: called when the inbox or the queue's number of partitions has grown, jobs were cancelled, a
            `Consume` stream's returns are committed, or the subscription has failed or ended.
            It must not call back.
        is_consume_stream: the client is a `Consume` stream, which names its suspects. A message that it retries waits
            for the queue's backoff, whereas AMQP and MQTT requeue it at once.
    """

    def __init__(
        self,
        locator: QueueLocator,
        queue: Queue,
        partition: int,
        memory: Reservation,
        notify: Callable[[Subscription], None],
        *,
        consuming: bool,
        exclusive: bool,
        priority: int = 0,
        permit: Permit | None = None,
        is_consume_stream: bool = False,
    ) -> None:
        self.queue = queue
        """The queue as it was when the subscription began."""
        self.inbox: deque[tuple[QueueDelivery, pb.Record]] = deque()
        """Messages that have arrived and that the client has not been given yet, oldest first."""
        self.cancelled_jobs: set[QueueDelivery] = set()
        """For a `Consume` stream: deliveries whose jobs should stop. Whoever is notified empties it."""
        self.job_data = JobData(memory)
        self.holder_name = ""
        """How operators see the client when they peek at a message that it holds."""
        self.ended = False
        """It has finished after `cancel`, was refused, has lost its queue, has waited TIMEOUT_SECONDS for a leader, or
        was stopped with `end`. This is final.
        """
        self.refusal: pb.Error | None = None
        """Why it has ended, if it lacks a permission or an exclusive consumer has the queue."""
        self.crashed = False
        """Its client has gone without closing the connection. False again once the leader is told."""
        self.messages_left = 0
        """The queue's ready messages at the last `get`."""

        self._locator = locator
        self._partition = partition
        """The number of the partition that it reads."""
        self._partitions = queue.partitions
        """How many partitions the queue had when that was last reported through `notify`."""
        self._memory = memory
        """The client's reservation, which holds `_inbox_bytes`."""
        self._notify = notify
        self._consuming = consuming
        """The leader counts it as a consumer. False once it is cancelled and has sent its settlements."""
        self._exclusive = exclusive
        """It must be the queue's only consumer."""
        self._priority = priority
        """AMQP's `x-priority`. Consumers with a lower one get only what this one has no capacity for."""
        self._permit = permit
        """The client's permissions, which are checked again before each attach until the first commit."""
        self._is_consume_stream = is_consume_stream

        # The link to the leader.
        self._worker_id = locator.new_id()
        """The same for every leader, so that a new one recognizes it."""
        self._link = LeaderLink(locator, queue, partition)
        self._opening: pb.WorkOpen | None = None
        """The claims for the next attach. Kept between attempts: only a leader's answer changes what to claim."""
        self._to_claim: list[QueueDelivery] = []
        """The deliveries that `_opening` must list before it is sent."""
        self._scheduled = False
        """A timer will run `_send`."""
        self._report: Timer | None = None
        """Sends credit and the report after REPORT_SECONDS, unless another request takes them along first."""
        self._waiters: list[_ResponseWaiter] = []
        """The calls of `flush` and `get` that wait."""

        # Settlements, which are numbered from 1 in the order of the calls of `settle`.
        self._held: dict[QueueDelivery, None] = {}
        """The deliveries that are not settled: those in the inbox, and those that the client has."""
        self._unsent: list[tuple[QueueDelivery, Action]] = []
        """Settlements that the current leader has not been sent, oldest first."""
        self._uncommitted_requests: deque[_SentRequest] = deque()
        """Requests that the current leader has been sent and has not confirmed, oldest first."""
        self._sent_sequence = 0
        """The sequence number of the latest request that asked for a commit."""
        self._committed_sequence = 0
        """The sequence number of the latest request that is committed."""
        self._full_sequence = 0
        """The sequence number of an uncommitted request that has SETTLEMENTS_MAX settlements, or 0. Until that
        is committed, no further settlements and no credit are sent.
        """
        self._settlement_count = 0
        """How many settlements were made, and so the number of the latest."""
        self._committed_count = 0
        """How many of them are committed. They are committed in their order."""
        self._last_give_back = 0
        """The number of the latest settlement by `give_back`, or 0 once that is committed. Until then, what arrives
        would overtake those messages.
        """
        self._last_return = 0
        """The number of the latest settlement that was not an ack."""
        self._needs_commit = True
        """The next request must ask for a prompt commit, even if it has no settlements."""
        self._lingers = False
        """The leader was told that nobody waits for the latest request's commit."""

        # Flow control.
        self._wanted = 0
        """How many messages the client can take now, counting the inbox."""
        self._received = 0
        """Messages that have arrived since the last attach."""
        self._limit = 0
        """The value of `_received` at which the leader must stop, as it was last told."""
        self._spare = 0
        """How many messages the client wants beyond CREDIT_MAX, as the leader was last told."""
        self._unreported_responses = 0
        """Responses with deliveries that the leader still counts as being in this node's memory."""
        self._inbox_bytes = 0
        """The size of the responses that have arrived since `_send` last found the inbox empty."""

        self._cancelled = False
        """It takes no more messages, and ends once all settlements are committed. This is final."""
        self._getting = False
        """A `get` waits for its answer."""
        self._get_sent = False
        """While `_getting`: the current leader has been asked."""
        self._was_active = False
        """It has had a delivery, so the next leader keeps it as the single active consumer."""
        self._send_soon()

    @property
    def worker_id(self) -> int:
        """How the queue's dispatcher knows it."""
        return self._worker_id

    @property
    def partition(self) -> int:
        """The partition that it reads."""
        return self._partition

    @property
    def is_flushed(self) -> bool:
        """Whether all its requests and settlements are committed."""
        return self.ended or not (self._needs_commit or self._unsent or self._uncommitted_requests)

    @property
    def is_settling(self) -> bool:
        """Whether one of its settlements is not committed yet."""
        return not self.ended and self._committed_count < self._settlement_count

    @property
    def is_returning(self) -> bool:
        """Whether a message that it has requeued or rejected may not be in its queue yet."""
        return not self.ended and self._committed_count < self._last_return

    def want(self, count: int) -> None:
        """Say how many messages the client can take now, counting those in the inbox."""
        self._wanted = count
        credit_changed = self._next_limit() != self._limit or self._next_spare() != self._spare
        can_report = self._unreported_responses > 0 and not self.inbox
        has_news = credit_changed or can_report
        if self._scheduled or not has_news:
            return
        is_credit_urgent = credit_changed and not self._has_ample_credit
        if is_credit_urgent or not self._has_ample_memory:
            self._send_soon()
        elif self._report is None:
            self._report = self._locator.later(REPORT_SECONDS, self._send_soon)

    @property
    def _has_ample_credit(self) -> bool:
        """Whether the leader has far more than it can use soon, as for a consumer without a prefetch limit."""
        has_same_spare = self._next_spare() == self._spare
        if self._spare == 0 or not has_same_spare:
            return False
        credit_left = self._limit - self._received
        # A lower limit must reach the leader at once.
        return credit_left > CREDIT_AMPLE and self._next_limit() >= self._limit

    @property
    def _has_ample_memory(self) -> bool:
        """Whether the report can wait: it is about few bytes, and little of the node's memory is in use."""
        return self._inbox_bytes < REPORT_BYTES and self._locator.relay.memory.share < PREFETCH_SHARE

    def _next_limit(self) -> int:
        if self._cancelled or self._full_sequence or self._committed_count < self._last_give_back:
            return self._received
        return self._received + max(0, min(self._wanted, CREDIT_MAX) - len(self.inbox))

    def _next_spare(self) -> int:
        return max(0, self._wanted - CREDIT_MAX)

    def settle(self, delivery: QueueDelivery, action: Action) -> None:
        """Ack, retry, reject or release a message."""
        if not self.ended:
            del self._held[delivery]
            self._unsent.append((delivery, action))
            self._settlement_count += 1
            if action != pb.Settlement.ACK:
                self._last_return = self._settlement_count
            self._send_soon()

    def postpone(self, delivery: QueueDelivery, due_ms: int) -> None:
        """Return a message that the client has not been given, until this time. That counts no attempt."""
        delivery.due_ms = due_ms
        self.settle(delivery, pb.Settlement.POSTPONE)

    def save_progress(self, delivery: QueueDelivery, progress: bytes) -> None:
        """Send the progress of a message that is not settled."""
        if not self.ended:
            self.job_data.save_progress(delivery, progress)
            self._needs_commit = True
            self._send_soon()

    def cancel(self) -> None:
        """Take no more messages. It ends once the client has settled those that it has."""
        if not self._cancelled:
            self._cancelled = True
            self._needs_commit = True
            self.give_back()
            self._send_soon()

    def give_back(self) -> None:
        """Return the inbox to the queue, without counting an attempt."""
        while self.inbox:
            self._last_give_back = self._settlement_count + 1
            delivery, _ = self.inbox.popleft()
            self.settle(delivery, pb.Settlement.RELEASE)

    async def flush(self) -> None:
        """Wait until its requests and settlements so far are committed. Raises Refused or LeaderUnreachable."""
        awaited_count = self._settlement_count
        if self._unsent or (self._uncommitted_requests and self._lingers):
            self._needs_commit = True
            self._send_soon()
        has_next_request = self._needs_commit or bool(self._unsent)
        last_sequence = self._sent_sequence + 1 if has_next_request else self._sent_sequence
        await self._until_committed(last_sequence)
        while self._committed_count < awaited_count and not self.ended:
            await self._until_committed(self._committed_sequence + 1)
        check(self.refusal)

    async def get(self) -> tuple[QueueDelivery, pb.Record] | None:
        """Lease the next message, if one is ready. Raises LeaderUnreachable."""
        self._getting = True
        self._get_sent = False
        self._send_soon()
        await self._until(lambda: not self._getting)
        return self.inbox.popleft() if self.inbox else None

    async def _until_committed(self, sequence: int) -> None:
        await self._until(lambda: self._committed_sequence >= sequence)

    async def _until(self, condition: Callable[[], bool]) -> None:
        if self.ended or condition():
            return
        timer = self._locator.later(TIMEOUT_SECONDS, partial(self.end, orderly=False))
        in_time = await Callback[bool](lambda done: self._waiters.append(_ResponseWaiter(condition, done)))
        timer.cancel()
        if not in_time:
            raise LeaderUnreachable(self.queue.name)

    def _send_soon(self, seconds: float = 0) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._locator.later(seconds, self._send)

    def _send(self) -> None:
        self._scheduled = False
        if self._report is not None:
            self._report.cancel()
            self._report = None
        is_opening = self._link.session is None and not self._committed_sequence
        if self._link.session is None and self._locator.routes.current(self.queue.definition) is None:
            self.end()
        elif is_opening and self._permit and (lost := self._permit.refusal()):
            # Even without deliveries, a consumer would lock others out, and make an auto-delete queue go.
            self.refusal = lost
            self.end()
        if self.ended:
            return
        if self._link.session is None and not self._list_claims():
            self._send_soon(CLAIMS_STEP_SECONDS)
            return
        request = Request()
        session = self._link.session or self._attach(request)
        request.id = self._link.request_id
        consume = request.consume
        if self._is_consume_stream:
            consume.names_suspects = True
        if (self._unsent or self._needs_commit) and not self._full_sequence:
            self._write_settlements(consume)
        if self._cancelled and not self._unsent:
            # Any sooner, the next single active consumer would start, or auto-delete would drop rejected messages.
            self._consuming = False
        consume.consuming = self._consuming
        self._limit = self._next_limit()
        consume.limit = self._limit
        self._spare = self._next_spare()
        consume.spare = self._spare
        consume.crashed = self.crashed and not consume.names_suspects
        self.crashed = False
        consume.get = self._getting and not self._get_sent
        self._get_sent = True
        if not self.inbox:
            self._count_inbox_bytes(-self._inbox_bytes)
            consume.written = self._unreported_responses
            self._unreported_responses = 0
        self._locator.relay.send(session, request)

    def _count_inbox_bytes(self, size_bytes: int) -> None:
        """Count memory of the inbox; negative to free it."""
        self._inbox_bytes += size_bytes
        self._memory.hold(size_bytes)
        self._memory.mark_undelivered(size_bytes)

    def _write_settlements(self, consume: Consume) -> None:
        """Move up to SETTLEMENTS_MAX settlements from `_unsent` into a request, which asks for a commit."""
        work = consume.work
        acks = []
        ack = pb.Settlement.ACK
        count = self.job_data.write(work, self._sent_sequence + 1, self._unsent[:SETTLEMENTS_MAX])
        settlements = self._unsent[:count]
        self._unsent = self._unsent[count:]
        has_progress = bool(work.settlements)  # the leader would apply `acks` before it
        for delivery, action in settlements:
            if action == ack and delivery.stream_id == self._link.request_id and not has_progress:
                acks.append(delivery.offset)  # on the link that delivered the message, its offset is enough
            elif delivery.postponement is not None:
                work.settlements.add(lease=delivery.lease(), action=action).MergeFrom(delivery.postponement)
            elif action == pb.Settlement.NACK and self._is_consume_stream and not delivery.abandoned:
                work.settlements.add(lease=delivery.lease(), action=action)  # no `delay_ms`, so the backoff applies
            else:
                # No client has seen it, so its next delivery is not marked as redelivered.
                unseen = action in (pb.Settlement.RELEASE, pb.Settlement.POSTPONE) and not delivery.redelivered
                # A quorum queue without a delivery limit puts it last.
                to_back = action == pb.Settlement.NACK and not delivery.abandoned
                # With `delay_ms=0`, no backoff applies.
                added = work.settlements.add(
                    lease=delivery.lease(), action=action, delay_ms=0, unseen=unseen, to_back=to_back
                )
                if action == pb.Settlement.POSTPONE:
                    added.delay_ms = max(0, min(delivery.due_ms - self._locator.clock.wall_ms(), DELAY_MS_MAX))
                if unseen and delivery.stream_id == self._link.request_id:
                    consume.unseen.append(delivery.offset)
                if action == pb.Settlement.NACK and consume.names_suspects:  # the stream broke while it held this
                    consume.suspects.append(delivery.offset)
        work.acks.extend(acks)
        flush_waits = bool(self._waiters) and not self._getting
        is_awaited = self._needs_commit or self._cancelled or flush_waits
        only_plain_acks = len(acks) == len(settlements)
        is_full = count == SETTLEMENTS_MAX or bool(self._unsent or self.job_data.unsent_progress)
        self._lingers = only_plain_acks and not is_full and not is_awaited
        work.linger = self._lingers
        self._sent_sequence += 1
        work.sequence = self._sent_sequence
        self._uncommitted_requests.append(_SentRequest(self._sent_sequence, settlements))
        self._needs_commit = bool(self.job_data.unsent_progress)
        if is_full:
            self._full_sequence = self._sent_sequence

    def _list_claims(self) -> bool:
        """Add the next leases to `_opening`. False if there are more."""
        if self._opening is None:
            self._opening = pb.WorkOpen(worker_id=self._worker_id)
            sent = (delivery for request in self._uncommitted_requests for delivery, _ in request.settlements)
            self._to_claim = [*self._held, *sent, *(delivery for delivery, _ in self._unsent)]
        listed = self._opening.held
        listed.extend(one.lease() for one in self._to_claim[len(listed) : len(listed) + CLAIMS_STEP_MAX])
        return len(listed) == len(self._to_claim)

    def _attach(self, request: Request) -> RelaySession:
        assert self._opening is not None
        self._unsent[:0] = [one for sent in self._uncommitted_requests for one in sent.settlements]
        self._uncommitted_requests.clear()
        self.job_data.send_again()
        self._full_sequence = 0
        self._received = 0
        self._unreported_responses = 0
        self._needs_commit = True
        self._get_sent = False
        request.consume.exclusive = self._exclusive
        request.consume.was_active = self._was_active
        request.consume.priority = self._priority
        request.consume.holder = self.holder_name
        request.consume.work.open.CopyFrom(self._opening)
        return self._link.open(request, self._on_response)

    def _detach(self) -> None:
        self._link.close(Request(close=True))

    def _on_response(self, response: Response) -> None:
        work = response.work
        if work.HasField("error"):
            self._on_error(work.error)
            return
        self._link.failures = 0
        self._opening = None
        self._to_claim = []
        if work.HasField("deliveries"):
            self._on_deliveries(work.deliveries)
        if work.cancelled and self._is_consume_stream:
            self._on_cancelled_jobs(set(work.cancelled))
        if (work.paused_queue or work.paused_keys) and self.inbox and not self._getting:
            self.give_back()
            self._notify(self)
        if response.got:
            self._getting = False
            self.messages_left = response.messages
        was_returning = self.is_returning
        while self._uncommitted_requests and self._uncommitted_requests[0].sequence <= work.committed:
            sent = self._uncommitted_requests.popleft()
            self._committed_sequence = sent.sequence
            self._committed_count += len(sent.settlements)
            self.job_data.on_committed(sent.sequence)
        if was_returning and self._is_consume_stream and not self.is_returning:
            self._notify(self)
        if 0 < self._full_sequence <= self._committed_sequence:
            self._full_sequence = 0
            self._send_soon()
        if 0 < self._last_give_back <= self._committed_count:
            self._last_give_back = 0
            self.want(self._wanted)
        for waiter in [waiter for waiter in self._waiters if waiter.is_ready()]:
            self._waiters.remove(waiter)
            waiter.resume(True)
        if self._cancelled and self.is_flushed and not self._held:
            self.end()

    def _on_cancelled_jobs(self, offsets: set[int]) -> None:
        if any(delivery.offset in offsets for delivery, _ in self.inbox):
            self.give_back()
        self.cancelled_jobs.update(delivery for delivery in self._held if delivery.offset in offsets)
        self._notify(self)

    def _on_error(self, error: pb.Error) -> None:
        self._detach()
        if error.code == pb.NOT_AUTHORIZED:
            self.refusal = make_error(pb.NOT_AUTHORIZED, error.message, hint="")  # no grant would help
            self.end()
        else:
            self._send_soon(max(self._link.count_failure(), len(self._to_claim) / CLAIMS_PER_SECOND_MAX))
            self._notify(self)

    def _on_deliveries(self, deliveries: pb.Deliveries) -> None:
        rows = zip(deliveries.records, deliveries.attempts, deliveries.redelivered, strict=True)
        epoch = deliveries.leader_epoch
        progress = dict(deliveries.progress) if deliveries.remembers else None
        size_bytes = deliveries.ByteSize()
        for serial, (record, attempt, redelivered) in enumerate(rows, deliveries.first_serial):
            delivery = QueueDelivery(self._link.request_id, record.offset, epoch, serial, attempt, redelivered)
            if progress:
                delivery.progress = progress.get(record.offset)
            self._held[delivery] = None
            self.inbox.append((delivery, record))
        if deliveries.alone:  # it is always the last of its response
            delivery.alone = True
        self._received += len(deliveries.records)
        self._unreported_responses += 1
        self._count_inbox_bytes(size_bytes)
        self._was_active = True
        if self._cancelled or self._committed_count < self._last_give_back:
            self.give_back()
        self._notify(self)

    def check_available(self) -> None:
        """Raise LeaderUnreachable after a long time without one, or a node that is cut off would starve clients."""
        if self._link.has_timed_out and not self.ended:
            self.end(orderly=False)
            raise LeaderUnreachable(self.queue.name)

    def check_partitions(self) -> None:
        """Notify if the queue has new partitions."""
        if (current := self._locator.routes.current(self.queue.definition)) and current.partitions > self._partitions:
            self._partitions = current.partitions
            self._notify(self)

    def check_leader(self) -> None:
        """Leave a silent node once another one leads."""
        if self._link.is_stale:
            self._detach()
            self._send_soon()

    def end(self, *, orderly: bool = True) -> None:
        """Stop at once. The leader requeues what is still held. Unless `orderly`, waiting calls raise a timeout."""
        if self.ended:
            return
        self.ended = True
        self._detach()
        self.inbox.clear()
        self.job_data.clear()
        self._count_inbox_bytes(-self._inbox_bytes)
        while self._waiters:
            self._waiters.pop().resume(orderly)
        self._notify(self)
        self._notify = ignore
