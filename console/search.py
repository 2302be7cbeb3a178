"""Selects records from ranges of offsets, within fixed bounds. No IO."""

import bisect
import heapq
import math
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, override

from quorumlog.core.filters import Filter, parts_of
from quorumlog.records import Record

RECORDS_MAX: Final = 100_000
BYTES_MAX: Final = 32 << 20
SECONDS_MAX: Final = 5.0
FIRST_WINDOW: Final = 10
WINDOW_GROWTH: Final = 4


def size_of(record: Record) -> int:
    """Return the bytes in its key, value and headers."""
    return sum(map(len, parts_of(record)))


class Search:
    """Keeps the first `limit` matches between `starts` and `ends`, which are by partition.

    The caller reads the `pending` partitions from their `positions`, and again after each `next_round`.
    With `times_ms`, a record with another timestamp is no match.
    """

    def __init__(
        self,
        starts: Mapping[int, int],
        ends: Mapping[int, int],
        wanted: Filter,
        limit: int,
        times_ms: range | None = None,
    ) -> None:
        self.ends = dict(ends)
        self._times_ms = times_ms
        self._wanted = wanted
        self._limit = limit
        self.positions = dict(starts)
        self.pending = {partition for partition, start in starts.items() if start < ends[partition]}
        # One more than a page, which tells where the next page back begins.
        self._matches = {partition: deque[Record](maxlen=limit + 1) for partition in sorted(self.pending)}
        self._earliest: list[float] = []
        """The times of the best matches so far."""
        self.scanned = 0
        self._scanned_bytes = 0
        self.unread = sum(ends[partition] - starts[partition] for partition in self.pending)
        """Offsets that were not looked at."""

    @property
    def exhausted(self) -> bool:
        """Whether a bound is reached."""
        return self.scanned >= RECORDS_MAX or self._scanned_bytes >= BYTES_MAX

    def add(self, records: Sequence[Record]) -> None:
        """Take the next records of one partition."""
        for record in records:
            partition = record.partition
            if partition not in self.pending or self.exhausted:
                return
            self.advance(partition, record.offset + 1)
            if record.offset < self.ends[partition]:
                self.scanned += 1
                self._scanned_bytes += size_of(record)
                self._take(record)

    def _is_match(self, record: Record) -> bool:
        is_in_period = self._times_ms is None or round(record.timestamp * 1000) in self._times_ms
        return is_in_period and self._wanted.matches(record)

    def _take(self, record: Record) -> None:
        if self._is_match(record):
            self._matches[record.partition].append(record)
            bisect.insort(self._earliest, record.timestamp)
            del self._earliest[self._limit :]
        too_late = len(self._earliest) == self._limit and record.timestamp >= self._earliest[-1]
        if too_late or len(self._matches[record.partition]) == self._limit:
            self.pending.discard(record.partition)

    def advance(self, partition: int, offset: int) -> None:
        """Note that there are no further records below `offset`."""
        if partition in self.pending and offset > self.positions[partition]:
            offset = min(offset, self.ends[partition])
            self.unread -= offset - self.positions[partition]
            self.positions[partition] = offset
            if offset == self.ends[partition]:
                self.pending.discard(partition)

    def next_round(self) -> None:
        """Nothing is pending: choose what else to read."""

    def result(self, bytes_max: int) -> tuple[list[Record], dict[int, int]]:
        """Return the matches, merged by time with each partition in order, and the offsets at which to continue."""
        merged = heapq.merge(*self._matches.values(), key=_time)
        records = self._page(merged, bytes_max)
        cursor = dict(self.positions)
        for record in merged:
            cursor[record.partition] = min(cursor[record.partition], record.offset)
        return records, cursor

    def _page(self, merged: Iterator[Record], bytes_max: int) -> list[Record]:
        records: list[Record] = []
        while len(records) < self._limit and bytes_max > 0 and (record := next(merged, None)) is not None:
            records.append(record)
            bytes_max -= size_of(record)
        return records


class NewestSearch(Search):
    """Keeps the last matches. Logs are read forwards, so it steps back from their ends in growing windows.

    No window spans one of `local_starts`, so that the records in the cluster never wait for an archive.
    """

    def __init__(
        self,
        starts: Mapping[int, int],
        ends: Mapping[int, int],
        wanted: Filter,
        limit: int,
        times_ms: range | None = None,
        window: int = FIRST_WINDOW,
        local_starts: Mapping[int, int] | None = None,
    ) -> None:
        super().__init__(starts, ends, wanted, limit, times_ms)
        self._starts = starts
        self._local_starts = local_starts or {}
        self._window_starts = dict(ends)
        self._cursor = {partition: max(start, ends[partition]) for partition, start in starts.items()}
        self._found: dict[int, list[Record]] = {partition: [] for partition in self._matches}
        self._oldest = dict.fromkeys(self._matches, math.inf)
        self._window = window
        self.next_round()

    @override
    def _take(self, record: Record) -> None:
        self._oldest[record.partition] = min(self._oldest[record.partition], record.timestamp)
        if self._is_match(record):
            self._matches[record.partition].append(record)

    @override
    def next_round(self) -> None:
        """Step back in the partitions that may still have a newer match than those found."""
        best, _ = self.result(BYTES_MAX)
        cutoff = min(map(_time, best)) if len(best) == self._limit else -math.inf
        for partition, oldest in self._oldest.items():
            start = self._starts[partition]
            end = self._window_starts[partition]
            if start < end and oldest > cutoff:
                self.pending.add(partition)
                self.ends[partition] = end
                if start < (local_start := self._local_starts.get(partition, start)) < end:
                    start = local_start
                self._window_starts[partition] = max(start, end - self._window)
                self.positions[partition] = self._window_starts[partition]
        self._window *= WINDOW_GROWTH

    @override
    def result(self, bytes_max: int) -> tuple[list[Record], dict[int, int]]:
        """Return the matches, newest first, and the offsets at which later records will be."""
        for partition, window in self._matches.items():
            self._found[partition] += reversed(window)
            window.clear()
        return self._page(heapq.merge(*self._found.values(), key=_time, reverse=True), bytes_max), self._cursor

    def older(self, returned: Sequence[Record]) -> dict[int, int]:
        """Return the `ends` of the next page back; empty if there is none. An unfinished window is read again."""
        shown = Counter(record.partition for record in returned)
        ends = self._window_starts | {partition: self.ends[partition] for partition in self.pending}
        for partition, found in self._found.items():
            if len(found) > shown[partition]:
                ends[partition] = max(ends[partition], found[shown[partition]].offset + 1)
        return {partition: end for partition, end in ends.items() if end > self._starts[partition]}


def _time(record: Record) -> float:
    return record.timestamp
