"""Which archived records stay in the cluster, and which files stay in the store, because a reader needs them.

The partition's leader knows the readers, and stops a trim at the first record that one of them needs.
Delayed and scheduled messages need no care here. A node keeps a pending timer whatever the log's start is.
"""

import asyncio

from quorumlog.common.findings.holds import reader_named, release_command
from quorumlog.errors import NotYetAvailable, OffsetOutOfRange
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset, TopicPartition
from quorumlog.tools.archiver.source import Log, Source, end_of
from quorumlog.tools.registry.usage import names_in_batches


def why_held(reader: pb.PartitionReader, topic: str) -> str:
    """For the operator. It completes "archived records stay in the cluster, because ...", so "them" are the records."""
    command = release_command(reader.kind, reader.name, topic)
    if reader.kind == pb.READER_ARCHIVE:
        advice = f"; if it was moved or is no longer wanted, run {command}" if command else ""
        return f"an archive in another place has not stored them{advice}"
    advice = f"; if it is no longer wanted, run {command}" if command else ""
    return f"{reader_named(reader.kind, reader.name)} has not read them{advice}"


async def lowest_reader(source: Source, log: Log, own_group: str) -> pb.PartitionReader | None:
    """The reader of a log that is furthest behind, other than this archive."""
    readers = await source.readers(log)
    return next((one for one in readers if (one.kind, one.name) != (pb.READER_ARCHIVE, own_group)), None)


async def reader_of_files(source: Source, log: Log) -> pb.PartitionReader | None:
    """The lowest consumer group that needs records which only the archive still has."""
    readers = await source.readers(log)
    group = next((one for one in readers if one.kind == pb.READER_GROUP and not one.is_throw_away), None)
    return group if group is not None and group.offset < (await source.offsets(log)).start else None


async def pass_plain_records(source: Source, log: Log, offsets: range) -> int | None:
    """Fetch the first of `offsets`, and return where those end. None if a fetched record may have a schema."""
    try:
        fetched = await source.read(log, Offset(offsets.start))
    except OffsetOutOfRange as error:
        if error.log_start_offset <= offsets.start:
            raise
        return error.log_start_offset  # another archiver has trimmed meanwhile
    if not fetched.batches:
        raise NotYetAvailable(f"the records of {log} from offset {offsets.start} on cannot be read yet")
    batches = [batch for batch in fetched.batches if batch.base_offset < offsets.stop]
    if await asyncio.to_thread(names_in_batches, TopicPartition(log.topic, log.partition), batches):
        return None
    return min(end_of(batches[-1]), offsets.stop) if batches else offsets.stop


async def first_offset_after(source: Source, log: Log, offsets: range, cutoff_ms: int) -> int:
    """The first of `offsets` that was appended after `cutoff_ms`, or their end. It is a binary search of the log."""
    low = offsets.start
    high = offsets.stop
    middle = low  # most often even the oldest record is too young
    while low < high:
        try:
            batch = await source.batch_at(log, Offset(middle))
        except OffsetOutOfRange as error:
            if error.log_start_offset <= middle:
                raise
            low = min(error.log_start_offset, high)  # another archiver has trimmed meanwhile
        else:
            if batch is not None and batch.append_time_ms <= cutoff_ms:
                low = min(end_of(batch), high)
            else:
                high = middle
        middle = (low + high) // 2
    return low
