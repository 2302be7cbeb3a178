"""Where in the log the messages are that a session, or all sessions with one filter, are owed."""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Final

from quorumlog.proto import mqtt_pb2 as mq

RANGES_MAX: Final = 4096
"""The most ranges of one backlog. Beyond that, the closest are joined, and a reader also scans what lies between."""
OFFSETS_MAX: Final = 1000
"""Below the feature level MQTT_FLEETS: the most offsets of one backlog. Beyond that, all become one range."""


class OffsetRanges:
    """A set of offsets. Unlike `RangeSet` it is packed, because a node holds up to a million ranges.

    Invariant: `starts[i] < ends[i] <= starts[i + 1]`. A range ends before its `ends[i]`.
    """

    __slots__ = ("ends", "starts")

    def __init__(self, starts: Iterable[int] = (), ends: Iterable[int] = ()) -> None:
        self.starts = array("q", starts)
        self.ends = array("q", ends)

    @classmethod
    def of_single(cls, offsets: Sequence[int]) -> OffsetRanges:
        """One range for each of the ascending offsets."""
        return cls(offsets, [one + 1 for one in offsets])

    def __len__(self) -> int:
        """The number of ranges."""
        return len(self.starts)

    def append(self, start: int, end: int) -> None:
        """Add a range that starts no earlier than the last one."""
        if self.ends and start <= self.ends[-1]:
            self.ends[-1] = max(self.ends[-1], end)
        else:
            self.starts.append(start)
            self.ends.append(end)

    def update(self, other: OffsetRanges) -> None:
        """Add all of `other`, which may overlap."""
        if not other:
            return
        place = bisect_right(self.ends, other.starts[0])
        if place == len(self):
            self.append(other.starts[0], other.ends[0])
            self.starts.extend(other.starts[1:])
            self.ends.extend(other.ends[1:])
            return
        mixed = sorted(zip(self.starts[place:] + other.starts, self.ends[place:] + other.ends, strict=True))
        del self.starts[place:], self.ends[place:]
        for start, end in mixed:
            self.append(start, end)

    def tail(self, offset: int) -> OffsetRanges:
        """A copy without the offsets below `offset`."""
        place = bisect_right(self.ends, offset)
        tail = OffsetRanges(self.starts[place:], self.ends[place:])
        if tail:
            tail.starts[0] = max(tail.starts[0], offset)
        return tail

    def drop_below(self, offset: int) -> None:
        place = bisect_right(self.ends, offset)
        del self.starts[:place], self.ends[:place]
        if self.starts:
            self.starts[0] = max(self.starts[0], offset)

    def coarsen(self, count_max: int, log_start: int) -> None:
        """If it has over `count_max` ranges, close gaps until a quarter of that is free. No offset is ever lost.

        The gaps below `log_start` go first, and then the smallest. The newest ranges stay exact, because most
        devices are away only briefly.
        """
        if len(self) <= count_max:
            return
        surplus = len(self) - count_max * 3 // 4
        older = range(1, len(self) - count_max // 4)
        gaps = [0 if self.starts[at] < log_start else self.starts[at] - self.ends[at - 1] for at in older]
        joined = set(sorted(older, key=lambda at: gaps[at - 1])[:surplus])
        self.starts = array("q", [start for at, start in enumerate(self.starts) if at not in joined])
        self.ends = array("q", [end for at, end in enumerate(self.ends) if at + 1 not in joined])

    def range_from(self, offset: int) -> range | None:
        """What is left, from `offset` on, of the first range that ends after it."""
        place = bisect_right(self.ends, offset)
        return range(max(offset, self.starts[place]), self.ends[place]) if place < len(self) else None

    def count(self, start: int, end: int) -> int:
        """How many of its offsets are from `start` to below `end`."""
        first = bisect_right(self.ends, start)
        stop = bisect_left(self.starts, end)
        if first >= stop or start >= end:
            return 0
        outside = max(0, start - self.starts[first]) + max(0, self.ends[stop - 1] - end)
        return sum(self.ends[first:stop]) - sum(self.starts[first:stop]) - outside

    def as_offsets(self, key: bytes) -> mq.Matches:
        """In the form for feature levels below MQTT_FLEETS. It must not be empty."""
        if self.count(0, self.ends[-1]) > OFFSETS_MAX:
            return mq.Matches(key=key, offsets=(self.starts[0], self.ends[-1] - 1), dense=True)
        ranges = map(range, self.starts, self.ends)
        return mq.Matches(key=key, offsets=[offset for one in ranges for offset in one])

    def as_ranges(self, key: bytes) -> mq.Matches:
        return mq.Matches(key=key, offsets=self.starts, ends=self.ends)


class SessionBacklog:
    """Where a session's messages are, in the part of the log that the keeper has matched: anywhere from `cursor` to
    `scan_end`, and after that only in `ranges`.

    Invariant: `ranges` has no offset below `cursor` or `scan_end`.
    """

    __slots__ = ("cursor", "has_ends", "ranges", "scan_end")

    def __init__(self, cursor: int, scan_end: int = 0, ranges: OffsetRanges | None = None) -> None:
        self.cursor = cursor
        """Nothing is owed below this offset."""
        self.scan_end = scan_end
        """Only `add_offsets` raises this offset."""
        self.ranges = ranges or OffsetRanges()
        self.has_ends = False
        """Whether `add_ranges` has added any. Until then each range is one offset, as nodes of 0.6 expect."""

    @classmethod
    def of(cls, stored: mq.Session) -> SessionBacklog:
        offsets = stored.offsets[:]
        ranges = OffsetRanges(offsets, stored.ends[:]) if stored.ends else OffsetRanges.of_single(offsets)
        backlog = cls(stored.cursor, stored.scan_end, ranges)
        backlog.has_ends = bool(stored.ends)
        return backlog

    def copy(self) -> SessionBacklog:
        backlog = SessionBacklog(self.cursor, self.scan_end, self.ranges.tail(0))
        backlog.has_ends = self.has_ends
        return backlog

    def add_offsets(self, offsets: Sequence[int], *, dense: bool) -> None:
        """Note ascending offsets, of which some may be known. If `dense`, any between them may be owed too.

        This is for feature levels below MQTT_FLEETS. It may raise the cursor, so nothing else may be owed before them.
        """
        known = self.ranges
        start = max(self.cursor, self.scan_end, known.ends[-1] if known else 0)
        new = offsets[bisect_left(offsets, start) :]
        if not new:
            return
        if self.scan_end <= self.cursor and known:
            self.cursor = known.starts[0]
        elif self.scan_end <= self.cursor:
            self.cursor = max(start, offsets[0]) if dense else new[0]
        if dense or len(known) + len(new) > OFFSETS_MAX:
            self.scan_end = new[-1] + 1
            self.ranges = OffsetRanges()
        else:
            known.starts.extend(new)
            known.ends.extend([one + 1 for one in new])

    def add_ranges(self, ranges: OffsetRanges, count_max: int, log_start: int) -> None:
        """Note more ranges, in any order of calls. See `OffsetRanges.coarsen`."""
        self.ranges.update(ranges.tail(max(self.cursor, self.scan_end)))
        self.ranges.coarsen(count_max, log_start)
        self.has_ends = bool(self.ranges)

    def advance(self, cursor: int) -> None:
        """Nothing below `cursor` is owed any more."""
        self.cursor = max(self.cursor, cursor)
        self.ranges.drop_below(cursor)

    def next_run(self, offset: int, matched: int) -> range | None:
        """The next offsets from `offset` on that may hold messages. The backlog is complete below `matched`.

        It is empty, and starts at `matched`, if there are none. None means that any record from `offset` on may match.
        """
        if not self.scan_end <= offset < matched:
            return None
        run = self.ranges.range_from(offset)
        # An unfinished checkpoint may have stored some later ranges, but not all.
        return run if run is not None and run.start < matched else range(matched, matched)

    def next_from(self, offset: int, matched: int) -> int:
        """The first place at or after `offset` that may hold a message."""
        run = self.next_run(offset, matched)
        return offset if run is None else run.start

    def count(self, start: int, end: int, matched: int) -> int:
        """The most messages that it may have from `start` to below `end`."""
        scanned = min(end, self.scan_end) - start
        unmatched = end - max(start, matched, self.scan_end)
        return max(0, scanned) + self.ranges.count(start, min(end, matched)) + max(0, unmatched)
