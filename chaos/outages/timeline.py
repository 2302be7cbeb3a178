"""Virtual time: what is to happen, and what is told of it."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable
from itertools import count

from quorumlog.node.clock import ManualClock


class Timeline:
    """Everything random comes from `rng`, so that a seed can be replayed. Time begins at 0."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.clock = ManualClock()
        self.told: list[str] = []
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = count()
        self._failure: BaseException | None = None

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        """Let `action` happen in a while."""
        heapq.heappush(self._events, (self.clock.now() + seconds, next(self._numbers), action))

    def run_until(self, over: Callable[[], bool]) -> None:
        """Let things happen. Raises what `fail` is given."""
        while not over():
            when, _, action = heapq.heappop(self._events)
            self.clock.advance(max(when - self.clock.now(), 0.0))
            action()
            if self._failure is not None:
                raise self._failure

    def fail(self, error: BaseException) -> None:
        """End the run, from a place where raising would be caught by the code that is tested."""
        self._failure = self._failure or error

    def tell(self, text: str) -> None:
        """Add to the story."""
        self.told.append(f"{self.clock.now():8.3f} s  {text}")
