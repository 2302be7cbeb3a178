"""The server's side of one `Consume` stream, apart from gRPC.

The first request names a queue, or a topic and a group. The stream then subscribes to each partition of the queue, and
delivers up to a window of unsettled messages. Later requests *settle* them: ack, retry, release or reject.

Deferred work inherits the *owner* of the code that starts it, which at first is the request with its permissions. Work
that must outlast the request is started with `containment.run(owner, ...)`, which gives it another owner. The
`reservation` of the context counts the stream's memory, and is also the owner that lasts as long as the stream.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final

from quorumlog.node.amqp.routing import Queue
from quorumlog.node.api.activity.connections import DescribedConsumer, holder_name, shown
from quorumlog.node.api.authorization import StreamGuard
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.messaging import rejecting, source
from quorumlog.node.api.messaging.responses import by_number, cancellation, numbers_of, response_for
from quorumlog.node.api.quotas import limiter_of
from quorumlog.node.broker.consuming.delivery import Action
from quorumlog.node.broker.consuming.locator import TIMEOUT_SECONDS, LeaderUnreachable
from quorumlog.node.broker.consuming.subscription import Subscription
from quorumlog.node.broker.consuming.window import Window
from quorumlog.node.broker.core.resources.request_memory import no_room
from quorumlog.node.broker.share_groups.stream_members import HEARTBEAT_SECONDS as MEMBER_HEARTBEAT_SECONDS
from quorumlog.node.containment import RequestOwner
from quorumlog.node.metadata.queues import no_queue
from quorumlog.node.queues.memory import DELIVERY_COPIES
from quorumlog.node.timers import Timer
from quorumlog.node.util.tasks import Refused, check
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import messaging_pb2 as mp
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import StreamMember
from quorumlog.proto.quotas import FETCH_BYTES

HEARTBEAT_SECONDS: Final = 10.0
"""Proxies close a silent stream, nginx after a minute."""
TICK_SECONDS: Final = 0.5
"""How often an open stream checks its queue, its timeouts and its heartbeat."""
QUOTA_POLL_SECONDS: Final = 0.1
"""A stream whose user is over the fetch quota tries again after this long at the latest."""
LEAVE_SECONDS: Final = 2.0
"""How long a closing stream tries to tell its group's coordinator."""
SUBSCRIPTION_BYTES: Final = 8 << 10
"""The estimated memory of a subscription to one partition."""
UNSETTLED_BYTES: Final = 384
"""The estimated memory of one unsettled delivery."""
LIST_BYTES_MAX: Final = 256 << 10
"""The most record bytes in one response. Even with 10,000 `ack_id`s, that is far below gRPC's usual 4 MiB."""


