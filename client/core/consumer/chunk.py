"""Opens the fetched batches of one partition, and delivers their records to the program.

A `Cursor` is the consumer's state of the partition, and its `Reading` is the program's progress since the last seek.
A *turn* is the time for which the program gets records of one partition, before the next one's.
"""

import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import compress, repeat
from operator import index
from typing import Any

from quorumlog.core.consumer.cursor import Cursor, Mark, ParkedChunk, Reading
from quorumlog.core.consumer.decoded_batch import Batch, DecodedBatch, memory_bytes
from quorumlog.core.consumer.opened import OpenedBatch
from quorumlog.core.received_headers import as_received
from quorumlog.errors import BatchCorrupt, Fatal, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import CONTROL, BatchInvalid, BatchLimits, RecordColumns, offsets_of, open_batch
from quorumlog.proto.errors import kind_of
from quorumlog.records import Record, TopicPartition

# These limits keep a broken or hostile node from filling the client's memory. A node's own limits are far lower.
LIMITS = BatchLimits(size_bytes_max=64 << 20, inflated_size_bytes_max=64 << 20, ratio_max=10_000.0)

# Batches are merged into one list until it has this many records, or this many uncompressed bytes.
LIST_RECORDS = 500
LIST_BYTES = 1 << 20


class Chunk(ParkedChunk):
    """Fetched batches of one partition, which are opened (decompressed and parsed) one by one for delivery.

    It is delivered in turns. Once a turn's time is up, the chunk acts as if it were empty until the next one begins.
    """

    __slots__ = ("_clock", "_generation", "_opened", "_reading", "_taken_before", "batches", "cursor", "turn_ends")

    def __init__(self, cursor: Cursor) -> None:
        self.cursor = cursor
        self.batches: deque[Batch] = deque()
        """The batches that are not opened yet, in order."""
        self._generation = cursor.generation
        self._reading = cursor.reading
        self._opened: deque[OpenedBatch] = deque()
        """The batches before those. The first ones may be delivered already."""
        self._clock: Callable[[], float] = float  # always 0, until a turn begins
        self._taken_before = self._reading.last_taken
        """The last record taken before this turn. A turn lasts at least until another one is taken."""
        self.turn_ends = math.inf
        """When the turn's time is up, in seconds of `_clock`."""

    def begin_turn(self, clock: Callable[[], float], seconds: float) -> None:
        """Deliver for this long, and at least one record or list."""
        self.turn_ends = clock() + seconds
        self._clock = clock
        self._taken_before = self._reading.last_taken

    @property
    def turn_is_over(self) -> bool:
        """Whether other partitions come first now."""
        return self._reading.last_taken is not self._taken_before and self._clock() > self.turn_ends

    @property
    def size_bytes(self) -> int:
        """About how large the undelivered batches are."""
        closed = sum(map(memory_bytes, self.batches))
        return closed + sum([opened.size_bytes(0) for opened in self._opened])

    @property
    def reading(self) -> Reading:
        """The `Reading` in which this chunk records its deliveries."""
        return self._reading

    @property
    def valid(self) -> bool:
        """Whether the chunk may still be delivered. A seek, a rewind or the loss of the partition invalidates it."""
        return self._generation == self.cursor.generation

    @property
    def unfinished(self) -> bool:
        """Whether there is more to deliver."""
        return self.valid and (bool(self.batches) or self._has_opened_records())

    def records(self) -> Iterator[Record]:
        """Deliver records one at a time. Asking for the next record marks the previous one as processed."""
        cursor = self.cursor
        reading = self._reading
        generation = self._generation
        clock = self._clock
        turn_ends = self.turn_ends
        while self._fill():
            for record in self._pending():
                if cursor.generation != generation:
                    return
                reading.last_taken = record
                yield record
                reading.last_processed = record
                if clock() > turn_ends:
                    return

    def next_list(self, max_records: int | None = None) -> list[Record[Any, Any]]:
        """Deliver the next records, or an empty list if none are left. Call `mark_done` once they are processed."""
        if not self.turn_is_over and (records := self._peek(max_records)):
            self._reading.last_taken = records[-1]
            return records
        return []

    def next_values(self) -> list[Any]:
        """Like `next_list`, but return only the values, without creating `Record` objects."""
        if self.turn_is_over or not self._fill():
            return []
        values: list[Any] = []
        for opened, first, last in self._merge(None):
            part = opened.columns.values[first:last]
            if values:
                values += part
            else:
                values = part
        # Call no function between this assignment and the return. A signal handler could raise during the call, and the
        # values would count as delivered without having reached the user.
        self._reading.last_taken = Mark(opened.offsets[last - 1], opened.leader_epoch)
        return values

    def mark_done(self) -> None:
        """Mark all delivered records as processed."""
        self._reading.last_processed = self._reading.last_taken

    def take_back(self) -> None:
        """Mark the unprocessed records as undelivered, because they never reached the user."""
        self._reading.last_taken = self._reading.last_processed

    def redeliver(self) -> None:
        """Fetch and deliver again the records that were delivered but not processed."""
        reading = self._reading
        if reading is self.cursor.reading and (taken := reading.last_taken) is not None:
            if reading.last_processed is not None and reading.last_processed.offset >= taken.offset:
                return
            self._give_up()
            self.take_back()

    def _has_opened_records(self) -> bool:
        """Whether the opened batches have records that were not delivered. Drops the batches that have none."""
        opened = self._opened
        while opened and opened[0].offsets[-1] < self._reading.next_offset():
            del opened[0]
        return bool(opened) and self.valid

    def _pending(self) -> Iterable[Record]:
        """Return the rest of the first opened batch."""
        return self._opened[0].records(self._reading.next_offset())

    def _fill(self) -> bool:
        """Open batches until there is a record to deliver; False at the end."""
        if self._has_opened_records():
            return True
        while self.valid and self.batches:
            if self.batches[0].flags & CONTROL:
                self._skip(self.batches[0])
                del self.batches[0]
                continue
            try:
                if self._open_next(self._reading.next_offset()):
                    return True
            except QuorumlogError:
                self._give_up()
                raise
        return False

    def _peek(self, max_records: int | None) -> list[Record]:
        """Return the next records without marking them as delivered, so that an exception in this call skips none."""
        records: list[Record] = []
        if self._fill():
            for opened, first, last in self._merge(max_records):
                records += opened.records(opened.offsets[first], last - first)
        return records

    def _merge(self, max_records: int | None) -> Iterator[tuple[OpenedBatch, int, int]]:
        """Yield the batches that make up the next list of records, each with the index range to take from it.

        Without `max_records`, all the rest of the first batch is taken, even if that is more than LIST_RECORDS.
        """
        opened = self._opened[0]
        number = 0
        size_bytes = 0
        first = bisect_left(opened.offsets, self._reading.next_offset())
        left = max(LIST_RECORDS, len(opened.offsets) - first) if max_records is None else index(max_records)
        while True:
            last = min(len(opened.offsets), first + left)
            yield opened, first, last
            left -= last - first
            number += 1
            is_open = number < len(self._opened)
            if not left or not (is_open or self.batches):
                return
            size_bytes += opened.size_bytes(first)
            if size_bytes >= LIST_BYTES or not (is_open or self._open_ahead(opened.offsets[-1] + 1)):
                return
            position = opened.offsets[-1] + 1
            opened = self._opened[number]
            first = bisect_left(opened.offsets, position)  # compaction may have made this batch overlap the last

    def _open_ahead(self, position: int) -> bool:
        """Open one more batch for the list being built; return whether that added records from `position` on.

        The list's earlier records have not been delivered yet, so this does not advance the consumer's position.
        """
        while self.valid and self.batches:
            if self.batches[0].flags & CONTROL:
                stop = self.cursor.stop
                if len(self.batches) == 1 or (stop is not None and self.batches[1].base_offset >= stop):
                    # No record to deliver follows this transaction marker. Leave it for `_fill` to move past.
                    return False
                del self.batches[0]
                continue
            try:
                if self._open_next(position):
                    return True
            except QuorumlogError:
                return False  # `_fill` raises this error again once the earlier records are delivered
        return False

    def _open_next(self, position: int) -> bool:
        """Open the next batch, and return whether it has records between `position` and the stop offset."""
        batch = self.batches[0]
        columns, offsets, first, last = self._open(batch, position)
        times_ms = self.cursor.times_ms
        if times_ms is not None:
            columns, offsets = select_times(columns, offsets[:last], times_ms)
            first = bisect_left(offsets, position)
            last = len(offsets)
        if first < last:
            if isinstance(batch, DecodedBatch):
                size: int | None = batch.size_bytes
            else:
                size = None if batch.compression else len(batch.payload)
            self._opened.append(OpenedBatch(self.cursor.tp, batch.leader_epoch, columns, offsets[:last], size))
        # Remove the batch last. Otherwise an exception from a signal handler would make the next read skip it.
        if times_ms is None:
            del self.batches[0]
        else:  # a marker moves the position past the records that were left out
            end = batch.base_offset + batch.last_offset_delta
            self.batches[0] = pb.RecordBatch(flags=CONTROL, base_offset=end, leader_epoch=batch.leader_epoch)
        return first < last

    def _open(self, batch: Batch, position: int) -> tuple[RecordColumns, Sequence[int], int, int]:
        """Decode a batch. Return its columns, its offsets, and the start and end index of the records to deliver.

        Those are the records from offset `position` up to the cursor's stop offset.
        """
        cursor = self.cursor
        if isinstance(batch, DecodedBatch):
            columns = batch.columns
            offsets = batch.offsets
        else:
            columns, offsets = read_batch(cursor.tp, batch)
        if any(columns.headers):
            columns = columns._replace(headers=list(map(as_received, columns.headers, repeat(cursor.reader))))
        if not self.valid:  # opening takes long enough for another thread to seek
            return columns, offsets, 0, 0
        first = bisect_left(offsets, position)
        last = len(offsets)
        if cursor.stop is not None and offsets[-1] >= cursor.stop:
            last = bisect_left(offsets, cursor.stop)
            # Compaction may have removed the records just before the stop offset, and the position would then never
            # reach it. So move the stop to just after the last record to deliver.
            cursor.stop = offsets[last - 1] + 1 if first < last else min(cursor.stop, position)
        return columns, offsets, first, last

    def _skip(self, batch: Batch) -> None:
        """Move past a batch that has nothing to deliver, such as a transaction marker."""
        reading = self._reading
        stop = self.cursor.stop
        end = batch.base_offset + batch.last_offset_delta + 1
        mark = Mark((end if stop is None else min(end, stop)) - 1, batch.leader_epoch)
        if mark.offset >= reading.next_offset():
            if reading.last_processed is reading.last_taken:
                reading.last_processed = mark
            reading.last_taken = mark

    def _give_up(self) -> None:
        self._opened.clear()
        self.batches.clear()
        self.cursor.unreadable = True


