"""A table's rows. Of a key's records in several partitions, the one that was appended last counts, as in a lookup."""

from collections import defaultdict, deque
from collections.abc import Sequence
from itertools import takewhile
from typing import Any, NamedTuple

from quorumlog.common.append_times import AppendTimes, append_times_of
from quorumlog.core.consumer.chunk import Chunk
from quorumlog.core.consumer.cursor import Cursor
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Record


class KeyInSeveralPartitions(Exception):
    """The rows must be loaded again, with append times."""


class _Source(NamedTuple):
    """Where a key's value or deletion came from. The greater one is the newer."""

    appended_ms: int
    partition: int


class _Span(NamedTuple):
    """The append times of a batch, which ends before the offset `end`."""

    end: int
    times: AppendTimes


class _Bounds(NamedTuple):
    """Where a partition's log began and ended at one moment."""

    start: int
    end: int


class TableRows:
    """Applies records to `values`.

    Args:
        partitions: how many the topic has.
        dated: whether batches are fetched as they were appended. That is slower, so few tables need it: merged batches
            have no exact append times.
    """

    def __init__(self, partitions: int, *, dated: bool) -> None:
        self.values: dict[Any, Any] = {}
        self._partitions = partitions
        self._dated = dated
        self._sources: dict[Any, _Source] = {}
        """By key, also for deleted ones: another partition may yet deliver an older value. Empty for one partition."""
        self._offsets: defaultdict[int, dict[Any, int]] = defaultdict(dict)
        """By partition, the offset of each key's value, the lowest first."""
        self._starts: dict[int, int] = {}
        """By partition, the offset below which keys were dropped."""
        self._bounds: dict[int, _Bounds] = {}
        """By partition, the log start whose keys are dropped once the table has reached that moment's end."""
        self._spans: defaultdict[int, deque[_Span]] = defaultdict(deque)
        """By partition, the batches whose records are not all applied."""
        self._deleted: set[Any] = set()
        """The keys that were deleted since the last `forget_deletions`."""
        self._deleted_earlier: set[Any] = set()
        """The same for the period before that."""

    def begin(self, chunk: Chunk) -> None:
        """Note the append times of a chunk, before its batches are opened."""
        spans = self._spans[chunk.cursor.tp.partition]
        for batch in chunk.batches if self._dated else ():
            assert isinstance(batch, pb.RecordBatch), "a table reads no archive"
            end = batch.base_offset + batch.last_offset_delta + 1
            if not spans or end > spans[-1].end:
                spans.append(_Span(end, append_times_of(batch, compacted=end <= chunk.cursor.compacted_offset)))

    def apply(self, records: Sequence[Record[Any, Any]]) -> None:
        """Take the next records of one partition. Raises KeyInSeveralPartitions, and TypeError for a bad key."""
        offsets = self._offsets[records[0].partition]
        if self._partitions > 1:
            records = self._newest(records)
        elif records[0].partition > 0:
            raise KeyInSeveralPartitions
        values = self.values
        for record in records:
            key = record.key
            offsets.pop(key, None)
            if record.value is None:
                values.pop(key, None)
            elif key is not None:
                values[key] = record.value
                offsets[key] = record.offset

    def drop_expired(self, cursor: Cursor, reached: int) -> None:
        """Drop the keys whose values are below the log's start. `reached` is the next offset to apply.

        That waits for the end that the log had with this start, because a newer value of such a key may be on its way.
        """
        partition = cursor.tp.partition
        offsets = self._offsets[partition]
        if partition not in self._bounds:
            if cursor.log_start_offset <= self._starts.get(partition, 0):
                return
            self._bounds[partition] = _Bounds(cursor.log_start_offset, cursor.high_watermark)
        if reached < self._bounds[partition].end:
            return
        start = self._bounds.pop(partition).start
        self._starts[partition] = start
        for key in list(takewhile(lambda key: offsets[key] < start, offsets)):
            del offsets[key]
            if self._partitions == 1:
                del self.values[key]
            elif key in self.values and self._sources[key].partition == partition:
                del self.values[key]
                self._deleted.add(key)

    def _newest(self, records: Sequence[Record[Any, Any]]) -> list[Record[Any, Any]]:
        """Leave out the records that another partition has replaced."""
        partition = records[0].partition
        source = _Source(0, partition)
        newest = []
        for record in records:
            if self._dated:
                source = _Source(self._appended_ms(record), partition)
            known = self._sources.get(record.key)
            if known is not None and known.partition != partition and record.key is not None:
                if not self._dated:
                    raise KeyInSeveralPartitions
                if known > source:
                    continue
            self._sources[record.key] = source
            if record.value is None:
                self._deleted.add(record.key)
            newest.append(record)
        return newest

    def _appended_ms(self, record: Record[Any, Any]) -> int:
        spans = self._spans[record.partition]
        while spans[0].end <= record.offset:
            spans.popleft()
        return spans[0].times.of_record(round(record.timestamp * 1000))

    def forget_deletions(self) -> None:
        """Free the keys that were deleted before the previous call. Call it only when every partition is read."""
        for key in self._deleted_earlier - self._deleted:
            if key not in self.values:
                del self._sources[key]
        self._deleted_earlier = self._deleted
        self._deleted = set()