class ConsumeStream:
    """One stream. The listener passes it requests with `on_request`, and gets responses from `take`.

    It calls `take` until that returns None, and again after each `wake`, until the stream has `ended`.

    Args:
        client_name: what the client calls itself.
        wake: tells the listener to call `take`. It must not call this stream itself.

    Raises:
        RequestRejected: as from the methods of `ClientApi`.
    """

    def __init__(self, api: ClientApi, context: RequestContext, client_name: str, wake: Callable[[], None]) -> None:
        broker = api.admit_with_metadata(context, "consume")
        self.ended = False
        """The listener must end the call. This is final."""
        self.error: pb.Error | None = None
        """Why it has ended; None if the client has finished, and all its settlements are committed."""
        self._api = api
        self._context = context
        self._client_name = shown(client_name)
        self._wake = wake
        self._broker = broker
        self._tasks = broker.context.tasks
        self._locator = broker.parts.subscriptions.locator
        self._tag = f"{self._locator.new_id():016x}"
        """The stream's member id, and the prefix of its `ack_id`s, so that another stream's id settles nothing here."""
        self._first = mp.ConsumeRequest()
        """The first request; without a topic until that has come."""
        self._member: StreamMember | None = None
        """Its heartbeat to the group's coordinator; None without a group."""
        self._stored = pb.Queue()
        """The queue that it reads, as it was when the stream opened."""
        self._window = Window(self._locator, source.UNACKED_DEFAULT, wake)
        self._guard = StreamGuard(api.access, context, self._check_permissions, self._fail)
        self._is_open = False
        """Whether it has found its queue."""
        self._client_stops = False
        """The client has sent `stop`."""
        self._client_has_finished = False
        """The client has closed its side of the stream."""
        self._waiting_rejects: dict[int, None] = {}
        """The numbers of rejected deliveries, which stay unsettled while the group gets a dead-letter queue."""
        self._stop_timer: Timer | None = None
        """While the node stops: ends the stream if the client has not settled everything within the stop timeout."""
        self._closing = False
        """Whether closing has begun: requests are ignored, and unsettled messages go back to the queue."""
        self._silent_ticks = 0
        """Ticks since the last request, while the client held messages. Ticks are counted, not seconds, so that a stall
        of this node does not use up the client's lease.
        """
        self._throttled = False
        """Its user is over the fetch quota, and a timer will wake it."""
        self._heartbeat_due = False
        """`take` must return an empty response if it has no delivery."""
        self._heartbeat_at = 0.0
        """When a heartbeat is due unless something else is sent, in seconds of the monotonic clock."""
        self._unwritten_bytes = 0
        """The memory of the response that the listener is writing."""

    def on_request(self, request: mp.ConsumeRequest) -> None:
        """Handle a message of the client."""
        with self._api.working(self._context):
            try:
                if self._closing:
                    return
                if self._first.topic:
                    self._on_later_request(request)
                else:
                    self._begin(request)
            except Refused as refused:
                self._fail(refused.error)

    def _begin(self, first: mp.ConsumeRequest) -> None:
        """Check the first request, and start to open the stream. Raises Refused."""
        source.check_first(first)
        self._first = first
        self._client_stops = first.stop
        self._window.size = first.max_unacked or source.UNACKED_DEFAULT
        with self._api.serving(self._context, "consume"):
            self._check_permissions()
            if self._broker.gate.stopping:
                raise Refused(self._stopping_error())
            self._check_contact()
            self._tasks.spawn(self._open())

    def _check_permissions(self) -> None:
        access = self._api.access
        first = self._first
        if first.group:
            access.check_all(self._context, [("share_session", first.group), ("consume", first.topic)])
        elif first.topic:
            access.check_queue(self._context, "work", first.topic)

    def _stopping_error(self) -> pb.Error:
        return make_error(pb.SHUTTING_DOWN, f"node {self._locator.node_id} is stopping")

    def _check_contact(self) -> None:
        """Raise Refused if this node is cut off from the cluster."""
        contact = self._broker.context.contact
        if contact.is_cut_off:
            raise Refused(make_error(pb.NO_LEADER, contact.explain(), hint="connect to another node"))

    async def _open(self) -> None:
        """Find or create the queue, join the group if there is one, and start the ticks, which subscribe."""
        first = self._first
        broker = self._broker
        try:
            if first.group:
                topic = await source.group_topic(broker, first.topic)
                await source.keep_out_of_temporary_group(broker, topic, first)  # before joining prolongs that group
                await self._join_group()
                self._stored = await source.group_queue(self._api, self._context, broker, topic, first)
            else:
                self._stored = await source.work_queue(broker, first.topic)
            self._check_permissions()  # again: only now may this node know the queue, and so its topic
        except Refused as refused:
            self._fail(refused.error)
        else:
            self._is_open = True
            # An early heartbeat tells the client that the stream is open.
            self._heartbeat_at = broker.clock.now() + TICK_SECONDS / 2
            # The ticks belong to the stream, not to this request. From now on, `_guard` watches the permissions.
            self._tasks.containment.run(self._context.reservation, self._tick)

    async def _join_group(self) -> None:
        if self._closing:
            raise Refused(make_error(pb.NOT_YET_AVAILABLE, "the stream has ended"))
        self._member = StreamMember(
            group=self._first.group,
            topic=self._first.topic,
            member_id=self._tag,
            client_id=self._client_name,
            client_host=self._context.host,
            temporary=self._first.temporary,
        )
        check(await self._broker.parts.share_groups.stream_members.tell(self._member))
        self._tasks.containment.run(
            self._context.reservation, self._tasks.spawn, self._send_member_heartbeats(self._member)
        )

    async def _send_member_heartbeats(self, member: StreamMember) -> None:
        await self._tasks.sleep(MEMBER_HEARTBEAT_SECONDS)
        while not self._closing:
            await self._broker.parts.share_groups.stream_members.tell(member, timeout=MEMBER_HEARTBEAT_SECONDS)
            await self._tasks.sleep(MEMBER_HEARTBEAT_SECONDS)

    def _tick(self) -> None:
        """End the stream if it cannot go on. Otherwise subscribe to new partitions, and see if a heartbeat is due."""
        self._drain_if_stopping()
        if self._closing:
            return
        try:
            self._check_contact()
            queue = self._current_queue()
            self._check_partitions()
            self._check_timeout(queue)
            self._check_lease()
            self._subscribe(queue)
        except Refused as refused:
            self._fail(refused.error)
            return
        self._window.grown_size_max = source.grown_unacked_max(self._first, self._definition.policy)
        # A message that may have crashed earlier clients runs alone. After one lease, others may follow it.
        self._window.limit_isolation(self._definition.policy.lease_ms / 1000)
        if self._broker.clock.now() >= self._heartbeat_at:
            self._heartbeat_due = True
            self._wake()
        self._tasks.later(TICK_SECONDS, self._tick)

    def _drain_if_stopping(self) -> None:
        """Once the client or the node stops, deliver nothing more, and end when the client holds nothing.

        Ending sooner would break the order: a client still handles what it has buffered, while others get those keys.
        """
        node_stops = self._broker.gate.stopping
        if not (self._client_stops or node_stops) or self._closing or not self._is_open:
            return
        if not self._window.is_draining:
            self._window.drain()
        if self._window.unsettled:
            if node_stops and self._stop_timer is None:
                give_up = partial(self._fail, self._stopping_error())
                self._stop_timer = self._tasks.later(self._broker.config.stop_timeout_seconds, give_up)
        elif self._client_stops:
            self._close(crashed=False)
        else:
            self._fail(self._stopping_error())

    def _current_queue(self) -> Queue:
        """Its queue's entry in the routing table. Raises Refused if the queue was deleted or replaced."""
        if (queue := source.routed(self._broker, self._stored)) is not None:
            return queue
        catalogue = self._broker.catalogue
        first = self._first
        if not first.group and first.topic not in catalogue.queues:
            raise Refused(no_queue(catalogue, first.topic))
        if first.group and first.topic not in catalogue.topics:
            raise Refused(catalogue.no_topic(first.topic))
        raise Refused(make_error(pb.NOT_YET_AVAILABLE, f"queue {self._stored.name!r} was deleted or replaced"))

    def _check_partitions(self) -> None:
        """Raise Refused if a partition's leader has refused the stream, or has long been out of reach."""
        for partition in self._window.partitions:
            if partition.refusal is not None:
                raise Refused(make_error(pb.NOT_YET_AVAILABLE, "an exclusive AMQP consumer has the queue"))
            try:
                partition.check_available()
            except LeaderUnreachable:
                message = f"this node reaches no leader of partition {partition.partition} of {self._first.topic!r}"
                raise Refused(make_error(pb.NO_LEADER, message, hint="run quorumlog doctor")) from None

    def _timeout_ms(self, queue: Queue) -> int:
        return int(queue.arguments.get("x-consumer-timeout", 1000 * self._broker.config.amqp_consumer_timeout_seconds))

    def _check_timeout(self, queue: Queue) -> None:
        """Raise Refused if the client has held a message for longer than the consumer timeout."""
        oldest = next(iter(self._window.unsettled.values()), None)
        timeout_ms = self._timeout_ms(queue)
        if oldest is not None and self._broker.clock.now() > oldest.since + timeout_ms / 1000:
            hint = "ack or retry each delivery, or raise amqp_consumer_timeout_seconds"
            raise Refused(make_error(pb.TIMED_OUT, f"a delivery was not settled within {timeout_ms} ms", hint=hint))

    @property
    def _definition(self) -> pb.Queue:
        """Its queue with the current settings."""
        return self._broker.catalogue.queues.get(self._stored.name, self._stored)

    def _check_lease(self) -> None:
        """Raise Refused if the client holds messages, and has been silent for the queue's `lease_ms`.

        This applies only if its first request has set `use_lease`.
        """
        if not (self._first.use_lease and self._window.unsettled):
            return
        lease_ms = self._definition.policy.lease_ms
        if 1000 * TICK_SECONDS * self._silent_ticks >= lease_ms:
            message = f"the stream held deliveries and sent nothing for its lease of {lease_ms} ms"
            hint = f"send empty requests while a handler runs, or: quorumlog queue alter {self._stored.name} --lease"
            raise Refused(make_error(pb.TIMED_OUT, message, hint=hint))
        self._silent_ticks += 1

    def _subscribe(self, queue: Queue) -> None:
        """Subscribe to the partitions that it does not read yet."""
        window = self._window
        memory = self._context.reservation
        if not window.partitions and not memory.has_room:
            raise Refused(no_room())
        # This dict is a set. It tells the node whether its streams are still busy.
        self._broker.parts.subscriptions.stream_windows[window] = None
        for number in range(len(window.partitions), queue.partitions):
            memory.hold(SUBSCRIPTION_BYTES)
            added = Subscription(
                self._locator,
                queue,
                number,
                memory,
                window.on_change,
                consuming=True,
                exclusive=False,
                is_consume_stream=True,
            )
            added.holder_name = holder_name(self._client_name, self._context)
            self._broker.parts.subscriptions.readers.append(added)  # for the periodic checks of its leader
            window.add(added)

    def take(self) -> mp.ConsumeResponse | None:
        """The next delivery, list, cancellation or heartbeat. Call it once the previous one is written."""
        self._count_unwritten(-self._unwritten_bytes)
        if self._closing:
            return None
        with self._api.working(self._context):
            self._drain_if_stopping()
            response = self._next_cancellation()
            if response is None and not self._is_over_quota():
                response = self._next_deliveries()
        if response is None and self._heartbeat_due:
            response = mp.ConsumeResponse()
        if response is not None:
            self._heartbeat_due = False
            self._heartbeat_at = self._broker.clock.now() + HEARTBEAT_SECONDS
        return response

    def _next_cancellation(self) -> mp.ConsumeResponse | None:
        if not (numbers := self._window.cancelled_numbers):
            return None
        response = cancellation(self._tag, numbers)
        numbers.clear()
        return response

    def _next_deliveries(self) -> mp.ConsumeResponse | None:
        as_list = self._first.lists  # the client takes several deliveries in one response
        taken = self._window.take_list(self._window.size if as_list else 1, LIST_BYTES_MAX)
        if not taken:
            return None
        response = response_for(self._tag, taken, as_list=as_list, remembers=self._stored.policy.remember_ms > 0)
        size_bytes = response.ByteSize()
        self._context.reservation.hold(UNSETTLED_BYTES * len(taken))
        self._count_unwritten(DELIVERY_COPIES * size_bytes)
        if (limiter := limiter_of(self._api, self._context.principal)) is not None:
            limiter.charge(FETCH_BYTES, size_bytes)
        if (observer := self._api.observer) is not None:
            for one, record in taken:
                observer.on_delivered(self._stored.topic, one.source.partition, one.delivery.leader_epoch, record)
        return response

    def _count_unwritten(self, size_bytes: int) -> None:
        """Count memory of a response that is not written yet; negative to release it.

        This gives backpressure: leaders send less to a node whose clients do not read.
        """
        self._unwritten_bytes += size_bytes
        self._locator.relay.memory.unread_bytes += size_bytes
        # `size_bytes` covers DELIVERY_COPIES copies of the response. All but one are marked as undelivered.
        self._context.reservation.mark_undelivered(size_bytes * (DELIVERY_COPIES - 1) // DELIVERY_COPIES)

    def _is_over_quota(self) -> bool:
        """Whether the user is over the fetch quota. If so, a timer will wake the stream to try again."""
        limiter = limiter_of(self._api, self._context.principal)
        seconds = 0.0 if limiter is None else limiter.debt_seconds(FETCH_BYTES)
        if limiter is None or not seconds:
            return False
        if not self._throttled:
            self._throttled = True
            limiter.throttled[FETCH_BYTES] += 1
            self._tasks.later(min(seconds + 0.001, QUOTA_POLL_SECONDS), self._resume)
        return True

    def _resume(self) -> None:
        self._throttled = False
        self._wake()

    def _on_later_request(self, request: mp.ConsumeRequest) -> None:
        source.check_later(request, self._first)
        self._silent_ticks = 0
        self._client_stops |= request.stop
        if request.progress or request.results:
            self._take_job_data(request)
        self._settle(numbers_of(self._tag, request.ack[:]), pb.Settlement.ACK)
        if request.retry:
            self._settle(numbers_of(self._tag, request.retry[:]), pb.Settlement.NACK)
        if request.release:
            self._release(request.release)
        if request.reject:
            self._reject(numbers_of(self._tag, request.reject[:]))
        self._drain_if_stopping()

    def _take_job_data(self, request: mp.ConsumeRequest) -> None:
        """Save the request's progress, and ack the deliveries for which it has results. Raises Refused."""
        if self._is_open:  # otherwise it has delivered nothing
            source.check_job_data(request, self._stored)
        unsettled = self._window.unsettled
        for number, progress in by_number(self._tag, request.progress).items():
            if (one := unsettled.get(number)) is not None:
                one.source.save_progress(one.delivery, progress)
        results = by_number(self._tag, request.results)
        for number, result in results.items():
            if (one := unsettled.get(number)) is not None:
                one.source.job_data.set_result(one.delivery, result)
        self._settle(list(results), pb.Settlement.ACK)

    def _settle(self, numbers: list[int], action: Action) -> None:
        window = self._window
        held_before = len(window.unsettled)
        window.settle_all(numbers, action)
        self._context.reservation.release(UNSETTLED_BYTES * (held_before - len(window.unsettled)))

    def _release(self, releases: Iterable[mp.Release]) -> None:
        """Raises Refused."""
        window = self._window
        for release in releases:
            source.check_release(release, self._broker.catalogue)
            for number in numbers_of(self._tag, [release.ack_id]):
                if number in window.unsettled:
                    window.postpone(number, source.postponement_of(release))
                    self._context.reservation.release(UNSETTLED_BYTES)

    def _reject(self, numbers: list[int]) -> None:
        """Reject these deliveries. If the queue has nowhere to put them, they wait until it gets such a place."""
        held = [number for number in numbers if number in self._window.unsettled]
        if not held:
            return
        if rejecting.takes_rejects(self._definition, self._current_queue()):
            self._settle(held, pb.Settlement.REJECT)
            return
        is_first = not self._waiting_rejects
        self._waiting_rejects.update(dict.fromkeys(held))
        if is_first:
            with self._api.serving(self._context, "consume"):
                self._tasks.spawn(self._reject_once_possible())

    async def _reject_once_possible(self) -> None:
        """Give the group a dead-letter queue, and then apply the rejects that wait for it."""
        error = None
        try:
            await rejecting.add_dead_letters(self._api, self._context, self._broker, self._stored.name)
        except Refused as refused:
            error = refused.error
        # What follows may start timers, which belong to the stream and not to the request that has rejected.
        self._tasks.containment.run(self._context.reservation, self._settle_waiting_rejects, error)

    def _settle_waiting_rejects(self, error: pb.Error | None) -> None:
        numbers = list(self._waiting_rejects)
        self._waiting_rejects.clear()
        if error is not None:
            # Retry them with a backoff. Otherwise they would come again at once, and fail the next stream too.
            # But not if attempts are limited: a retry could use up the last one, and so drop the message.
            if not self._definition.policy.max_attempts:
                self._settle(numbers, pb.Settlement.NACK)
            self._fail(error)
            return
        self._settle(numbers, pb.Settlement.REJECT)
        if self._client_has_finished:
            self._close(crashed=False)
        self._drain_if_stopping()

    def describe(self) -> Iterator[DescribedConsumer]:
        """The consumer and what it holds, while it is open."""
        window = self._window
        if window.partitions and not self._closing:
            consumer = ap.Consumer(queue=self._stored.name, group=self._first.group, tag=self._tag)
            consumer.prefetch = window.size
            consumer.held = len(window.unsettled)
            consumer.timeout_ms = self._timeout_ms(window.partitions[0].queue)
            yield consumer, window.describe_jobs()

    def finish(self) -> None:
        """The client has closed its side. Its unsettled messages go back to the queue, and lose no attempt."""
        with self._api.working(self._context):
            self._client_has_finished = True
            if not self._first.topic:
                self._fail(source.invalid("the stream has ended without a request", "send the topic first").error)
            elif self._waiting_rejects:
                self._window.drain()
            else:
                self._close(crashed=False)

    def close(self) -> None:
        """Clean up after the gRPC call has ended, in whatever way."""
        self._count_unwritten(-self._unwritten_bytes)
        with self._api.working(self._context):
            self._close(crashed=not self._broker.gate.stopping)

    def _fail(self, error: pb.Error) -> None:
        self._end(error)
        self._close(crashed=error.code == pb.TIMED_OUT)  # other errors are no fault of the messages

    def _end(self, error: pb.Error | None) -> None:
        """Tell the listener to end the call, with this error if any. Only the first outcome counts."""
        if not self.ended:
            self.ended = True
            self.error = error
            self._wake()

    def _close(self, *, crashed: bool) -> None:
        """Begin to give back unsettled messages and leave the group. If `crashed`, the messages lose an attempt."""
        if not self._closing:
            self._closing = True
            self._guard.close()
            if self._stop_timer is not None:
                self._stop_timer.cancel()
            # Closing must outlast the call, so it gets its own owner. A bug in it aborts the stream.
            owner = RequestOwner(
                "closing a Consume stream", partial(self._abort, make_error(pb.UNKNOWN, "internal error"))
            )
            self._tasks.containment.run(owner, self._tasks.spawn, self._leave(crashed))

    async def _leave(self, crashed: bool) -> None:
        """Give back the unsettled messages, wait until all settlements are committed, and leave the group."""
        partitions = self._window.partitions
        self._window.close(crashed=crashed)
        await self._broker.context.conditions.until(lambda: all(one.ended for one in partitions), TIMEOUT_SECONDS)
        if not all(one.ended for one in partitions):
            self._abort(make_error(pb.TIMED_OUT, "the last acks were not committed, so their messages may come again"))
        self._broker.parts.subscriptions.stream_windows.pop(self._window, None)
        if self._member is not None:
            self._member.leave = True
            # Only `stop` lets a temporary group end at once. A client that merely closes may open another stream.
            self._member.is_done = self._stored.temporary and self._client_stops
            await self._broker.parts.share_groups.stream_members.tell(self._member, timeout=LEAVE_SECONDS)
        self._end(None)

    def _abort(self, error: pb.Error) -> None:
        """End at once, without waiting for the partitions' leaders."""
        self._end(error)
        self._broker.parts.subscriptions.stream_windows.pop(self._window, None)
        for partition in self._window.partitions:
            partition.end()
