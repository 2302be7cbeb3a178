"""Finds where a restored, promoted or recovered log diverges from its archive, by comparing their records.

`source` reads the log from the cluster, and `history` reads the same partition from the archive.
"""

from functools import partial

from quorumlog.archive.history import History, Stretch
from quorumlog.archive.rows import Rows
from quorumlog.core.consumer.chunk import read_batch
from quorumlog.proto.batch import CONTROL
from quorumlog.records import Offset, TopicPartition
from quorumlog.tools.archiver.source import Log, Source, end_of
from quorumlog.util.threads import in_thread


async def shared_end(source: Source, log: Log, history: History, offsets: range) -> int:
    """Return the offset of the log's first record after all that it shares with the archive, or else `offsets.stop`.

    The log agrees with the archive up to some offset, and differs from there on. So a binary search finds it.
    Only an equal record proves agreement. Where the archive has none to compare, as after expiry, the log's record
    may be new. Only records within `offsets` are looked at.
    """
    low = offsets.start
    high = offsets.stop
    while low < high:
        middle = (low + high) // 2
        shared = await _next_shared(source, log, history, range(middle, high))
        if shared is None:
            high = middle
        else:
            low = shared + 1
    first_unshared = await _next_record(source, log, range(low, offsets.stop))
    return offsets.stop if first_unshared is None else first_unshared.offsets[0]


async def _next_shared(source: Source, log: Log, history: History, offsets: range) -> int | None:
    """The offset of the first record within `offsets` that can be compared; None if it differs, or there is none."""
    while (record := await _next_record(source, log, offsets)) is not None:
        offset = record.offsets[0]
        archived = await in_thread(partial(history.read, offset, offsets.stop))
        if isinstance(archived, Stretch):  # the archive covers this offset
            is_equal = archived.rows.between(offset, offset + 1).columns == record.columns
            return offset if is_equal else None
        offsets = range(archived.end, offsets.stop)  # the archive lacks the offsets up to there
    return None


async def _next_record(source: Source, log: Log, offsets: range) -> Rows | None:
    """The log's first committed record within `offsets`, as a single row; None if there is none."""
    position = offsets.start
    while position < offsets.stop:
        batches = (await source.read(log, Offset(position))).batches
        if not batches:
            break
        for batch in batches:
            if not batch.flags & CONTROL:  # a control batch has no committed records
                columns, batch_offsets = read_batch(TopicPartition(log.topic, log.partition), batch)
                rows = Rows(list(batch_offsets), [batch.leader_epoch] * len(batch_offsets), columns)
                rows = rows.between(offsets.start, offsets.stop)
                return rows.between(rows.offsets[0], rows.offsets[0] + 1) if rows.offsets else None
            position = end_of(batch)
    return None
