"""The consumers of a channel: deliveries, basic.get, prefetch limits and acknowledgements."""

from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice, takewhile
from typing import Final

from quorumlog.node.amqp.celery_eta import postponed_until_ms
from quorumlog.node.amqp.errors import AmqpError, ReplyCode, not_found
from quorumlog.node.amqp.fair_prefetch import is_modest
from quorumlog.node.amqp.message import AmqpMessage, SharedMessage, from_record
from quorumlog.node.amqp.routing import REPLY_TO, Queue
from quorumlog.node.amqp.stream_consumers import STREAM_OPTIONS, check_flow_control, stream_message, stream_options
from quorumlog.node.amqp.streams import not_supported
from quorumlog.node.api.activity.connections import DescribedConsumer
from quorumlog.node.api.amqp import (
    Action,
    Permit,
    QueueDelivery,
    QueueSubscription,
    Subscription,
    require,
)
from quorumlog.node.listeners.amqp.client import AmqpClientState
from quorumlog.node.listeners.amqp.codec import Method, add_content, deliver_frame
from quorumlog.node.listeners.amqp.delivering import Consumer, Delivering
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.ignored import log_ignored
from quorumlog.node.util.tasks import Task
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table, to_text
from quorumlog.proto.quotas import FETCH_BYTES

SUBSCRIPTION_BYTES: Final = 8 << 10
STEP_MAX: Final = 8192
"""Messages that are settled before yielding to the event loop."""
STEP_SECONDS: Final = 0.001
_CELERY_LIBRARY: Final = "py-amqp"
_ACK = pb.Settlement.ACK
_NACK = pb.Settlement.NACK
_REJECT = pb.Settlement.REJECT
_Unacked = tuple[Consumer, Subscription, QueueDelivery]
_Settlement = tuple[int, _Unacked, Action]


