"""Builds records from a decompressed and parsed batch."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import repeat
from typing import NamedTuple

from quorumlog.proto.batch import RecordColumns
from quorumlog.proto.columns import map_milliseconds
from quorumlog.records import Record, TopicPartition

# Up to this payload size, `size_bytes` returns the whole batch's size instead of adding up the remaining records.
_SMALL_BYTES = 1 << 17
_to_seconds = (1000).__rtruediv__  # divides by 1000 without running a Python frame


class OpenedBatch(NamedTuple):
    """A batch's parsed columns, and its records' offsets up to the consumer's stop offset."""

    tp: TopicPartition
    leader_epoch: int
    columns: RecordColumns
    offsets: Sequence[int]
    payload_bytes: int | None
    """The size of the batch's payload, or None if the payload was compressed."""

    def records(self, offset: int, max_records: int | None = None) -> Iterator[Record]:
        """Iterate from `offset` on. Records are created lazily: many at once would trigger Python's garbage
        collector.
        """
        first = bisect_left(self.offsets, offset)
        part = slice(first, None if max_records is None else first + max_records)
        whole = first == 0 and max_records in (None, len(self.offsets))
        values, keys, stamps, headers = self.columns
        if not whole:
            values, keys, stamps, headers = values[part], keys[part], stamps[part], headers[part]
        rows = zip(
            repeat(self.tp.topic),
            repeat(self.tp.partition),
            self.offsets[part],
            map_milliseconds(_to_seconds, stamps),
            keys,
            values,
            headers,
            repeat(self.leader_epoch),
            strict=False,
        )
        # Record(*row) would run a Python frame per record; this runs none.
        return map(tuple.__new__, repeat(Record), rows)

    def size_bytes(self, first: int) -> int:
        """Return about how large the records are from index `first` on."""
        if self.payload_bytes is not None and (first == 0 or self.payload_bytes <= _SMALL_BYTES):
            return self.payload_bytes
        values, keys, _, headers = self.columns
        size = sum(map(len, filter(None, values[first:] + keys[first:])))
        for pairs in filter(None, headers[first:]):
            for name, value in pairs:
                size += len(name) + len(value or b"")
        return size
