"""Decides which of a channel's subscriptions delivers next, and how many messages each may ask its leader for.

An idle subscription is never visited. It keeps its credit even while the channel has no room; a message that arrives
then goes back to its queue, so that another consumer can have it.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from quorumlog.node.amqp.fair_prefetch import STEP_SECONDS, FairPrefetch
from quorumlog.node.amqp.message import AmqpMessage
from quorumlog.node.amqp.routing import Queue
from quorumlog.node.amqp.stream_consumers import StreamOptions
from quorumlog.node.api.amqp import Permit, Subscription
from quorumlog.node.api.quotas import UserLimiter
from quorumlog.node.listeners.amqp.client import AmqpClientState
from quorumlog.node.listeners.amqp.throttling import POLL_SECONDS
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.quotas import FETCH_BYTES

ROOM_MAX: Final = 1_000_000
"""The credit of a consumer without a prefetch limit, while it keeps reading. So many messages may pass a length
limit.
"""
WRITE_BYTES: Final = 64 << 10
"""So much is written at once, to learn whether the client keeps up before asking for more."""
HOLD_SECONDS: Final = 0.2
"""How long a message may wait for room at a busy consumer."""
HEAD_START_SECONDS: Final = 0.1


@dataclass(slots=True, eq=False)
class Consumer:
    """Without a tag, it stands for the channel's basic.get calls on the queue."""

    queue: Queue
    permit: Permit
    tag: bytes = b""
    no_ack: bool = False
    exclusive: bool = False
    prefetch: int = 0
    priority: int = 0
    stream: StreamOptions | None = None
    timeout_ms: int | None = None
    """Its x-consumer-timeout."""
    began_modest: bool = False
    """Its prefetch limit was low enough for a fair queue when it began. Celery raises it for each countdown task."""
    fair_policy: pb.QueuePolicy | None = None
    """Its queue's settings, while that is fair."""
    fair_prefetch: FairPrefetch | None = None
    """Set while its queue is fair, unless its own prefetch limit is low enough."""
    awaits_step: bool = False
    """A timer will call `fair_prefetch.step`."""
    was_warned: bool = False
    """The log has said once that its fair queue needs other settings of it."""
    active: bool = False
    """True from consume-ok until the consumer is cancelled."""
    partitions: deque[Subscription] = field(default_factory=deque)
    unacked: dict[int, float] = field(default_factory=dict)
    """The time of each delivery, by tag."""
    stalled: dict[Subscription, Consumer] = field(default_factory=dict)
    """The partitions that wait for room under its own limit."""


