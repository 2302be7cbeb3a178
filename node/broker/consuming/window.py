"""Reads all partitions of a queue for one client, who may hold only so many unsettled messages.

The *window* is that number of messages. Each partition is read by a `Subscription`, whose *credit* (set with `want`) is
how many messages its leader may send. They wait in the subscription's `inbox` until they are taken for the client.
To *settle* a message is to ack, retry, reject or release it.

Nobody knows which partition will have the next message, so an idle one keeps its credit even while the window is full.
What then arrives goes back to the queue after HOLD_SECONDS. A partition that has delivered waits behind the others
for new credit, so that the one with the nearest leader does not always win.

A request to a leader costs far more than a message, so settlements are gathered, and free capacity together. For the
same reason, partitions with a backlog take turns at that capacity instead of splitting it.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from math import ceil, inf
from typing import Final

from quorumlog.node.broker.consuming.delivery import Action, QueueDelivery
from quorumlog.node.broker.consuming.locator import QueueLocator
from quorumlog.node.broker.consuming.subscription import Subscription
from quorumlog.node.timers import Timer
from quorumlog.proto import activity_pb2 as ap
from quorumlog.proto import client_pb2 as pb

HOLD_SECONDS: Final = 0.2
"""How long a message may wait for a busy client."""
IDLE_SECONDS: Final = 0.1
"""A partition that delivers nothing for this long after getting credit counts as idle. Others no longer wait for it."""
GATHER_SECONDS: Final = 0.1
"""How long a settlement may wait to be sent together with later ones. All go at once when the client has settled as
many messages as it still holds.
"""
OVERTAKEN_SECONDS: Final = 0.005
"""Replaces GATHER_SECONDS when the client settles a message while it still holds an older one. Such a client runs
several handlers, and one of them is idle until the settlement has freed capacity.
"""
TURNS_IN_FLIGHT: Final = 2
"""A partition with a backlog gets up to this part of the window, so the client has work while the next sends."""
GROWN_SECONDS: Final = 0.1
"""A window that may grow holds what the client settles in this time."""
GROWTH_MAX: Final = 4
"""The factor by which one request of the client can enlarge it."""


@dataclass(slots=True)
class UnsettledMessage:
    """A message that the client has."""

    number: int
    """Counts the window's deliveries, from 1."""
    source: Subscription
    delivery: QueueDelivery
    since: float
    """When it was taken for the client, in seconds of the monotonic clock."""
    is_spared: bool
    """It is a first delivery in a grown window. The client has not asked for that many, so a crash costs no attempt."""


type Taken = tuple[UnsettledMessage, pb.Record]


