"""Finds where a restored, promoted or recovered log parts from its archive, by comparing their records."""

from bisect import bisect_right
from collections.abc import Sequence
from functools import partial

from quorumlog.archive.chain import Chain
from quorumlog.archive.lives import Stage
from quorumlog.archive.rows import Rows
from quorumlog.archive.store import Store
from quorumlog.archiver.source import Log, Source, end_of
from quorumlog.core.consumer.cursor import read_batch
from quorumlog.proto.batch import CONTROL, RecordColumns
from quorumlog.records import Offset, TopicPartition
from quorumlog.util.threads import in_thread


class History:
    """The archived records of one partition, over all its stages. Methods block."""

    def __init__(self, store: Store, stages: Sequence[Stage], partition: int) -> None:
        self._store = store
        self._stages = stages
        self._partition = partition

    def end(self) -> int:
        """The offset after the last one that is archived."""
        stage = self._stages[0]
        newest = Chain(self._store, stage.chain, self._partition).newest()
        return stage.start if newest is None else newest.footer.end

    def contradicts(self, offset: int, record: RecordColumns) -> bool:
        """Whether it has another record than this one at an offset, or a hole. False where its files have expired."""
        stage = next((stage for stage in self._stages if stage.start <= offset), None)
        file = None if stage is None else Chain(self._store, stage.chain, self._partition).locate(offset)
        if file is None or offset < file.footer.start:
            return False
        number = bisect_right([group.end for group in file.footer.row_groups], offset)
        rows = file.read_row_group(number) if number < len(file.footer.row_groups) else Rows.empty()
        return rows is not None and rows.between(offset, offset + 1).columns != record


async def shared_end(source: Source, log: Log, history: History, offsets: range) -> int:
    """The first of `offsets` at which the log has a record that the archive lacks, or their end.

    The log is the archive's up to some offset, and its own from there on. So a binary search finds that offset.
    """
    low = offsets.start
    high = offsets.stop
    parted_at = offsets.stop
    while low < high:
        middle = (low + high) // 2
        found = await _next_record(source, log, range(middle, high))
        if found is None:
            high = middle
        elif await in_thread(partial(history.contradicts, found.offsets[0], found.columns)):
            parted_at = found.offsets[0]
            high = middle
        else:
            low = found.offsets[0] + 1
    return parted_at


async def _next_record(source: Source, log: Log, offsets: range) -> Rows | None:
    """The log's first committed record within `offsets`."""
    position = offsets.start
    while position < offsets.stop and (batches := (await source.read(log, Offset(position))).batches):
        for batch in batches:
            if not batch.flags & CONTROL:
                columns, batch_offsets = read_batch(TopicPartition(log.topic, log.partition), batch)
                rows = Rows(list(batch_offsets), [batch.leader_epoch] * len(batch_offsets), columns)
                rows = rows.between(offsets.start, offsets.stop)
                return rows.between(rows.offsets[0], rows.offsets[0] + 1) if rows.offsets else None
            position = end_of(batch)
    return None