class Delivering:
    """`send_next` delivers the first message of an inbox, and returns its size."""

    def __init__(
        self,
        client: AmqpClientState,
        send_next: Callable[[Consumer, Subscription, float], int],
        on_queue_lost: Callable[[Consumer], None],
    ) -> None:
        self.global_prefetch = 0
        self.prefetched = 0
        self._client = client
        self._send_next = send_next
        self._on_queue_lost = on_queue_lost
        self._due: dict[Subscription, Consumer] = {}
        """The subscriptions that have changed, or wait for channel capacity, in round-robin order."""
        self._waiting: dict[Subscription, tuple[Consumer, float]] = {}
        """The subscriptions whose messages wait for capacity, and since when."""
        self._gave_back: dict[Subscription, Consumer] = {}
        self._head_start: tuple[Subscription, Consumer] | None = None
        self._scheduled = False
        self._throttled = False
        self._watching = False

    def review(self, consumer: Consumer, *subscriptions: Subscription) -> None:
        """Recheck a consumer whose capacity may have grown, or whose subscriptions have changed."""
        if consumer.stalled:
            self._due |= consumer.stalled
            consumer.stalled.clear()
        for subscription in subscriptions:
            self._due[subscription] = consumer
        self.wake()

    def wake(self) -> None:
        """Deliver what can be delivered, soon."""
        if not self._scheduled:
            self._scheduled = True
            self._client.defer(self._run)

    def close(self) -> None:
        """Let go of the channel, which has no active consumer any more."""
        del self._send_next
        del self._on_queue_lost

    def admit_direct(self, subscription: Subscription, consumer: Consumer, message: AmqpMessage) -> bool:
        """Count a message that bypasses its queue. False if the consumer cannot take it now."""
        client = self._client
        size_bytes = len(message.body) + len(message.encoded)
        if client.delivered_bytes >= WRITE_BYTES:
            client.write()
        if not (consumer.active and self._room(subscription, consumer)) or client.link.throttled:
            return False
        if self.global_prefetch and not consumer.no_ack and (self._waiting or self._gave_back):
            return False  # other queues have waited longer for the channel's room
        if (limiter := client.session.limiter()) is not None:
            if limiter.debt_seconds(FETCH_BYTES):
                return False
            limiter.charge(FETCH_BYTES, size_bytes)
        client.delivered_bytes += size_bytes
        return True

    def _run(self) -> None:
        self._scheduled = False
        now = self._client.clock.now()
        limiter = self._client.session.limiter()
        due, self._due = self._due, {}
        if self._gave_back and self._head_start is None:
            self._grant_head_start()
        served = []
        for subscription, consumer in due.items():
            if not consumer.active:
                continue
            self._follow_fairness(consumer, now)
            if subscription.ended:
                self._on_queue_lost(consumer)
            elif self._deliver(subscription, consumer, now, limiter):
                served.append((subscription, consumer))
            else:
                self._ask(subscription, consumer, now)
        for subscription, consumer in served:  # last, so that those that share a limit take turns
            self._ask(subscription, consumer, now)

    def _follow_fairness(self, consumer: Consumer, now: float) -> None:
        """A queue can become fair, or stop being so, while it has consumers."""
        policy = self._client.session.fair_policy(consumer.queue)
        if policy is not None and policy.max_running_per_key and consumer.no_ack:
            # Closing its channel would lose what the client has buffered, which counts as acknowledged.
            problem = "evades the new max_running_per_key, and will be refused when it starts again"
            self._warn_once(consumer, f"{problem}: turn auto-ack off, and ack after the work")
        consumer.fair_policy = policy
        has_own_limit = consumer.began_modest and (consumer.prefetch or self.global_prefetch)
        if consumer.fair_policy is None or consumer.no_ack or has_own_limit:
            consumer.fair_prefetch = None
        elif consumer.fair_prefetch is None:
            consumer.fair_prefetch = FairPrefetch(consumer.unacked, now)

    def _step_later(self, consumer: Consumer) -> None:
        def step() -> None:
            consumer.awaits_step = False
            if consumer.active and consumer.fair_prefetch is not None:
                own_limit = max(consumer.prefetch, self.global_prefetch)
                consumer.fair_prefetch.step(self._client.clock.now(), own_limit)
                if consumer.fair_prefetch.is_stalled and not own_limit:
                    problem = f"holds {len(consumer.unacked)} messages, and gets no more until it acks one"
                    fix = "set its prefetch limit (basic.qos) to its batch size, or to the jobs it runs at once"
                    self._warn_once(consumer, f"{problem}: {fix}")
                self.review(consumer)

        consumer.awaits_step = True
        self._client.link.call_later(STEP_SECONDS, partial(self._client.defer, step))

    def _warn_once(self, consumer: Consumer, problem: str) -> None:
        if not consumer.was_warned:
            consumer.was_warned = True
            self._client.link.warn(f"a consumer of the fair queue {consumer.queue.name!r} {problem}")

    def _deliver(self, subscription: Subscription, consumer: Consumer, now: float, limiter: UserLimiter | None) -> bool:
        if consumer.fair_prefetch is not None:
            consumer.fair_prefetch.forget_speed_if_idle(now)
        count = min(self._room(subscription, consumer), len(subscription.inbox))
        for sent in range(count):
            if limiter is not None and self._pause_if_over_quota(limiter):
                return sent > 0
            size_bytes = self._send_next(consumer, subscription, now)
            if limiter is not None:
                limiter.charge(FETCH_BYTES, size_bytes)
        if count and self._head_start == (subscription, consumer):
            self._end_head_start()
        if self._client.delivered_bytes >= WRITE_BYTES:
            self._client.write()
        return count > 0

    def _ask(self, subscription: Subscription, consumer: Consumer, now: float) -> None:
        subscription.want(room := self._room(subscription, consumer))
        if not room:
            full = 0 < consumer.prefetch <= len(consumer.unacked)
            (consumer.stalled if full else self._due)[subscription] = consumer
            if consumer.fair_prefetch is not None and not (consumer.fair_prefetch.room or consumer.awaits_step):
                self._step_later(consumer)
        if not subscription.inbox:
            self._waiting.pop(subscription, None)
        elif room:
            self.review(consumer, subscription)
        else:
            self._waiting.setdefault(subscription, (consumer, now))
            self._watch_waiting()

    def _room(self, subscription: Subscription, consumer: Consumer) -> int:
        if not self._client.link.writable or self._client.has_unsent or self._client.leaving or self._throttled:
            return 0
        if consumer.permit.refusal() is not None:  # the channel's next tick tells the client
            return 0
        room = ROOM_MAX
        if consumer.no_ack:
            return room
        if consumer.fair_prefetch is not None:
            room = min(room, consumer.fair_prefetch.room)
        first, its_consumer = self._head_start or (subscription, None)
        reserved = first is not subscription
        if consumer.prefetch:
            room = min(room, consumer.prefetch - len(consumer.unacked) - (reserved and its_consumer is consumer))
        if self.global_prefetch:
            room = min(room, self.global_prefetch - self.prefetched - reserved)
        return max(room, 0)

    def _give_back_overdue(self) -> None:
        self._watching = False
        now = self._client.clock.now()
        for subscription, (consumer, since) in list(self._waiting.items()):
            if now >= since + HOLD_SECONDS:
                del self._waiting[subscription]
                if subscription.inbox:
                    subscription.give_back()
                    self._gave_back[subscription] = consumer
        self._watch_waiting()

    def _watch_waiting(self) -> None:
        if self._waiting and not self._watching:
            self._watching = True
            self._client.link.call_later(HOLD_SECONDS / 2, partial(self._client.defer, self._give_back_overdue))

    def _grant_head_start(self) -> None:
        """Reserve capacity for a subscription that gave messages back. Otherwise the queue with the nearest leader
        always wins.
        """
        for first in list(self._gave_back.items()):
            subscription, consumer = first
            if not consumer.active:
                del self._gave_back[subscription]
            elif self._room(subscription, consumer):
                del self._gave_back[subscription]
                self._head_start = first
                self._client.link.call_later(HEAD_START_SECONDS, partial(self._on_head_start_over, first))
                return

    def _on_head_start_over(self, first: tuple[Subscription, Consumer]) -> None:
        if self._head_start is first:  # other consumers took its messages, and probably those of the rest
            self._gave_back.clear()
            self._end_head_start()

    def _end_head_start(self) -> None:
        self._head_start = None
        self.wake()

    def _pause_if_over_quota(self, limiter: UserLimiter) -> bool:
        if limiter.debt_seconds(FETCH_BYTES):
            self._throttled = True
            limiter.throttled[FETCH_BYTES] += 1
            self._client.link.call_later(POLL_SECONDS, self._resume)
        return self._throttled

    def _resume(self) -> None:
        self._throttled = False
        self.wake()