class Window:
    """The messages that one client holds, and the credit that its partitions get.

    A partition goes from `_awaiting_credit` to `_awaiting_messages` to `_ready`, and starts again once its inbox is
    empty. One that stays idle drops out of `_awaiting_messages`, and keeps its credit.
    Times are seconds of the monotonic clock.

    Invariants, until it is closed (the simulator checks them):

    - `len(unsettled) + len(_settled) <= size`.
    - The numbers in `unsettled` rise, and are at most `last_number`. `_isolated_number` is 0 or one of them.
    - A partition is in at most one of `_awaiting_credit`, `_awaiting_messages` and `_ready`. If its inbox has messages,
      it is in `_ready`.
    - `_gather_timer` is set exactly while `_settled` is not empty.

    Args:
        wake: called when `take` is worth calling again. It must not call back.
    """

    def __init__(self, locator: QueueLocator, size: int, wake: Callable[[], None]) -> None:
        self.size = size
        """The most messages that the client may hold. After the first `add`, others may only raise it."""
        self.grown_size_max = 0
        """If not 0, the window grows up to this size while the client settles quickly, and shrinks back."""
        self._base_size = 0
        """While it is grown: the size that it had before. Otherwise 0."""
        self._wanted_size = 0
        """While it is grown: the size to take on when the gathered settlements are passed on."""
        self.partitions: list[Subscription] = []
        """A subscription for each partition, in the order in which they were added."""
        self.unsettled: OrderedDict[int, UnsettledMessage] = OrderedDict()
        """The messages that the client holds, by the number of the delivery, oldest first."""
        self.last_number = 0
        """The number of the latest delivery."""
        self.cancelled_numbers: set[int] = set()
        """The deliveries whose jobs were cancelled. Whoever tells the client empties it."""
        self.is_draining = False
        """The client gets no more messages, but may still settle those that it holds. This is final."""
        self._locator = locator
        self._wake = wake
        self._ready: OrderedDict[Subscription, float] = OrderedDict()
        """The partitions with messages in their inbox, in round-robin order, and since when."""
        self._awaiting_credit: OrderedDict[Subscription, None] = OrderedDict()
        """The partitions that wait for credit, the next one first."""
        self._awaiting_messages: OrderedDict[Subscription, float] = OrderedDict()
        """The partitions that have got credit and not yet delivered, and since when. Each counts as one message."""
        self._credits: dict[Subscription, int] = {}
        """The credit that each partition got last."""
        self._backlogged: set[Subscription] = set()
        """The partitions whose last delivery has used all their credit. While awaited, they count as that credit."""
        self._awaits_whole_turn = False
        """The client has settled in order since the last review, so it has work, and will soon free more capacity."""
        self._credits_all = False
        """Whether the next `_give_credit` serves all of `_awaiting_credit`, even if they outnumber the free capacity.

        Set when a partition is added, or turns out to be idle: then many of those that wait may be empty.
        """
        self._settled: list[tuple[UnsettledMessage, Action]] = []
        """What the client has settled, and the partitions do not know yet. It still counts toward `size`."""
        self._gather_timer: Timer | None = None
        """Passes `_settled` on to the partitions."""
        self._gather_until = 0.0
        """When `_gather_timer` is due."""
        self._isolated_number = 0
        """The number of an unsettled delivery that may have crashed earlier clients, or 0. It must run alone, so
        nothing is taken meanwhile.
        """
        self._pausing: set[Subscription] = set()
        """The partitions that have yet to commit a pause of the client. Nothing is taken meanwhile."""
        self._review_scheduled = False
        """A timer will run `_review`."""
        self._taken_at = 0.0
        """The time of the latest delivery."""

    def add(self, partition: Subscription) -> None:
        """Read one more partition. Pass its notifications to `on_change`."""
        self.partitions.append(partition)
        self._awaiting_credit[partition] = None
        self._credits_all = True
        self._wake()

    def on_change(self, partition: Subscription) -> None:
        """A partition may have delivered, heard of cancelled jobs, or committed a pause."""
        if cancelled := partition.cancelled_jobs:
            self.cancelled_numbers.update(one.number for one in self.unsettled.values() if one.delivery in cancelled)
            cancelled.clear()
            self._wake()
        if partition in self._pausing and not partition.is_returning:
            self._pausing.remove(partition)
            self._wake()
        if partition.inbox and partition not in self._ready:
            self._ready[partition] = self._locator.clock.now()
            if len(partition.inbox) >= self._credits.get(partition, 0):
                self._backlogged.add(partition)
            else:
                self._backlogged.discard(partition)
            self._awaiting_credit.pop(partition, None)
            self._awaiting_messages.pop(partition, None)
            self._review_later()
            self._wake()

    def take(self) -> Taken | None:
        """The next message, if there is one and it fits the window."""
        taken = self.take_list(count_max=1, size_bytes_max=0)
        return taken[0] if taken else None

    def take_list(self, count_max: int, size_bytes_max: int) -> list[Taken]:
        """The messages that are ready and fit the window, with an even share for each partition.

        Only a list of one message may exceed `size_bytes_max`. Partitions get new credit only in this call, so leaders
        send less to a client that reads slowly.
        """
        taken: list[Taken] = []
        sources = []
        capacity = min(self._free_capacity, count_max)
        left_bytes = size_bytes_max
        while self._ready and len(taken) < capacity and left_bytes >= 0:
            share = ceil((capacity - len(taken)) / len(self._ready))
            source, since = self._ready.popitem(last=False)
            sources.append(source)
            left_bytes = self._take_from(source, share, left_bytes, taken)
            if source.inbox:
                self._ready[source] = since
            else:
                self._awaiting_credit[source] = None
        if self._awaiting_credit and not self._ready:
            self._give_credit()
        # A partition that has just delivered loses the rest of its credit, unless `_give_credit` has given it more.
        for source in sources:
            if source not in self._awaiting_messages:
                source.want(0)
        return taken

    def _take_from(self, source: Subscription, count_max: int, left_bytes: int, taken: list[Taken]) -> int:
        """Move messages from an inbox to `taken`. Returns the bytes that are left; -1 if the list must end here."""
        inbox = source.inbox
        now = self._locator.clock.now()
        for _ in range(min(count_max, len(inbox))):
            delivery, record = inbox[0]
            left_bytes -= record.ByteSize()
            if delivery.progress is not None:
                left_bytes -= len(delivery.progress)
            # A message marked `alone` may have crashed earlier clients, so it gets a list of its own.
            if taken and (left_bytes < 0 or delivery.alone):
                return -1
            inbox.popleft()
            is_spared = self._base_size > 0 and not delivery.redelivered
            delivery.redelivered = True  # the client may have seen it
            self.last_number += 1
            self._taken_at = now
            one = UnsettledMessage(self.last_number, source, delivery, now, is_spared)
            self.unsettled[one.number] = one
            taken.append((one, record))
            if delivery.alone:
                self._isolated_number = one.number
                return -1
        return left_bytes

    @property
    def _free_capacity(self) -> int:
        """How many more messages the client may get now."""
        if self.is_draining or self._isolated_number or self._pausing:
            return 0
        return self.size - len(self.unsettled) - len(self._settled)

    def limit_isolation(self, seconds: float) -> None:
        """Deliver again once a message has run alone for this long: a client that acks in batches needs more first."""
        if self._isolated_number and self._locator.clock.now() >= self.unsettled[self._isolated_number].since + seconds:
            self._isolated_number = 0
            self._wake()

    def _give_credit(self) -> None:
        """Share the free capacity as credit among the partitions that have waited longest."""
        capacity = self._free_capacity
        if not capacity:
            return
        now = self._locator.clock.now()
        # Stop waiting for the partitions that have not delivered in time.
        while self._awaiting_messages and now >= next(iter(self._awaiting_messages.values())) + IDLE_SECONDS:
            idle, _ = self._awaiting_messages.popitem(last=False)
            self._backlogged.discard(idle)
            self._credits_all = True
        if not self._credits_all and len(self._backlogged) > 1 and self._backlogged.issuperset(self._awaiting_credit):
            self._give_turns(capacity, now)
        else:
            self._give_shares(capacity, now)
        if self._awaiting_credit:
            self._review_later()

    def _give_turns(self, capacity: int, now: float) -> None:
        capacity -= sum([self._credits[one] if one in self._backlogged else 1 for one in self._awaiting_messages])
        turn = ceil(self.size / TURNS_IN_FLIGHT)
        while self._awaiting_credit and capacity > 0:
            if capacity < turn and self._awaits_whole_turn and (self.unsettled or self._awaiting_messages):
                return
            credit = min(capacity, turn)
            self._credit_next(credit, now)
            capacity -= credit

    def _give_shares(self, capacity: int, now: float) -> None:
        count = len(self._awaiting_credit)
        if not self._credits_all:
            count = min(count, capacity - len(self._awaiting_messages))
        if count > 0:
            self._credits_all = False
            for _ in range(count):
                self._credit_next(ceil(capacity / count), now)

    def _credit_next(self, credit: int, now: float) -> None:
        partition, _ = self._awaiting_credit.popitem(last=False)
        self._credits[partition] = credit
        partition.want(credit)
        self._awaiting_messages[partition] = now

    def settle(self, number: int, action: Action) -> None:
        """Settle a delivery, unless that was done before."""
        self.settle_all([number], action)

    def settle_all(self, numbers: Iterable[int], action: Action) -> None:
        """Settle those of these deliveries that are not settled yet."""
        newest_settled = 0  # deliveries are numbered from 1
        settled_before = len(self._settled)
        for number in numbers:
            one = self.unsettled.pop(number, None)
            if one is not None:
                self._settled.append((one, action))
                newest_settled = max(newest_settled, number)
        if not newest_settled:
            return
        if self.grown_size_max or self._base_size:
            first, _ = self._settled[settled_before]
            self._plan_size(len(self._settled) - settled_before, self._locator.clock.now() - first.since)
        is_in_order = newest_settled < next(iter(self.unsettled), inf)
        self._awaits_whole_turn = is_in_order
        ends_isolation = self._isolated_number and self._isolated_number not in self.unsettled
        if ends_isolation:
            self._isolated_number = 0
        if ends_isolation or len(self._settled) >= len(self.unsettled):
            self._pass_on()
            return
        seconds = GATHER_SECONDS if is_in_order else OVERTAKEN_SECONDS
        until = self._locator.clock.now() + seconds
        if self._gather_timer is None or until < self._gather_until:
            if self._gather_timer is not None:
                self._gather_timer.cancel()
            self._gather_timer = self._locator.later(seconds, self._pass_on)
            self._gather_until = until

    def postpone(self, number: int, postponement: pb.Settlement) -> None:
        """Release a delivery with a delay, unless it is settled. A pause goes to its partition at once."""
        if (one := self.unsettled.get(number)) is None:
            return
        one.delivery.postponement = postponement
        self.settle(number, pb.Settlement.POSTPONE)
        if postponement.pause and not one.source.ended:
            self._pausing.add(one.source)
            self._pass_on()

    def _plan_size(self, count: int, seconds: float) -> None:
        """The client has settled so many messages at once, this long after it got the first."""
        base_size = self._base_size or self.size
        paced = int(count * GROWN_SECONDS / max(seconds, 1e-6))
        self._wanted_size = max(base_size, min(paced, GROWTH_MAX * max(count, base_size), self.grown_size_max))
        if self._wanted_size > base_size:
            self._base_size = base_size

    def _pass_on(self) -> None:
        """Send the gathered settlements to their partitions, which frees capacity in the window."""
        if self._gather_timer is not None:
            self._gather_timer.cancel()
        self._gather_timer = None
        settled, self._settled = self._settled, []
        if self._base_size:
            self.size = max(self._wanted_size, len(self.unsettled))
            if self.size == self._base_size:
                self._base_size = 0
        for one, action in settled:
            one.source.settle(one.delivery, action)
        self._wake()

    def _review_later(self) -> None:
        if not self._review_scheduled:
            self._review_scheduled = True
            self._locator.later(IDLE_SECONDS, self._review)

    def _review(self) -> None:
        """If the client is full or takes nothing, return to the queue what has waited for HOLD_SECONDS."""
        self._review_scheduled = False
        self._awaits_whole_turn = False
        now = self._locator.clock.now()
        if len(self.unsettled) >= self.size or now >= self._taken_at + HOLD_SECONDS:
            for partition in [one for one, since in self._ready.items() if now >= since + HOLD_SECONDS]:
                del self._ready[partition]
                partition.want(0)
                partition.give_back()
                self._awaiting_credit[partition] = None
        if self._awaiting_credit:
            self._wake()
        if self._ready:
            self._review_later()

    def drain(self) -> None:
        """Give the client nothing more, and return what waits for it. What is still on its way follows in `_review`."""
        self.is_draining = True
        self._ready.clear()
        for partition in self.partitions:
            partition.want(0)
            partition.give_back()

    def describe_jobs(self) -> Iterator[ap.Job]:
        """The messages that the client holds, for operators, oldest first."""
        for one in self.unsettled.values():
            job = ap.Job(partition=one.source.partition, offset=one.delivery.offset, attempt=one.delivery.attempt)
            job.held_seconds = self._locator.clock.now() - one.since
            yield job

    @property
    def is_busy(self) -> bool:
        """Whether the client holds a message, or a settlement is not committed yet."""
        return bool(self.unsettled) or any(one.is_settling for one in self.partitions)

    def close(self, *, crashed: bool) -> None:
        """Return all messages to the queue. If the client has `crashed`, those that it held lose an attempt,
        unless they are spared.

        Each subscription ends once its settlements are committed.
        """
        for one in self.unsettled.values():
            one.delivery.abandoned = True
        self.settle_all([number for number, one in self.unsettled.items() if one.is_spared], pb.Settlement.RELEASE)
        self.settle_all(list(self.unsettled), pb.Settlement.NACK if crashed else pb.Settlement.RELEASE)
        self._ready.clear()
        self._awaiting_credit.clear()
        for partition in self.partitions:
            partition.crashed = crashed
            partition.cancel()
