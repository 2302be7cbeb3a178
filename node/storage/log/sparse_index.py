"""A log's sparse index: one row of running totals (`Milestone`) about every 64 log entries or 1 MiB.

    INDEX row SPARSE at index i -> next_offset i64 | max_timestamp_ms i64 | append_time_ms i64 | size_bytes u64
                                   and from feature level 13: first_index u64 | max_timestamp_ms i64 (see `Span`)

The four totals only ever grow along the log, so a lookup is a binary search, and the same rows serve lookups by
offset, by record time, by age and by size.

The rows can be rebuilt from the log. A row that cannot be read is skipped, and searches begin at an earlier one.
"""

import struct
from collections.abc import Callable
from typing import Final, NamedTuple

from quorumlog.node.errors import StorageCorrupt
from quorumlog.node.storage.kv.interface import Family, Storage, WriteBatch
from quorumlog.node.storage.kv.keys import IndexRow, index_key, index_of_index_key
from quorumlog.node.storage.log.entry import EntryHeader

ENTRIES_PER_ROW: Final = 64
BYTES_PER_ROW: Final = 1 << 20

TIME_MIN: Final = -(1 << 63)
"""Earlier than any time: the initial value of a running maximum."""

_ROW: Final = struct.Struct(">qqqQ")
_SPAN: Final = struct.Struct(">Qq")
_ROW_SIZES: Final = {_ROW.size, _ROW.size + _SPAN.size}


class Milestone(NamedTuple):
    """Running totals over all log entries before `next_index`, compacted ones included."""

    next_index: int
    next_offset: int
    max_timestamp_ms: int
    """Largest record timestamp, TIME_MIN without records."""
    append_time_ms: int
    """Largest append time, TIME_MIN without entries."""
    size_bytes: int
    """Sum of the stored entries' sizes."""

    def after(self, header: EntryHeader, max_timestamp_ms: int, size_bytes: int) -> Milestone:
        """The totals after adding the log entry at `next_index`."""
        # This runs once per log entry, so it bypasses the NamedTuple's slower Python constructor.
        index, _, timestamp_ms, append_time_ms, total_bytes = self
        fields = (
            index + 1,
            header.base_offset + header.count,
            max(max_timestamp_ms, timestamp_ms),
            max(header.append_time_ms, append_time_ms),
            total_bytes + size_bytes,
        )
        return tuple.__new__(Milestone, fields)


class Span(NamedTuple):
    """The entries from `first_index` up to a row. They usually begin at the previous row."""

    first_index: int
    max_timestamp_ms: int
    """Their largest record timestamp, TIME_MIN without records."""


LOG_BEGINNING: Final = Milestone(
    next_index=1, next_offset=0, max_timestamp_ms=TIME_MIN, append_time_ms=TIME_MIN, size_bytes=0
)


def put_row(batch: WriteBatch, group_id: int, milestone: Milestone, span: Span) -> None:
    index, *values = milestone
    row = _ROW.pack(*values) + _SPAN.pack(*span)
    batch.put(Family.INDEX, index_key(group_id, IndexRow.SPARSE, index), row)


def delete_rows(batch: WriteBatch, group_id: int, first: int, last: int) -> None:
    """Delete the sparse rows from log index `first` to `last`, both inclusive."""
    start = index_key(group_id, IndexRow.SPARSE, first)
    end = index_key(group_id, IndexRow.SPARSE, last + 1)
    batch.delete_range(Family.INDEX, start, end)


def last_row(storage: Storage, group_id: int, first: int, last: int) -> Milestone | None:
    """The last sparse row from log index `first` to `last`, inclusive; None if there is none or it is unreadable."""
    return next(iter(_rows(storage, group_id, first, last, 1, reverse=True)), None)


def first_row(storage: Storage, group_id: int, first: int, last: int) -> Milestone | None:
    """The first sparse row from log index `first` to `last`, inclusive; None if there is none or it is unreadable."""
    return next(iter(_rows(storage, group_id, first, last, 1, reverse=False)), None)


def first_rows(storage: Storage, group_id: int, first: int, last: int, limit: int) -> list[Milestone]:
    """Up to `limit` sparse rows from log index `first` to `last`, inclusive; empty if any of them is unreadable."""
    return _rows(storage, group_id, first, last, limit, reverse=False)


def spanned_rows(
    storage: Storage, group_id: int, first: int, last: int, limit: int
) -> list[tuple[Milestone, Span | None]]:
    """Like `first_rows`, with the span of each row that has one."""
    return [
        (_milestone(key, value), Span(*_SPAN.unpack_from(value, _ROW.size)) if len(value) > _ROW.size else None)
        for key, value in _scan(storage, group_id, first, last, limit, reverse=False)
    ]


def _rows(storage: Storage, group_id: int, first: int, last: int, limit: int, *, reverse: bool) -> list[Milestone]:
    return [_milestone(key, value) for key, value in _scan(storage, group_id, first, last, limit, reverse=reverse)]


def _milestone(key: bytes, value: bytes) -> Milestone:
    return Milestone(index_of_index_key(key), *_ROW.unpack_from(value))


def _scan(
    storage: Storage, group_id: int, first: int, last: int, limit: int, *, reverse: bool
) -> list[tuple[bytes, bytes]]:
    """The keys and values of rows. If one is unreadable or malformed, all count as missing."""
    start = index_key(group_id, IndexRow.SPARSE, first)
    end = index_key(group_id, IndexRow.SPARSE, last + 1)
    try:
        found = storage.scan(Family.INDEX, start, end, reverse=reverse, limit=limit)
    except StorageCorrupt:
        return []
    return found if {len(value) for _, value in found} <= _ROW_SIZES else []


def last_row_where(
    storage: Storage, group_id: int, first: int, last: int, holds: Callable[[Milestone], bool]
) -> Milestone | None:
    """The last sparse row from log index `first` to `last` (inclusive) for which `holds` is true, or None.

    `holds` must be true up to some row and false after it. The binary search takes about log2(rows) short scans. If
    some rows are unreadable, the result may be an earlier row.
    """
    best = None
    while first <= last:
        middle = (first + last) // 2
        row = last_row(storage, group_id, first, middle)
        if row is None:
            first = middle + 1
        elif holds(row):
            best = row
            first = middle + 1
        else:
            last = row.next_index - 1
    return best
