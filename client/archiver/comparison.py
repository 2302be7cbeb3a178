"""Finds where a restored, promoted or recovered log diverges from its archive, by comparing their records."""

from functools import partial

from quorumlog.archive.history import History, Stretch
from quorumlog.archive.rows import Rows
from quorumlog.archiver.source import Log, Source, end_of
from quorumlog.core.consumer.cursor import read_batch
from quorumlog.proto.batch import CONTROL
from quorumlog.records import Offset, TopicPartition
from quorumlog.util.threads import in_thread


async def shared_end(source: Source, log: Log, history: History, offsets: range) -> int:
    """The first of `offsets` at which the log has a record that the archive lacks, or their end.

    The log agrees with the archive up to some offset, and differs from there on. So a binary search finds it.
    """
    low = offsets.start
    high = offsets.stop
    parted_at = offsets.stop
    while low < high:
        middle = (low + high) // 2
        found = await _next_record(source, log, range(middle, high))
        if found is None:
            high = middle
        elif await in_thread(partial(_contradicts, history, found)):
            parted_at = found.offsets[0]
            high = middle
        else:
            low = found.offsets[0] + 1
    return parted_at


def _contradicts(history: History, record: Rows) -> bool:
    """Whether the archive has another record at that offset, or a hole. False where its files have expired."""
    offset = record.offsets[0]
    found = history.read(offset, offset + 1)
    return isinstance(found, Stretch) and found.rows.columns != record.columns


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
