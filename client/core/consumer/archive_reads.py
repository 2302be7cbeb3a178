"""Decides when a consumer reads its archive, and applies the results. The caller does the IO.

The *archive* is a copy of a topic's records in files outside the cluster. It is read only for offsets below the start
of the partition's log, which the consumer learns when a node refuses a fetch. So a consumer fetches from the cluster
as soon as it can, and returns to the archive whenever retention deletes records that it has yet to read.
"""

import logging
from collections.abc import Sequence
from dataclasses import dataclass

from quorumlog.core.consumer.cursor import Cursor
from quorumlog.core.consumer.decoded_batch import Batch, memory_bytes
from quorumlog.core.consumer.fetcher import FetchCore
from quorumlog.errors import OffsetOutOfRange, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import CONTROL
from quorumlog.records import Offset

READS_MAX = 4
"""How many partitions are read at once."""
READ_BYTES = 4 << 20
"""What a read is expected to bring: one row group of a Parquet file."""

_log = logging.getLogger("quorumlog")


@dataclass(frozen=True, slots=True, eq=False)
class ArchiveRead:
    """One read of a partition's files, from `offset` on and not beyond `below`."""

    cursor: Cursor
    """The consumer's state of the partition."""
    generation: int
    """The cursor's generation when the read began. It rises when the position moves or the partition is given up."""
    offset: int
    below: int

    @property
    def is_current(self) -> bool:
        """Whether the cursor has been neither moved nor removed since the read began."""
        return self.cursor.generation == self.generation


class ArchiveReads:
    """The reads of one consumer. They use up to half of its prefetch budget, so live partitions are not starved."""

    def __init__(self, core: FetchCore) -> None:
        self._core = core
        self._in_flight = 0
        """How many reads have begun and not ended, including those whose cursor has moved since."""

    def begin_due(self, now: float) -> list[ArchiveRead]:
        """Begin the reads that are due, and return them. End each with `found_records`, `found_nothing` or `failed`."""
        # `archived_below` is the start of the partition's log, as a node last told it.
        behind = [cursor for cursor in self._core.cursors.values() if cursor.next_offset() < cursor.archived_below]
        held_bytes = sum([cursor.buffered_bytes for cursor in behind]) + self._in_flight * READ_BYTES
        waiting = [cursor for cursor in behind if self._core.wants_archive(cursor, now)]
        budget_bytes = self._core.settings.prefetch_bytes / 2
        reads = []
        for cursor in sorted(waiting, key=lambda cursor: cursor.asked_at):  # the longest wait first
            if self._in_flight >= READS_MAX or held_bytes >= budget_bytes:
                break
            cursor.fetching = True
            cursor.asked_at = now
            self._in_flight += 1
            held_bytes += READ_BYTES
            reads.append(ArchiveRead(cursor, cursor.generation, cursor.fetch_offset, cursor.archived_below))
        return reads

    def found_records(self, read: ArchiveRead, batches: Sequence[Batch], end: Offset) -> None:
        """Take the records of a read, which has covered the offsets up to `end`."""
        if self._finish(read):
            _advance(read.cursor, batches, end)

    def found_nothing(self, read: ArchiveRead, end: int, *, is_gap: bool) -> None:
        """Handle a read for which the archive lacks the offsets below `end`.

        With `is_gap` they were lost before they were archived; otherwise they have expired. The consumer's setting
        `reset` decides whether to skip them or to fail.
        """
        if not self._finish(read):
            return
        cursor = read.cursor
        start = cursor.start  # None if an offset was given, and after a seek
        reset = self._core.settings.reset
        cause = "were lost before they were archived" if is_gap else "are older than the archive's oldest record"
        message = f"{cursor.tp}: offsets {read.offset} to {end - 1} {cause}"
        is_looked_up_in_archive = start not in (None, "latest")
        # `cursor.position` is the offset at which reading began, or -1 until that is looked up.
        if not is_gap and is_looked_up_in_archive and read.offset == cursor.position:
            # Nothing was delivered yet, and the offset found for `start` ("earliest" or a time) has expired since.
            # Clear the position, so that `start` is looked up again.
            cursor.move(Offset(-1))
            cursor.start = start
        elif reset == "earliest":
            _log.warning("%s; going on after them", message)
            _advance(cursor, [], Offset(end))
        elif reset == "latest":
            _log.warning("%s; going on at the end of the log", message)
            _advance(cursor, [], Offset(cursor.high_watermark))
        else:
            cursor.error = OffsetOutOfRange(
                message,
                hint=f'begin at offset {end}, or pass over them with reset="earliest" or --skip-gaps',
                log_start_offset=end,
                log_end_offset=cursor.high_watermark,
            )

    def failed(self, read: ArchiveRead, error: QuorumlogError, now: float) -> None:
        """Retry the read later, or keep its error to raise once the user has got the records before it."""
        if self._finish(read):
            self._core.back_off(read.cursor, error, now)

    def _finish(self, read: ArchiveRead) -> bool:
        """End a read, and return whether its result still counts."""
        self._in_flight -= 1
        if read.is_current:
            read.cursor.fetching = False
        return read.is_current


def _advance(cursor: Cursor, batches: Sequence[Batch], end: Offset) -> None:
    """Queue the batches for delivery, and make the partition's next read or fetch begin at `end`."""
    reaches_end = bool(batches) and batches[-1].base_offset + batches[-1].last_offset_delta + 1 >= end.offset
    if not reaches_end:
        # A marker moves the position past offsets without records, so that a stop or a commit reaches `end`.
        marker = pb.RecordBatch(flags=CONTROL, base_offset=end.offset - 1, leader_epoch=end.leader_epoch or 0)
        batches = [*batches, marker]
    cursor.buffered.extend(batches)
    cursor.buffered_bytes += sum(map(memory_bytes, batches))
    cursor.fetch_offset = end.offset
    cursor.fetch_epoch = end.leader_epoch
    cursor.failures = 0