def select_times(columns: RecordColumns, offsets: Sequence[int], times_ms: range) -> tuple[RecordColumns, list[int]]:
    """Return the records whose timestamps are in the range. There may be fewer `offsets` than records."""
    is_kept = [time_ms in times_ms for time_ms in columns.timestamps_ms]
    kept = RecordColumns(
        values=list(compress(columns.values, is_kept)),
        keys=list(compress(columns.keys, is_kept)),
        timestamps_ms=list(compress(columns.timestamps_ms, is_kept)),
        headers=list(compress(columns.headers, is_kept)),
    )
    return kept, list(compress(offsets, is_kept))


def read_batch(tp: TopicPartition, batch: pb.RecordBatch) -> tuple[RecordColumns, Sequence[int]]:
    """Verify a fetched batch, and return its records and their offsets. Raises QuorumlogError."""
    try:
        return open_batch(batch, LIMITS), offsets_of(batch, LIMITS)
    except BatchInvalid as error:
        cls = BatchCorrupt if kind_of(error.code).retriable else Fatal
        raise cls(
            f"{tp}: the batch at offset {batch.base_offset} cannot be read: {error.message}",
            hint=error.hint or "read it from another replica; run quorumlog doctor on the node that leads",
            code=kind_of(error.code).name,
        ) from error
