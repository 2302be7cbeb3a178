"""Compares a log with its archive, record by record. `source` reads the log, and `history` the archive.

A sample would not do. A restore aborts the transactions that were open, so equal records can follow unequal ones.
"""

from collections.abc import AsyncIterator
from functools import partial
from itertools import zip_longest
from typing import NamedTuple

from quorumlog.archive.history import Absence, History
from quorumlog.archive.reading import ArchiveFile
from quorumlog.archive.rows import Rows
from quorumlog.core.consumer.chunk import read_batch
from quorumlog.errors import ArchiveDamaged, NotYetAvailable, OffsetOutOfRange
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import CONTROL
from quorumlog.records import Offset, TopicPartition
from quorumlog.tools.archiver.source import Log, Source, end_of
from quorumlog.util.threads import in_thread


class Comparison(NamedTuple):
    """What a log has in common with an archived history, within some offsets."""

    equal_end: int
    """Up to here, a reader gets the same from both."""
    conflict: int | None
    """The first offset at which the archive has another record than the log, or only one of them has any.

    It exceeds `equal_end` if the archive lacks offsets before it, as in a gap.
    """
    last_shared: int | None
    """The offset of the last record before `conflict` that both have."""


async def compare(source: Source, log: Log, history: History, offsets: range) -> Comparison:
    """Compare keys, values, timestamps and headers, up to the first conflict. The log must have all of `offsets`."""
    first_absent = offsets.stop
    last_shared = None
    last_file: ArchiveFile | None = None
    in_log = _LogRows(source, log)
    offset = offsets.start
    while offset < offsets.stop:
        try:
            archived = await in_thread(partial(history.read, offset, offsets.stop, last_file))
        except ArchiveDamaged:  # no reader gets these records, so they must be stored again
            archived = Absence(offsets.stop, is_gap=False)
        if isinstance(archived, Absence):
            first_absent = min(first_absent, offset)
            offset = archived.end
            continue
        last_file = archived.file
        while offset < archived.end:
            rows, end = await in_log.read(range(offset, archived.end))
            stored = archived.rows.between(offset, end)
            conflict = _first_conflict(rows, stored)
            shared = rows if conflict is None else rows.between(offset, conflict)
            if shared.offsets:
                last_shared = shared.offsets[-1]
            if conflict is not None:
                return Comparison(min(first_absent, conflict), conflict, last_shared)
            offset = end
    return Comparison(first_absent, conflict=None, last_shared=last_shared)


async def has_marker(source: Source, log: Log, offsets: range) -> bool:
    """Whether a transaction may have ended within these offsets."""
    async for batch in _batches(source, log, offsets):
        if batch.flags & CONTROL:
            return True
    return False


def _first_conflict(one: Rows, other: Rows) -> int | None:
    if one.offsets == other.offsets and one.columns == other.columns:
        return None
    records = [zip(rows.offsets, *rows.columns, strict=True) for rows in (one, other)]
    for pair in zip_longest(*records):
        if pair[0] != pair[1]:
            return int(min(offset for offset, *_ in filter(None, pair)))
    return None


class _LogRows:
    """Reads the committed records of a log at rising offsets, with one batch decoded at a time."""

    def __init__(self, source: Source, log: Log) -> None:
        self._source = source
        self._log = log
        self._waiting: list[pb.RecordBatch] = []
        """The rest of the latest fetch, in reverse order."""
        self._rows = Rows.empty()
        self._end = 0
        """The offset after the batch that `_rows` is from."""

    async def read(self, offsets: range) -> tuple[Rows, int]:
        """Return the first records of `offsets`, and the offset up to which there are no others."""
        while self._end <= offsets.start:
            if not self._waiting:
                self._waiting = (await _fetch(self._source, self._log, offsets.start))[::-1]
            batch = self._waiting.pop()
            self._end = end_of(batch)
            self._rows = Rows.empty()
            if not batch.flags & CONTROL:  # aborted records arrive as markers too
                columns, batch_offsets = read_batch(TopicPartition(self._log.topic, self._log.partition), batch)
                self._rows.extend(batch_offsets, batch.leader_epoch, columns)
        end = min(self._end, offsets.stop)
        return self._rows.between(offsets.start, end), end


async def _batches(source: Source, log: Log, offsets: range) -> AsyncIterator[pb.RecordBatch]:
    offset = offsets.start
    while offset < offsets.stop:
        for batch in await _fetch(source, log, offset):
            yield batch
            offset = end_of(batch)


async def _fetch(source: Source, log: Log, offset: int) -> list[pb.RecordBatch]:
    try:
        batches = list((await source.read(log, Offset(offset))).batches)
    except OffsetOutOfRange:
        batches = []
    if not batches:
        raise NotYetAvailable(f"{log} has changed while it was compared with the archive", hint="try again")
    return batches
