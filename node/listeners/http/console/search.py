"""Selects records from ranges of offsets, within fixed bounds. No IO."""

import heapq
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from quorumlog.records import Record

RECORDS_MAX: Final = 100_000
BYTES_MAX: Final = 32 << 20
SECONDS_MAX: Final = 5.0


@dataclass(frozen=True, slots=True)
class Filter:
    """All given parts must match.

    Args:
        key: the whole key.
        header: `name`, or `name=value`.
        text: part of the key, the value or a header, already case-folded.
    """

    key: bytes = b""
    header: str = ""
    text: str = ""

    def matches(self, record: Record) -> bool:
        """Whether the record is wanted."""
        if self.key and record.key != self.key:
            return False
        if self.header:
            name, equals, value = self.header.partition("=")
            if not any(one == name and (not equals or has == value.encode()) for one, has in record.headers):
                return False
        return not self.text or any(self.text in part.decode(errors="replace").casefold() for part in _parts(record))


def _parts(record: Record) -> list[bytes]:
    headers = [name.encode() + b"=" + (value or b"") for name, value in record.headers]
    return [record.value or b"", record.key or b"", *headers]


def size_of(record: Record) -> int:
    """Return the bytes in its key, value and headers."""
    return sum(map(len, _parts(record)))


class Search:
    """Keeps the first, or the `newest`, `limit` matches between `starts` and `ends`, which are by partition."""

    def __init__(
        self, starts: Mapping[int, int], ends: Mapping[int, int], wanted: Filter, limit: int, *, newest: bool
    ) -> None:
        self._ends, self._wanted, self._limit, self._newest = ends, wanted, limit, newest
        self.positions = dict(starts)
        self.pending = {partition for partition, start in starts.items() if start < ends[partition]}
        self._matches = {partition: deque[Record](maxlen=limit) for partition in sorted(self.pending)}
        self.scanned = self._scanned_bytes = 0
        if newest and self.pending:
            share = max(1, RECORDS_MAX // len(self.pending))
            depth = min(limit, max(1, share // 10)) if wanted == Filter() else share
            self.positions = {partition: max(start, ends[partition] - depth) for partition, start in starts.items()}
        self.skipped = sum(self.positions.values()) - sum(starts.values())
        """Older offsets that a search of the newest records leaves out."""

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
            if record.offset < self._ends[partition]:
                self.scanned += 1
                self._scanned_bytes += size_of(record)
                if self._wanted.matches(record):
                    self._matches[partition].append(record)
                    if not self._newest and len(self._matches[partition]) == self._limit:
                        self.pending.discard(partition)

    def advance(self, partition: int, offset: int) -> None:
        """Note that there are no further records below `offset`."""
        if partition in self.pending:
            self.positions[partition] = min(max(offset, self.positions[partition]), self._ends[partition])
            if offset >= self._ends[partition]:
                self.pending.discard(partition)

    def result(self, bytes_max: int) -> tuple[list[Record], dict[int, int]]:
        """Return the matches, merged by time with each partition in order, and the offsets at which to continue."""
        runs = [reversed(run) if self._newest else iter(run) for run in self._matches.values()]
        records: list[Record] = []
        cursor = dict(self.positions)
        for record in heapq.merge(*runs, key=lambda record: record.timestamp, reverse=self._newest):
            if len(records) < self._limit and bytes_max > 0:
                records.append(record)
                bytes_max -= size_of(record)
            elif not self._newest:
                cursor[record.partition] = min(cursor[record.partition], record.offset)
        return records, cursor
