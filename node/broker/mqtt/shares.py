"""A shared subscription is a work queue on the message log, with a filter on keys. It lasts while a session has it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import sha256
from math import inf
from typing import Final

from quorumlog.node.broker.consuming.service import Subscriptions
from quorumlog.node.broker.consuming.subscription import Subscription
from quorumlog.node.broker.consuming.window import Window
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.resources.request_memory import Reservation
from quorumlog.node.broker.mqtt.keeper import Keeper
from quorumlog.node.broker.mqtt.reading import TIMEOUT_SECONDS
from quorumlog.node.broker.mqtt.uplink import explain
from quorumlog.node.broker.queues.admin import QueueAdminHandler
from quorumlog.node.clock import Clock
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST
from quorumlog.node.metadata.mqtt_topics import is_share_queue
from quorumlog.node.mqtt.flights import NOT_IN_LOG, MqttDelivery
from quorumlog.node.mqtt.messages import MqttMessage
from quorumlog.node.mqtt.packets import QOS, RETAIN_AS_PUBLISHED
from quorumlog.node.mqtt.session import Filter
from quorumlog.node.mqtt.wire import MqttError, Reason
from quorumlog.node.util.mqtt_filters import is_topic, shared_filter
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import MQTT_MESSAGES
from quorumlog.proto.queue_headers import KEY_TAG

CREATE_RETRY_SECONDS: Final = 0.5
BATCH_WAIT_SECONDS: Final = 0.5
BATCH_ACK_SECONDS: Final = 0.25
BATCH_GROWTH: Final = 4
"""A member that holds a full window that long, and then acknowledges all of it that fast, works in batches. Its
window grows by this factor.
"""


def queue_name(name: bytes, since: int) -> str:
    """`since` tells it from an earlier subscription of that name, whose queue may not be deleted yet."""
    return f"mqtt.share.{sha256(name).hexdigest()[:16]}.{since}"


class SharedSubscriber:
    """One connection's part in a shared subscription."""

    def __init__(self, subscription: Filter, window: Window, clock: Clock) -> None:
        self.subscription = subscription
        self.queue_name = queue_name(subscription.name, subscription.since)
        self._window = window
        self._clock = clock
        self._batch_end = 0
        """The number of the last delivery in what may be a batch; 0 if there is none."""
        self._batch_until = 0.0
        """By when all of it must be acknowledged, in seconds of the monotonic clock."""

    def take(self) -> MqttDelivery | None:
        """The next message. It goes to another member unless its `on_done` is called. Raises MqttError."""
        window = self._window
        options = self.subscription.options
        subscription_id = self.subscription.subscription_id
        if window.partitions[0].ended:
            text = f"the queue of {self.subscription.name.decode()!r} was deleted, or has an exclusive consumer"
            raise MqttError(Reason.SERVER_UNAVAILABLE, text)
        while (taken := window.take()) is not None:
            settle = partial(self._settle, window.taken)
            if is_topic(taken[1].key):
                message = MqttMessage(taken[1])
                ids = (subscription_id,) if subscription_id else ()
                retain = message.retain and bool(options & RETAIN_AS_PUBLISHED)
                return MqttDelivery(message, NOT_IN_LOG, min(message.qos, options & QOS), retain, ids, on_done=settle)
            settle()
        return None

    def _settle(self, number: int) -> None:
        window = self._window
        now = self._clock.now()
        is_full = len(window.unsettled) >= window.size
        if is_full and now >= next(iter(window.unsettled.values())).since + BATCH_WAIT_SECONDS:
            self._batch_end = window.taken
            self._batch_until = now + BATCH_ACK_SECONDS
        window.settle(number, pb.Settlement.ACK)
        if self._batch_end and next(iter(window.unsettled), inf) > self._batch_end:
            self._batch_end = 0
            if now <= self._batch_until:
                window.size *= BATCH_GROWTH

    def close(self) -> None:
        """Give what is not acknowledged to the other members."""
        self._window.close(crashed=False)


