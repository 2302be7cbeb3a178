"""MQTT's shared subscriptions (`$share/GROUP/FILTER`), whose members each get a part of the messages.

Each one is a work queue on the topic `mqtt` that selects records by key. The queue is created for the first member, and
deleted when no session has the subscription any more.
"""

from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import Final

from quorumlog.common.mqtt_shares import is_share_queue, share_queue_name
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
from quorumlog.node.mqtt.flights import NOT_IN_LOG, MqttDelivery, share_token
from quorumlog.node.mqtt.messages import MqttMessage
from quorumlog.node.mqtt.packets import QOS_MASK, RETAIN_AS_PUBLISHED
from quorumlog.node.mqtt.session import Filter
from quorumlog.node.mqtt.wire import MqttError, Reason
from quorumlog.node.util.mqtt_filters import is_topic, shared_filter
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import MQTT_MESSAGES
from quorumlog.proto.queue_headers import KEY_TAG

CREATE_RETRY_SECONDS: Final = 0.5

# Some members work in batches: they collect messages, and acknowledge them together. A small window would slow them.
# So the window grows by BATCH_GROWTH if it is full, its oldest message has waited for BATCH_WAIT_SECONDS, and the
# member then acknowledges all of it within BATCH_ACK_SECONDS.
BATCH_WAIT_SECONDS: Final = 0.5
BATCH_ACK_SECONDS: Final = 0.25
BATCH_GROWTH: Final = 4


class SharedSubscriber:
    """One connection's membership in a shared subscription."""

    def __init__(self, subscription: Filter, window: Window, clock: Clock) -> None:
        self.subscription = subscription
        self.queue_name = share_queue_name(subscription.name, subscription.since)
        self._window = window
        """The numbered deliveries that this member has not acknowledged yet, and the limit on how many."""
        self._clock = clock
        self._batch_end = 0
        """While a member may be acknowledging a batch: the number of that batch's last delivery. Otherwise 0."""
        self._batch_until = 0.0
        """By when that batch must be acknowledged for the window to grow, in seconds of the monotonic clock."""

    def take(self) -> MqttDelivery | None:
        """The next message, if any. Raises MqttError.

        Call its `on_done` once the client has acknowledged it. Otherwise it is delivered again.
        """
        window = self._window
        options = self.subscription.options
        subscription_id = self.subscription.subscription_id
        if window.partitions[0].ended:  # the window's only reader, of the queue's one partition
            text = f"the queue of {self.subscription.name.decode()[:100]!r} was deleted, or has an exclusive consumer"
            raise MqttError(Reason.SERVER_UNAVAILABLE, text)
        while (taken := window.take()) is not None:
            settle = partial(self._settle, window.last_number)
            unsettled, record = taken
            if is_topic(record.key):
                message = MqttMessage(record)
                ids = (subscription_id,) if subscription_id else ()
                retain = message.retain and bool(options & RETAIN_AS_PUBLISHED)
                qos = min(message.qos, options & QOS_MASK)
                token = share_token(self.subscription.name, unsettled.delivery.offset)
                return MqttDelivery(message, NOT_IN_LOG, qos, retain, ids, on_done=settle, share_token=token)
            settle()  # its key is no MQTT topic, so skip it
        return None

    def _settle(self, number: int) -> None:
        """Acknowledge a delivery, and grow the window if that completes a batch in time."""
        window = self._window
        now = self._clock.now()
        is_full = len(window.unsettled) >= window.size
        # A full window whose oldest delivery has waited long: the member may be starting to acknowledge a batch.
        if is_full and now >= next(iter(window.unsettled.values())).since + BATCH_WAIT_SECONDS:
            self._batch_end = window.last_number
            self._batch_until = now + BATCH_ACK_SECONDS
        window.settle(number, pb.Settlement.ACK)
        if not self._batch_end:
            return
        oldest_unsettled_number = next(iter(window.unsettled), inf)
        if oldest_unsettled_number > self._batch_end:  # the whole batch is acknowledged
            self._batch_end = 0
            if now <= self._batch_until:
                window.size *= BATCH_GROWTH

    def describe(self, consumer: ap.Consumer) -> Iterator[ap.Job]:
        """Add its queue and its counts to `consumer`, and return the messages that it holds."""
        consumer.queue = self.queue_name
        consumer.prefetch = self._window.size
        consumer.held = len(self._window.unsettled)
        return self._window.describe_jobs()

    def close(self) -> None:
        """Give what is not acknowledged to the other members."""
        self._window.close(crashed=False)


