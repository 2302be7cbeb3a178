"""How many messages of a fair queue a consumer gets, if it has set no prefetch limit or a high one.

What waits in a client cannot be overtaken by another key's message. AMQP does not say what a client has begun, so that
is inferred: it has reached every message up to the newest that it has settled. Only those *ahead* of that are limited,
so a client may keep any number of long jobs running.

A client that settles nothing is either busy, or waits for more before it acks. Those look the same. So it gets more,
slowly at first, which costs a busy one little and lets the other finish. That ends at the limit that it has set, or
else at MODEST_PREFETCH_MAX: a client with slow jobs must not end up with the whole backlog.
"""

from collections import deque
from collections.abc import Iterable
from math import ceil
from typing import Final

MODEST_PREFETCH_MAX: Final = 100
"""A consumer that asks for at most this many messages gets what it asks for."""
AHEAD_MIN: Final = 8
RESERVE_SECONDS: Final = 0.05
"""A client gets this much work in advance, because a round trip would cost more than a quick job."""
STEP_SECONDS: Final = 0.5
"""How often a client that settles nothing gets more."""
STALLED_STEPS: Final = 20
"""A client that has settled nothing for so many steps may be waiting for more than it can get."""
IDLE_SECONDS: Final = 1.0
"""After this long without a message, a client's earlier speed no longer counts: the next jobs may be slow."""
GAP_WEIGHT: Final = 1 / 8
"""The weight of the latest gap between two settlements in their mean."""


def is_modest(*prefetch_limits: int) -> bool:
    """Whether one of these limits, of which 0 means none, is low enough for a fair queue."""
    return any(0 < limit <= MODEST_PREFETCH_MAX for limit in prefetch_limits)


class FairPrefetch:
    """The limit of one consumer. Times are seconds of the monotonic clock.

    Args:
        held_tags: the delivery tags that it holds already, in rising order, if its queue has just become fair.
    """

    def __init__(self, held_tags: Iterable[int], now: float) -> None:
        self._ahead = deque(held_tags)
        """The tags of the deliveries after the newest settled one, in rising order."""
        self._ahead_max = max(AHEAD_MIN, len(self._ahead))
        self._last_earlier_tag = self._ahead[-1] if self._ahead else 0
        """Deliveries up to this one had no limit, so how long they were held says nothing about a job's time."""
        self._shortest_hold: float | None = None
        """The shortest time from a delivery to its settlement, which is about that of a job that did not wait."""
        self._settled_times: deque[float] = deque()
        """The settlements within the shortest hold and RESERVE_SECONDS. So many jobs run at once, or are in reserve."""
        self._mean_gap: float | None = None
        """The usual time between two settlements. A silence of twice that is no sign that the client waits."""
        self._silent_since = now
        """The latest settlement, or the end of an idle time."""
        self._step_count = 0
        """How many steps have found it silent since the latest settlement."""

    @property
    def room(self) -> int:
        """How many more messages it may get now."""
        return max(0, self._ahead_max - len(self._ahead))

    @property
    def is_stalled(self) -> bool:
        """Whether it has long been without room, and has settled nothing."""
        return self._step_count >= STALLED_STEPS

    def forget_speed_if_idle(self, now: float) -> None:
        """Call it before deliveries."""
        if not self._ahead and now > self._silent_since + IDLE_SECONDS:
            self._ahead_max = AHEAD_MIN
            self._settled_times.clear()
            self._silent_since = now

    def on_delivered(self, tag: int) -> None:
        """Count a delivery."""
        self._ahead.append(tag)

    def on_settled(self, tag: int, delivered_at: float, now: float) -> None:
        """Learn from an ack, nack or reject."""
        while self._ahead and self._ahead[0] <= tag:
            self._ahead.popleft()
        hold = now - delivered_at
        if tag > self._last_earlier_tag and (self._shortest_hold is None or hold < self._shortest_hold):
            self._shortest_hold = hold
        self._settled_times.append(now)
        while self._settled_times[0] < now - (self._shortest_hold or 0) - RESERVE_SECONDS:
            self._settled_times.popleft()
        self._ahead_max = AHEAD_MIN + len(self._settled_times)
        gap = now - self._silent_since
        self._mean_gap = gap if self._mean_gap is None else self._mean_gap + GAP_WEIGHT * (gap - self._mean_gap)
        self._silent_since = now
        self._step_count = 0

    def step(self, now: float, own_limit: int) -> None:
        """Raise the limit if the client may be waiting for more. Call it every STEP_SECONDS while there is no room.

        `own_limit` is the prefetch limit that the client has set, or 0.
        """
        if not self.room and now >= self._silent_since + STEP_SECONDS + 2 * (self._mean_gap or 0):
            self._step_count += 1
            raised = min(self._ahead_max + ceil(self._step_count**2 / 4), max(own_limit, MODEST_PREFETCH_MAX))
            self._ahead_max = max(self._ahead_max, raised)