class SharedSubscriptions:
    """Creates, joins and deletes the queues."""

    def __init__(self, context: BrokerContext, queue_admin: QueueAdminHandler, subscriptions: Subscriptions) -> None:
        self._context = context
        self._queue_admin = queue_admin
        self._subscriptions = subscriptions
        self._creating: dict[str, list[Callable[[pb.QueueResponse], None]]] = {}
        self._part = context.supervisor.part("MQTT's shared subscriptions")

    async def join(
        self, subscription: Filter, memory: Reservation, holder: str, window_size: int, wake: Callable[[], None]
    ) -> SharedSubscriber:
        """The session must have the subscription already, or the keeper would delete the queue. Raises MqttError."""
        name = queue_name(subscription.name, subscription.since)
        locator = self._subscriptions.locator
        error = await self._ensure_queue(name, subscription)
        if (queue := locator.routes.queue(DEFAULT_VHOST, name)) is None:
            reason = Reason.UNSPECIFIED_ERROR if error.retriable else Reason.QUOTA_EXCEEDED
            raise MqttError(reason, f"cannot share {subscription.name.decode()!r}: {explain(error)}")

        def on_change(changed: Subscription) -> None:
            window.on_change(changed)
            if changed.ended:
                wake()

        window = Window(locator, window_size, wake)
        reader = Subscription(locator, queue, 0, memory, on_change, consuming=True, exclusive=False)
        reader.holder_name = holder
        self._subscriptions.readers.append(reader)
        window.add(reader)
        return SharedSubscriber(subscription, window, self._context.clock)

    async def _ensure_queue(self, name: str, subscription: Filter) -> pb.Error:
        """Create the queue unless it exists. Returns the error to report if this node still does not know it.

        Services that start together begin hundreds, and clients ignore refusals. So a busy cluster is asked again.
        """
        context = self._context
        deadline = context.clock.now() + TIMEOUT_SECONDS
        error = pb.Error(message="its queue is not known on this node yet", retriable=True)
        while name not in context.catalogue.queues and error.retriable and context.clock.now() < deadline:
            response = await Callback[pb.QueueResponse](partial(self._create, name, subscription))
            if response.error.code not in (pb.OK, pb.QUEUE_EXISTS):
                error = response.error
            await context.metadata.try_current()
            if name not in context.catalogue.queues and error.retriable:
                await context.tasks.sleep(CREATE_RETRY_SECONDS)
        return error

    def _create(self, name: str, subscription: Filter, done: Callable[[pb.QueueResponse], None]) -> None:
        def on_created(response: pb.QueueResponse) -> None:
            for one in self._creating.pop(name):
                one(response)

        self._creating.setdefault(name, []).append(done)
        if len(self._creating[name]) == 1:
            tag = KEY_TAG + (shared_filter(subscription.name) or b"").decode()
            policy = pb.QueuePolicy(tags=[tag], follows_retention=True, dead_letters="", max_attempts=0)
            request = pb.CreateQueueRequest(
                name=name, topic=MQTT_MESSAGES, policy=policy, start_offsets=[subscription.since]
            )
            self._part.run(self._queue_admin.change, request, on_created)

    def unused(self, keeper: Keeper) -> list[pb.Queue]:
        """The queues of shared subscriptions that no session has."""
        queues = self._context.catalogue.queues_of(keeper.leader.replica.descriptor.topic_id)
        if not (ours := [one for one in queues if is_share_queue(one)]):
            return []
        used = {queue_name(name, share.since) for name, share in keeper.state.shares.items()}
        return [one for one in ours if one.name not in used]

    async def delete_unused(self, keeper: Keeper) -> None:
        """A deposed keeper would take new subscriptions for unused, so it confirms its leadership first."""
        for queue in self.unused(keeper):
            if await Callback[bool](keeper.leader.confirm) and queue in self.unused(keeper):
                request = pb.DeleteQueueRequest(name=queue.name, queue_id=queue.queue_id)
                await Callback[pb.QueueResponse](partial(self._queue_admin.change, request))