class Consuming:
    """`queue_name` resolves an empty name, and `flush_publishes` waits for the channel's earlier publishes."""

    def __init__(
        self,
        client: AmqpClientState,
        channel: int,
        queue_name: Callable[[str], str],
        flush_publishes: Callable[[], Task],
    ) -> None:
        self.reply_address = ""
        self.transaction: list[_Settlement] | None = None
        self._client = client
        self._session = client.session
        self._channel = channel
        self._queue_name = queue_name
        self._flush_publishes = flush_publishes
        self._consumers: dict[bytes, Consumer] = {}
        self._getters: dict[int, Consumer] = {}
        self._subscriptions: dict[Subscription, Consumer] = {}
        """Includes the subscriptions of cancelled consumers that still hold messages."""
        self._unacked: OrderedDict[int, _Unacked] = OrderedDict()
        self._reply_tag: bytes | None = None
        self._held_cancels: list[bytes] | None = None
        self._last_tag = 0
        self._prefetch = 0
        self.delivering = Delivering(client, self._send_next, self._on_queue_lost)

    @property
    def handlers(self) -> dict[Method, Callable[..., Task | None]]:
        """The handler of each of its methods. To keep them here would make a reference cycle."""
        return {
            Method.BASIC_QOS: self._qos,
            Method.BASIC_CONSUME: self._consume,
            Method.BASIC_CANCEL: self._cancel,
            Method.BASIC_GET: self._get,
            Method.BASIC_ACK: partial(self._on_settlement, _ACK),
            Method.BASIC_NACK: self._nack,
            Method.BASIC_REJECT: lambda tag, requeue: self._nack(tag, False, requeue),
            Method.BASIC_RECOVER: partial(self._recover, no_wait=False),
            Method.BASIC_RECOVER_ASYNC: partial(self._recover, no_wait=True),
        }

    def _qos(self, size: int, count: int, is_global: bool) -> None:
        if size:
            raise AmqpError(ReplyCode.NOT_IMPLEMENTED, f"prefetch_size!=0 ({size})")
        if is_global:
            self.delivering.global_prefetch = count
        else:
            self._prefetch = count
            # Celery raises the limit of its running consumer for each countdown task that it holds.
            for consumer in self._consumers.values() if self._client.product == _CELERY_LIBRARY else ():
                consumer.prefetch = count
                self.delivering.review(consumer)
        self._client.send(self._channel, Method.BASIC_QOS_OK)
        self.delivering.wake()

    async def _consume(
        self, name: str, tag: bytes, no_local: bool, no_ack: bool, exclusive: bool, no_wait: bool, table: bytes
    ) -> None:
        arguments = decode_table(table)
        if type(priority := arguments.pop("x-priority", 0)) is not int or priority >= 2**63:
            raise AmqpError(
                ReplyCode.PRECONDITION_FAILED, f"invalid arg 'x-priority': {priority!r:.60} is not an integer"
            )
        timeout_ms = arguments.pop("x-consumer-timeout", None)
        if timeout_ms is not None and (type(timeout_ms) is not int or not 0 < timeout_ms < 2**63):
            problem = f"{timeout_ms!r:.60} is not a positive number of milliseconds"
            raise AmqpError(ReplyCode.PRECONDITION_FAILED, f"invalid arg 'x-consumer-timeout': {problem}")
        for argument in (*sorted(arguments.keys() - STREAM_OPTIONS), *["no-local"] * no_local):
            log_ignored("consumer argument", argument)
        tag = tag or self._session.new_name("amq.ctag-").encode()
        if tag in self._consumers or tag == self._reply_tag:
            raise AmqpError(ReplyCode.NOT_ALLOWED, f"attempt to reuse consumer tag {to_text(tag)!r}")
        if name == REPLY_TO:
            if self.reply_address or not no_ack:
                why = "reply consumer already set" if no_ack else "reply consumer cannot acknowledge"
                raise AmqpError(ReplyCode.PRECONDITION_FAILED, why)
            self.reply_address = self._session.open_reply_address(self._on_reply)
            self._reply_tag = tag
        else:
            queue = await self._session.readable_queue(self._queue_name(name))
            permit = self._session.consumer_permit(queue)
            if (stream := stream_options(queue, table, self._client.clock.wall_ms())) is not None:
                check_flow_control(queue.name, self._prefetch, self.delivering.global_prefetch, no_ack=no_ack)
                await self._flush_publishes()  # "next" comes after what this channel has published
                await self.flush()
            if no_ack and (policy := self._session.fair_policy(queue)) and policy.max_running_per_key:
                problem = f"queue {queue.name!r:.80} has max_running_per_key, which counts unacknowledged messages"
                raise AmqpError(ReplyCode.PRECONDITION_FAILED, f"{problem}: turn auto-ack off, and ack after the work")
            consumer = Consumer(queue, permit, tag, no_ack, exclusive, self._prefetch, priority, stream, timeout_ms)
            consumer.began_modest = is_modest(self._prefetch, self.delivering.global_prefetch)
            self._subscribe(consumer)
            for subscription in consumer.partitions:
                await subscription.flush()
            self._check_exists(queue)
            require(permit)
            await self._session.on_consuming(queue)
            self._consumers[tag] = consumer
            consumer.active = True
            self.delivering.review(consumer, *consumer.partitions)
            source = consumer.partitions[0]
            self._session.allow_direct_delivery(
                source, no_ack, partial(self._send_direct, consumer, source), self._client.write
            )
        if not no_wait:
            self._client.send(self._channel, Method.BASIC_CONSUME_OK, tag)

    def _check_exists(self, queue: Queue) -> None:
        if not self._session.partitions_of(queue):
            raise not_found("queue", self._session.vhost, queue.name)

    def _subscribe(self, consumer: Consumer) -> None:
        """Subscribe to the partitions that it does not read yet."""
        notify = partial(self.delivering.review, consumer)
        for partition in range(len(consumer.partitions), self._session.partitions_of(consumer.queue)):
            self._client.keep(SUBSCRIPTION_BYTES)
            if consumer.stream is not None:
                added: Subscription = self._session.read_stream(consumer.queue, consumer.stream, notify)
            else:
                added = self._session.subscribe(
                    consumer.queue,
                    partition,
                    notify,
                    consuming=bool(consumer.tag),
                    exclusive=consumer.exclusive,
                    priority=consumer.priority,
                    permit=consumer.permit,
                    client_name=self._client.name,
                )
            consumer.partitions.append(added)
            self._subscriptions[added] = consumer
            notify(added)

    async def _cancel(self, tag: bytes, no_wait: bool) -> None:
        if tag == self._reply_tag:
            self._close_reply_address()
        elif (consumer := self._consumers.pop(tag, None)) is not None:
            consumer.active = False
            for subscription in consumer.partitions:
                subscription.cancel()
            for subscription in consumer.partitions:
                await subscription.flush()
            await self._session.on_cancelled(consumer.queue)
        if not no_wait:
            self._client.send(self._channel, Method.BASIC_CANCEL_OK, tag)

    def _close_reply_address(self) -> None:
        self._session.close_reply_address(self.reply_address)
        self._reply_tag = None
        self.reply_address = ""

    def _on_reply(self, record: pb.Record) -> None:
        def deliver() -> None:
            if self._reply_tag is not None:
                self._session.check_login()
                self._last_tag += 1
                self._send_delivery(self._reply_tag, False, from_record(record, b""))
            else:
                self._session.drops[Drop.REPLY_UNDELIVERABLE] += 1

        self._client.defer(deliver)

    async def _get(self, name: str, no_ack: bool) -> None:
        queue = await self._session.readable_queue(self._queue_name(name))
        permit = self._session.consumer_permit(queue)
        if queue.definition.stream:
            raise not_supported("basic.get", queue.name, "use basic.consume")
        await self._flush_publishes()
        if any(isinstance(one, QueueSubscription) and one.is_returning for one in self._subscriptions):
            await self.flush()
        has_uncommitted = not all(one.is_flushed for one in self._subscriptions)
        if await self._try_get(queue, permit, no_ack):
            return
        if has_uncommitted:  # a message may wait for one of these acks, as behind its key
            await self.flush()
            if await self._try_get(queue, permit, no_ack):
                return
        self._check_exists(queue)
        self._client.send(self._channel, Method.BASIC_GET_EMPTY, b"")

    async def _try_get(self, queue: Queue, permit: Permit, no_ack: bool) -> bool:
        """Send get-ok, if a message is ready."""
        client = self._client
        getter = self._getters.setdefault(queue.definition.queue_id, Consumer(queue, permit))
        self._subscribe(getter)
        getter.partitions.rotate()
        for subscription in () if client.leaving else getter.partitions:
            assert isinstance(subscription, QueueSubscription)
            got = await subscription.get()
            if got is not None and permit.refusal() is not None:
                subscription.settle(got[0], pb.Settlement.RELEASE)
            require(permit)
            if got is not None:
                getter.no_ack = no_ack and not client.leaving
                message = self._hand_out(getter, subscription, *got, client.clock.now())
                subscription.want(0)
                if (limiter := self._session.limiter()) is not None:
                    limiter.charge(FETCH_BYTES, len(message.body) + len(message.encoded))
                fields = self._last_tag, got[0].redelivered, message.exchange, message.routing_key
                client.send(self._channel, Method.BASIC_GET_OK, *fields, subscription.messages_left)
                add_content(client.output, self._channel, message, client.frame_max)
                return True
        return False

    def _send_next(self, consumer: Consumer, source: Subscription, now: float) -> int:
        delivery, record = source.inbox.popleft()
        if consumer.fair_policy is not None and self._client.product == _CELERY_LIBRARY:
            due_ms = postponed_until_ms(record, consumer.fair_policy, self._client.clock.wall_ms())
            if due_ms is not None:
                assert isinstance(source, QueueSubscription)
                source.postpone(delivery, due_ms)
                return 0
        message = self._hand_out(consumer, source, delivery, record, now)
        self._send_delivery(consumer.tag, delivery.redelivered, message)
        return len(message.body) + len(message.encoded)

    def _hand_out(
        self, consumer: Consumer, source: Subscription, delivery: QueueDelivery, record: pb.Record, now: float
    ) -> AmqpMessage:
        self._last_tag += 1
        if consumer.no_ack:
            source.settle(delivery, _ACK)
        else:
            self._await_ack(consumer, source, delivery, now)
        name = consumer.queue.name
        message = from_record(record, name.encode()) if consumer.stream is None else stream_message(record, name)
        if delivery.attempt > 1 and consumer.queue.arguments.get("x-queue-type") == "quorum":
            message.change_headers({"x-delivery-count": delivery.attempt - 1})
        self._client.delivered_bytes += len(message.body) + len(message.encoded)
        return message

    def _await_ack(self, consumer: Consumer, source: Subscription, delivery: QueueDelivery, now: float) -> None:
        self._unacked[self._last_tag] = (consumer, source, delivery)
        consumer.unacked[self._last_tag] = now
        if consumer.fair_prefetch is not None:
            consumer.fair_prefetch.on_delivered(self._last_tag)
        self.delivering.prefetched += bool(consumer.tag)

    def _send_delivery(self, consumer_tag: bytes, redelivered: bool, message: AmqpMessage) -> None:
        client = self._client
        client.output.append(deliver_frame(self._channel, consumer_tag, self._last_tag, redelivered, message))
        add_content(client.output, self._channel, message, client.frame_max)

    def _send_direct(
        self, consumer: Consumer, source: Subscription, shared: SharedMessage, unacked: QueueDelivery | None
    ) -> bool:
        client = self._client
        channel = self._channel
        message = shared.message
        if message is None or not self.delivering.admit_direct(source, consumer, message):
            return False
        if not (content := shared.content_frames.setdefault((channel, client.frame_max), [])):
            add_content(content, channel, message, client.frame_max)
        self._last_tag += 1
        if unacked is not None:
            self._await_ack(consumer, source, unacked, client.clock.now())
        client.output.append(deliver_frame(channel, consumer.tag, self._last_tag, False, message))
        client.output += content
        return True

    def _on_queue_lost(self, consumer: Consumer) -> None:
        del self._consumers[consumer.tag]
        consumer.active = False
        for subscription in consumer.partitions:
            subscription.cancel()
        self._notify_cancelled(consumer.tag)

    def _notify_cancelled(self, tag: bytes) -> None:
        if self._held_cancels is not None:
            self._held_cancels.append(tag)
        elif self._client.capabilities.get("consumer_cancel_notify"):
            self._client.send(self._channel, Method.BASIC_CANCEL, tag, True)

    async def before_cancels(self, handler: Callable[..., Task], *arguments: object) -> None:
        """Run a command, and send basic.cancel only after its answer. Some clients would raise that in its place."""
        self._held_cancels = []
        try:
            await handler(*arguments)
        finally:
            tags, self._held_cancels = self._held_cancels, None
        for tag in tags:
            self._notify_cancelled(tag)

    def _nack(self, tag: int, multiple: bool, requeue: bool) -> Task | None:
        return self._on_settlement(_NACK if requeue else _REJECT, tag, multiple)

    def _on_settlement(self, action: Action, last: int, multiple: bool) -> Task | None:
        if last not in self._unacked and (last or not multiple):
            raise AmqpError(ReplyCode.PRECONDITION_FAILED, f"unknown delivery tag {last}")
        if multiple:
            return self._settle_up_to(last or self._last_tag, action, self._settle_or_defer)
        self._settle_or_defer([(last, self._unacked.pop(last), action)])
        return None

    def ack_known(self, tags: list[int]) -> int:
        """Acknowledge these deliveries, up to the first tag that is not known. Returns how many."""
        settlements: list[_Settlement] = []
        for tag in tags:
            if (unacked := self._unacked.pop(tag, None)) is None:
                break
            settlements.append((tag, unacked, _ACK))
        self._settle_or_defer(settlements)
        return len(settlements)

    def _settle_up_to(self, last: int, action: Action, settle: Callable[[list[_Settlement]], None]) -> Task | None:
        """Take the first step at once. Returns a task for the rest, if there may be any."""

        def step() -> bool:
            tags = list(islice(takewhile(last.__ge__, self._unacked), STEP_MAX))
            settle([(tag, self._unacked.pop(tag), action) for tag in tags])
            return len(tags) == STEP_MAX

        async def rest() -> None:
            await self._client.sleep(STEP_SECONDS)
            while step():
                await self._client.sleep(STEP_SECONDS)

        return rest() if step() else None

    def _settle_or_defer(self, settlements: list[_Settlement]) -> None:
        if self.transaction is None:
            self._settle(settlements)
        else:
            self.transaction += settlements

    def _settle(self, settlements: list[_Settlement]) -> None:
        reviewed = None
        for tag, (consumer, subscription, delivery), action in settlements:
            delivered_at = consumer.unacked.pop(tag)
            if consumer.fair_prefetch is not None:
                consumer.fair_prefetch.on_settled(tag, delivered_at, self._client.clock.now())
            self.delivering.prefetched -= bool(consumer.tag)
            delivery.redelivered = True  # the client has seen it
            subscription.settle(delivery, action)
            if subscription is not reviewed:
                self.delivering.review(consumer, reviewed := subscription)

    def _abandon(self, settlements: list[_Settlement]) -> None:
        for _, (_, _, delivery), _ in settlements:
            delivery.abandoned = True
        self._settle(settlements)

    async def _recover(self, requeue: bool, *, no_wait: bool) -> None:
        if not requeue:
            raise AmqpError(ReplyCode.NOT_IMPLEMENTED, "requeue=false")
        if (rest := self._settle_up_to(self._last_tag, _NACK, self._settle)) is not None:
            await rest
        if not no_wait:
            self._client.send(self._channel, Method.BASIC_RECOVER_OK)

    async def commit(self) -> None:
        """Apply the transaction's acknowledgements."""
        if self.transaction:
            for start in range(0, len(self.transaction), STEP_MAX):
                self._settle(step := self.transaction[start : start + STEP_MAX])
                if len(step) == STEP_MAX:
                    await self._client.sleep(STEP_SECONDS)
            self.transaction.clear()

    def rollback(self) -> None:
        """Make the messages that the transaction has acknowledged unacknowledged again."""
        if self.transaction:
            self._unacked = OrderedDict(sorted([*self._unacked.items(), *(one[:2] for one in self.transaction)]))
            self.transaction.clear()

    async def flush(self) -> None:
        """Wait until the acknowledgements so far are committed. Raises what `as_amqp_error` translates."""
        for subscription in list(self._subscriptions):
            if not subscription.is_flushed:
                await subscription.flush()

    def add_details(self, channel: ap.Channel) -> None:
        """Fill in its part of the channel's description."""
        channel.consumers = len(self._consumers)
        channel.unacked = len(self._unacked)
        channel.prefetch = self._prefetch
        channel.global_prefetch = self.delivering.global_prefetch

    def describe(self) -> Iterator[DescribedConsumer]:
        """The consumers, and whatever else holds messages: basic.get, and cancelled consumers."""
        for consumer in dict.fromkeys(one for one in self._subscriptions.values() if one.active or one.unacked):
            described = ap.Consumer(
                channel=self._channel,
                vhost=self._session.vhost,
                queue=consumer.queue.name,
                tag=consumer.tag.decode(errors="replace") if consumer.active else "",
                prefetch=consumer.prefetch,
                exclusive=consumer.exclusive,
                no_ack=consumer.no_ack,
                timeout_ms=self._session.consumer_timeout_ms(consumer.queue, consumer.timeout_ms),
                held=len(consumer.unacked),
            )
            yield described, self._jobs(consumer)

    def _jobs(self, consumer: Consumer) -> Iterator[ap.Job]:
        now = self._client.clock.now()
        for tag, since in consumer.unacked.items():
            if tag in self._unacked:  # otherwise an open transaction has settled it
                _, source, one = self._unacked[tag]
                yield ap.Job(
                    partition=source.partition, offset=one.offset, attempt=one.attempt, held_seconds=now - since
                )

    @property
    def has_deadlines(self) -> bool:
        """Whether the consumer timeout runs."""
        return bool(self._unacked or self.transaction)

    def tick(self, now: float) -> None:
        """Follow added partitions, and enforce permissions and the consumer timeout. Raises like `flush`."""
        for consumer in self._consumers.values():
            self._session.check_consumer(consumer.queue)
            self._subscribe(consumer)
        for subscription, consumer in list(self._subscriptions.items()):
            subscription.check_available()
            timeout_ms = self._session.consumer_timeout_ms(consumer.queue, consumer.timeout_ms)
            if subscription.ended:
                self._forget(subscription)
            elif now - next(iter(consumer.unacked.values()), now) > timeout_ms / 1000:
                message = f"delivery acknowledgement on channel {self._channel} timed out after {timeout_ms} ms"
                fix = "raise consumer-timeout with quorumlog amqp set-policy; a queue's lower x-consumer-timeout wins"
                raise AmqpError(ReplyCode.PRECONDITION_FAILED, f"{message}: {fix}")

    def _forget(self, subscription: Subscription) -> None:
        self._client.keep(-SUBSCRIPTION_BYTES)
        if not self._subscriptions.pop(subscription).tag:
            self._getters.pop(subscription.queue.definition.queue_id, None)

    async def close(self) -> None:
        """Cancel all consumers, and requeue what is unacknowledged. Raises like `flush`."""
        consumers, self._consumers = self._consumers, {}
        for consumer in consumers.values():
            consumer.active = False
        self._close_reply_address()
        self.rollback()
        for subscription in self._subscriptions:
            subscription.crashed = self._client.disconnected and not self._client.sent_away
            subscription.want(0)
        # A node that stops is no fault of the messages, so they lose no attempt.
        action = pb.Settlement.RELEASE if self._client.sent_away else _NACK
        if (rest := self._settle_up_to(self._last_tag, action, self._abandon)) is not None:
            await rest
        for subscription in self._subscriptions:
            subscription.cancel()
        await self.flush()
        for consumer in consumers.values():
            await self._session.on_cancelled(consumer.queue)

    def abort(self) -> None:
        """Free what is left after `close`."""
        for subscription in list(self._subscriptions):
            subscription.end()
            self._forget(subscription)
