"""How many seconds the connected subscribers of a hub are behind the log."""

from __future__ import annotations

from bisect import bisect_right
from heapq import nlargest
from typing import Final, NamedTuple, Protocol

SAMPLE_SECONDS: Final = 2.0
SAMPLES_MAX: Final = 1024
"""Beyond this, every second one of the older half is dropped, so long lags are known less exactly."""
SLOWEST_MAX: Final = 5


class WatchedSubscriber(Protocol):
    """A subscriber."""

    key: bytes
    """Its session's key."""

    @property
    def next_offset(self) -> int: ...


class Lag(NamedTuple):
    """How far one subscriber is behind."""

    key: bytes
    """The session's key."""
    seconds: float
    """How long its oldest unsent message has waited, but at most since it connected."""
    records: int
    """How much of the log it has yet to pass. Not all of that is for it."""


class LagWatch:
    """Notes when the hub has reached which offset. Times are seconds of the monotonic clock."""

    def __init__(self) -> None:
        self.readers: dict[WatchedSubscriber, float] = {}
        """When each has connected."""
        self.slowest: list[Lag] = []
        """As of the last sample, the slowest first."""
        self._positions: list[int] = []
        """The hub's position at some samples, strictly ascending."""
        self._times: list[float] = []
        """When each of those was first seen."""
        self._sample_at = 0.0

    def tick(self, now: float, position: int) -> None:
        if now < self._sample_at:
            return
        self._sample_at = now + SAMPLE_SECONDS
        if not self._positions or position > self._positions[-1]:
            self._positions.append(position)
            self._times.append(now)
        if len(self._positions) > SAMPLES_MAX:
            del self._positions[1 : SAMPLES_MAX // 2 : 2], self._times[1 : SAMPLES_MAX // 2 : 2]
        lags = []
        for reader, connected_at in self.readers.items():
            offset = reader.next_offset
            if offset < position:
                passed_at = self._times[bisect_right(self._positions, offset)]
                lags.append(Lag(reader.key, now - max(passed_at, connected_at), position - offset))
        self.slowest = nlargest(SLOWEST_MAX, lags, key=lambda lag: lag.seconds)
