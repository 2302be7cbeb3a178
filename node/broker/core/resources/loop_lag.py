"""Measures event-loop lag, which rises when a node is overloaded, short of CPU or swapping.

Such a node is heard often enough to count as alive, and all that it says is late. So others lead in its place where
they are quicker (`LeaderBalancer`), and timeouts grow, for it may be needed in a majority (`Ticker`).
"""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import cycle
from typing import Final

from quorumlog.node.clock import Clock
from quorumlog.node.timers import Timers

PROBE_SECONDS: Final = tuple(0.1 + 0.013 * step for step in range(16))
"""Between two probes, in turn. A container's quota is renewed every 0.1 s: ticks keep step with that, and would be on
time on a node that stands still for most of it."""

PROBES: Final = 32

LAGGING_MS: Final = 50
"""Nodes that take in all they can, three of them on two cores, come to about 10 and now and then to 30."""

LAG_RATIO_MIN: Final = 4


def lags_behind(lag_ms: int, other_lag_ms: int) -> bool:
    """Whether a node is so much slower than another that this one should lead. Where all are busy, none is."""
    return lag_ms > max(LAGGING_MS, LAG_RATIO_MIN * other_lag_ms)


class LoopLag:
    """Sets timers, and sees how late they ring."""

    def __init__(self, clock: Clock, timers: Timers) -> None:
        self._clock = clock
        self._timers = timers
        self._pauses = cycle(PROBE_SECONDS)
        self._late_ms = deque([0] * PROBES, maxlen=PROBES)
        self.ms = 0
        """What a quarter of the last probes have reached: a few pauses, however long, are no lag. Peers are told."""

    def start(self) -> None:
        """Set the next probe, which sets the one after it."""
        due = self._clock.now() + next(self._pauses)
        self._timers.at(due, partial(self._on_probe, due))

    def _on_probe(self, due: float) -> None:
        self._late_ms.append(int(1000 * (self._clock.now() - due)))
        self.ms = sorted(self._late_ms)[-PROBES // 4]
        self.start()
