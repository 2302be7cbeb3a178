"""Computes a failover's stalls, losses and duplicates from the times and offsets of acknowledgements. No IO."""

from bisect import bisect
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import override

from quorumlog.cli.bench.measure import milliseconds


@dataclass(frozen=True, slots=True)
class Ack:
    """One record's offset, and when it was sent and acknowledged, in monotonic seconds."""

    sent_at: float
    acked_at: float
    offset: int


@dataclass(frozen=True, slots=True)
class Failovers:
    """The results of all failovers. `stalls` are seconds; a record is lost if it was acknowledged and is not at its
    offset, and duplicated if it is there twice.
    """

    stalls: Sequence[float]
    seconds: float
    acknowledged: int
    lost: int
    duplicated: int
    settings: Mapping[str, object]

    def as_json(self) -> dict[str, object]:
        """Return the result as JSON with stable keys."""
        return {"workload": "failover", "kills": len(self.stalls), **_spread("stall", self.stalls), **self._outcome()}

    def _outcome(self) -> dict[str, object]:
        return {
            "acknowledged": self.acknowledged,
            "lost": self.lost,
            "duplicated": self.duplicated,
            "seconds": round(self.seconds, 3),
            "settings": dict(self.settings),
        }


@dataclass(frozen=True, slots=True)
class Restarts(Failovers):
    """The results of planned restarts. `read_stalls` are seconds when a consumer got nothing from a partition."""

    read_stalls: Sequence[float]

    @override
    def as_json(self) -> dict[str, object]:
        """Return the result as JSON with stable keys."""
        stalls = _spread("stall", self.stalls) | _spread("read_stall", self.read_stalls)
        return {"workload": "restart", "restarts": len(self.stalls), **stalls, **self._outcome()}


def _spread(name: str, seconds: Iterable[float]) -> dict[str, float | None]:
    ordered = sorted(seconds)
    shares = {"p50": 0.5, "p99": 0.99, "max": 1.0}
    return {f"{name}_{which}_ms": milliseconds(ordered, share) for which, share in shares.items()}


def longest_gaps(series: Iterable[Sequence[float]], beginnings: Sequence[float]) -> list[float]:
    """Return, for the time from each beginning to the next, the longest gap in any series that has ended in it. All are
    seconds, in ascending order."""
    longest = [0.0] * len(beginnings)
    for moments in series:
        for earlier, later in pairwise(moments):
            if begun := bisect(beginnings, later):
                longest[begun - 1] = max(longest[begun - 1], later - earlier)
    return longest


def stall(acks: Sequence[Ack]) -> float:
    """Return the longest time in seconds without an acknowledgement.

    Args:
        acks: in their order, from the last one before a fault to the first one of a record sent after it. Records in
            flight at the fault may still have been acknowledged by the old leader, so the first gap need not be the
            stall.
    """
    return max(later.acked_at - earlier.acked_at for earlier, later in pairwise(acks))


def compare(acks: Sequence[Ack], log: Mapping[int, int]) -> tuple[int, int]:
    """Return how many records are lost and how many duplicated.

    Args:
        acks: of record 0, 1, 2, ...
        log: offset -> number of the record at that offset.
    """
    lost = sum(log.get(ack.offset) != number for number, ack in enumerate(acks))
    return lost, sum(times > 1 for times in Counter(log.values()).values())