class SharedSubscriptions:
    """Creates, joins and deletes the queues of shared subscriptions."""

    def __init__(self, context: BrokerContext, queue_admin: QueueAdminHandler, subscriptions: Subscriptions) -> None:
        self._context = context
        self._queue_admin = queue_admin
        self._subscriptions = subscriptions
        self._creating: dict[str, list[Callable[[pb.QueueResponse], None]]] = {}
        """By queue name: the callbacks that wait for its creation. They share one request."""
        self._part = context.supervisor.part("MQTT's shared subscriptions")

    async def join(
        self, subscription: Filter, memory: Reservation, holder: str, window_size: int, wake: Callable[[], None]
    ) -> SharedSubscriber:
        """Make a connection a member. `holder` names it to operators, and `wake` is called when it should `take`.

        The stored session must have the subscription already, or the queue would be deleted as unused. Raises
        MqttError.
        """
        name = share_queue_name(subscription.name, subscription.since)
        locator = self._subscriptions.locator
        error = await self._ensure_queue(name, subscription)
        queue = locator.routes.queue(DEFAULT_VHOST, name)
        if queue is None:
            reason = Reason.UNSPECIFIED_ERROR if error.retriable else Reason.QUOTA_EXCEEDED
            raise MqttError(reason, f"cannot share {subscription.name.decode()[:100]!r}: {explain(error)}")

        def on_change(changed: Subscription) -> None:
            window.on_change(changed)
            if changed.ended:
                wake()

        window = Window(locator, window_size, wake)
        reader = Subscription(
            locator, queue, partition=0, memory=memory, notify=on_change, consuming=True, exclusive=False
        )
        reader.holder_name = holder
        self._subscriptions.readers.append(reader)
        window.add(reader)
        return SharedSubscriber(subscription, window, self._context.clock)

    async def _ensure_queue(self, name: str, subscription: Filter) -> pb.Error:
        """Create the queue unless it exists. Returns the error to report if this node still does not know it.

        It retries while the cluster is busy: hundreds may be created at once, and clients ignore a refused SUBSCRIBE.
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
        """Ask for the queue's creation, or join the request that is under way."""

        def on_created(response: pb.QueueResponse) -> None:
            for one in self._creating.pop(name):
                one(response)

        self._creating.setdefault(name, []).append(done)
        if len(self._creating[name]) == 1:
            # This tag makes the queue take only the records whose key matches the subscription's topic filter.
            tag = KEY_TAG + (shared_filter(subscription.name) or b"").decode()
            # The queue holds no record back from retention, keeps no dead letters, and allows any number of attempts.
            policy = pb.QueuePolicy(tags=[tag], follows_retention=True, dead_letters="", max_attempts=0)
            request = pb.CreateQueueRequest(
                name=name, topic=MQTT_MESSAGES, policy=policy, start_offsets=[subscription.since]
            )
            self._part.run(self._queue_admin.change, request, on_created)

    def unused(self, keeper: Keeper) -> list[pb.Queue]:
        """The queues of shared subscriptions that no session has."""
        queues = self._context.catalogue.queues_of(keeper.leader.replica.descriptor.topic_id)
        share_queues = [one for one in queues if is_share_queue(one)]
        if not share_queues:
            return []
        used = {share_queue_name(name, share.since) for name, share in keeper.state.shares.items()}
        return [one for one in share_queues if one.name not in used]

    async def delete_unused(self, keeper: Keeper) -> None:
        """Delete the `unused` queues.

        Leadership is confirmed first, because a deposed leader would not know of new subscriptions.
        """
        for queue in self.unused(keeper):
            if await Callback[bool](keeper.leader.confirm) and queue in self.unused(keeper):
                request = pb.DeleteQueueRequest(name=queue.name, queue_id=queue.queue_id)
                await Callback[pb.QueueResponse](partial(self._queue_admin.change, request))
