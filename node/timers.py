"""Deadlines under whatever clock drives the node: a heap that the server's loop or a simulator asks for the next
one.
"""

import heapq
import math
from collections.abc import Callable
from typing import Final

from quorumlog.node.containment import Containment, Owner

CANCELLED_SHARE_MAX: Final = 0.5
"""Cancelled timers are removed once they exceed this share of the heap."""

CANCELLED_MIN: Final = 1024
"""Fewer cancelled timers are not worth rebuilding the heap."""


class Timer:
    """One deadline. `cancel` may be called at any time, any number of times."""

    __slots__ = ("_timers", "action", "due", "owner")

    def __init__(self, timers: Timers, due: float, action: Callable[[], None], owner: Owner | None) -> None:
        self._timers = timers
        self.owner = owner
        self.due = due
        self.action: Callable[[], None] | None = action

    def cancel(self) -> None:
        """Make sure the action does not run (again), and let go of it and its owner."""
        if self.action is not None:
            self.action = None
            self.owner = None
            self._timers._on_cancelled()


class Timers:
    """A set of deadlines, in seconds of the node's clock. Equal deadlines run in the order they were set.

    A cancelled deadline costs memory for a while only: most of a node's deadlines are cancelled, and far away.
    """

    def __init__(self) -> None:
        self.containment = Containment()
        self._heap: list[tuple[float, int, Timer]] = []
        self._count = 0
        self._cancelled = 0
        """An upper bound of the cancelled timers in the heap: some may have been popped already."""

    def __len__(self) -> int:
        return len(self._heap)

    def _on_cancelled(self) -> None:
        self._cancelled += 1
        if self._cancelled >= CANCELLED_MIN and self._cancelled > CANCELLED_SHARE_MAX * len(self._heap):
            self._heap = [row for row in self._heap if row[2].action is not None]
            heapq.heapify(self._heap)
            self._cancelled = 0

    def at(self, due: float, action: Callable[[], None], owner: Owner | None = None) -> Timer:
        """Run `action` when `run` is called with `now >= due`. By default it has the current owner."""
        assert not math.isnan(due), "a deadline that is no number"
        timer = Timer(self, due, action, owner or self.containment.current)
        self._count += 1
        heapq.heappush(self._heap, (due, self._count, timer))
        return timer

    def next_due(self) -> float | None:
        """The earliest deadline, None when there is none."""
        while self._heap and self._heap[0][2].action is None:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def run(self, now: float) -> int:
        """Run what is due; deadlines set meanwhile wait for the next call. Returns how many ran."""
        if not self._heap or self._heap[0][0] > now:
            return 0
        due: list[Timer] = []
        while self._heap and self._heap[0][0] <= now:
            due.append(heapq.heappop(self._heap)[2])
        count = 0
        for timer in due:
            action, timer.action = timer.action, None
            if action is not None:
                count += 1
                if timer.owner is None:
                    action()
                else:
                    self.containment.run(timer.owner, action)
        return count
