"""Reads all partitions of a queue for one client, who may hold only so many unsettled messages.

Nobody knows which partition will have the next message, so an idle one keeps its credit even while the window is full.
What then arrives goes back to the queue after HOLD_SECONDS. A partition that has delivered lines up for new credit,
so that the one with the nearest leader does not always win.

A request to a leader costs far more than a message, so settlements are gathered, and free their room together.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from quorumlog.node.broker.consuming.locator import QueueLocator
from quorumlog.node.broker.consuming.subscription import Action, Delivery, Subscription
from quorumlog.node.timers import Timer
from quorumlog.proto import client_pb2 as pb

HOLD_SECONDS: Final = 0.2
"""How long a message may wait for a busy client."""
TURN_SECONDS: Final = 0.1
"""A partition that delivers nothing for this long after its turn has come no longer holds up the line."""
GATHER_SECONDS: Final = 0.1
"""The longest wait of a settlement for others. It waits only while the client has more messages than it has settled."""
OVERTAKEN_SECONDS: Final = 0.005
"""The same, once a settlement overtakes an older message. That client runs several handlers, and one is idle now."""


@dataclass(slots=True)
class Unsettled:
    """A message that the client has."""

    source: Subscription
    delivery: Delivery
    since: float


class Window:
    """`wake` is called when `take` is worth calling again. It must not call back."""

    def __init__(self, locator: QueueLocator, size: int, wake: Callable[[], None]) -> None:
        self.size = size
        self.partitions: list[Subscription] = []
        self.unsettled: OrderedDict[int, Unsettled] = OrderedDict()
        """By the number of the delivery, oldest first."""
        self.taken = 0
        """The number of the latest delivery."""
        self._locator = locator
        self._wake = wake
        self._ready: OrderedDict[Subscription, float] = OrderedDict()
        """The partitions with messages in their inbox, in round-robin order, and since when."""
        self._line: OrderedDict[Subscription, None] = OrderedDict()
        self._turns: OrderedDict[Subscription, float] = OrderedDict()
        """Those that have left the line and not yet delivered, and since when. Each counts as one message."""
        self._settled: list[tuple[Unsettled, Action]] = []
        """What the client has settled, and the partitions do not know yet."""
        self._gathering: Timer | None = None
        self._gather_until = 0.0
        self._skips_line = False
        self._watching = False
        self._taken_at = 0.0

    def add(self, partition: Subscription) -> None:
        """Read one more partition. Pass its notifications to `on_change`."""
        self.partitions.append(partition)
        self._line[partition], self._skips_line = None, True
        self._wake()

    def on_change(self, partition: Subscription) -> None:
        """A partition may have delivered."""
        if partition.inbox and partition not in self._ready:
            self._ready[partition] = self._locator.clock.now()
            self._line.pop(partition, None)
            self._turns.pop(partition, None)
            self._watch()
            self._wake()

    def take(self) -> tuple[Unsettled, pb.Record] | None:
        """The next message, if there is one and room for it. Only this asks for more, so a slow reader gets less."""
        taken = None
        source = None
        while self._ready and taken is None and self._room:
            source, since = self._ready.popitem(last=False)
            if source.inbox:
                delivery, record = source.inbox.popleft()
                delivery.redelivered = True  # the client may have seen it
                self.taken, self._taken_at = self.taken + 1, self._locator.clock.now()
                self.unsettled[self.taken] = Unsettled(source, delivery, self._taken_at)
                taken = self.unsettled[self.taken], record
            if source.inbox:
                self._ready[source] = since
            else:
                self._line[source] = None
        if self._line and not self._ready:
            self._ask()
        if source is not None and source not in self._turns:
            source.want(0)
        return taken

    @property
    def _room(self) -> int:
        return self.size - len(self.unsettled) - len(self._settled)

    def _ask(self) -> None:
        if not (room := self._room):
            return
        now = self._locator.clock.now()
        while self._turns and now >= next(iter(self._turns.values())) + TURN_SECONDS:
            self._turns.popitem(last=False)
            self._skips_line = True  # it is empty, and so may be many in the line
        count = len(self._line) if self._skips_line else min(len(self._line), room - len(self._turns))
        if count > 0:
            self._skips_line = False
            for _ in range(count):
                partition, _ = self._line.popitem(last=False)
                partition.want(-(-room // count))
                self._turns[partition] = now
        if self._line:
            self._watch()

    def settle(self, number: int, action: Action) -> None:
        """Settle a delivery, unless that was done before."""
        if (one := self.unsettled.pop(number, None)) is None:
            return
        self._settled.append((one, action))
        if len(self._settled) >= len(self.unsettled):
            self._pass_on()
            return
        seconds = GATHER_SECONDS if number < next(iter(self.unsettled)) else OVERTAKEN_SECONDS
        until = self._locator.clock.now() + seconds
        if self._gathering is None or until < self._gather_until:
            if self._gathering is not None:
                self._gathering.cancel()
            self._gathering = self._locator.later(seconds, self._pass_on)
            self._gather_until = until

    def _pass_on(self) -> None:
        if self._gathering is not None:
            self._gathering.cancel()
        settled, self._settled, self._gathering = self._settled, [], None
        for one, action in settled:
            one.source.settle(one.delivery, action)
        self._wake()

    def _watch(self) -> None:
        if not self._watching:
            self._watching = True
            self._locator.later(TURN_SECONDS, self._review)

    def _review(self) -> None:
        self._watching, now = False, self._locator.clock.now()
        if len(self.unsettled) >= self.size or now >= self._taken_at + HOLD_SECONDS:
            for partition in [one for one, since in self._ready.items() if now >= since + HOLD_SECONDS]:
                del self._ready[partition]
                partition.want(0)
                partition.give_back()
                self._line[partition] = None
        if self._line:
            self._wake()
        if self._ready:
            self._watch()

    def close(self, *, crashed: bool) -> None:
        """Return all messages; after a crash, those that the client had lose an attempt. Each subscription ends once
        its settlements are committed.
        """
        for number, one in list(self.unsettled.items()):
            one.delivery.abandoned = True
            self.settle(number, pb.Settlement.NACK if crashed else pb.Settlement.RELEASE)
        self._ready.clear()
        self._line.clear()
        for partition in self.partitions:
            partition.crashed = crashed
            partition.cancel()
