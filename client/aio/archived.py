"""Finds the records that are only in an archive, so that tools which do not get them can tell of them."""

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final, Literal

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.coordinator import Coordinator
from quorumlog.aio.offsets import list_offsets, trimmed_offsets
from quorumlog.common.findings.archives import ARCHIVE_ID, only_archived
from quorumlog.common.text import first_few
from quorumlog.core.consumer.cursor import Start
from quorumlog.core.metadata import Topic
from quorumlog.errors import InvalidRequest, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.names import EARLIEST_LOCAL

ASKING_SECONDS: Final = 5.0
"""The time limit where the answer is needed only for a warning."""
TOPICS_AT_ONCE: Final = 8


async def archive_reports(cluster: Cluster, topic: str, deadline: Deadline) -> list[pb.ArchivedOffsets]:
    """Return what archivers have reported of a topic's partitions."""
    request = pb.DescribeReadersRequest(topic=topic, archived=True)
    answer: pb.DescribeReadersResponse = await cluster.ask_anyone(
        lambda to, t: to.admin.DescribeReaders(request, timeout=t), deadline.left()
    )
    return list(answer.archived)


async def archived_offsets(cluster: Cluster, topic: Topic, deadline: Deadline) -> dict[int, range]:
    """Return, by partition, the offsets before the log's start that an archive has. Others are left out."""
    trimmed = await trimmed_offsets(cluster, topic, deadline)
    if not any(trimmed.values()):
        return {}
    stored: dict[int, list[range]] = {}
    for one in await archive_reports(cluster, topic.name, deadline):
        stored.setdefault(one.partition, []).append(range(one.first_offset, one.end_offset))
    found = {number: only_archived(stored.get(number, ()), gone.stop, gone.start) for number, gone in trimmed.items()}
    return {number: offsets for number, offsets in found.items() if offsets}


async def archived_before(
    cluster: Cluster, topic: Topic, positions: Mapping[int, int], deadline: Deadline
) -> dict[int, range]:
    """Like `archived_offsets`, for the partitions whose position is not past the cluster's first record.

    A search for the start, or for a time, that ends at such a position might have gone on into the archive.
    """
    archived = await archived_offsets(cluster, topic, deadline)
    # The first record from 1970 on: transaction markers may lie between it and the log's start.
    firsts = await list_offsets(cluster, topic, archived.keys() & positions.keys(), 0, deadline, local_only=True)
    return {number: archived[number] for number, first in firsts.items() if positions[number] <= first.offset}


async def starts_for(cluster: Cluster, topic: str, wanted: Mapping[int, int], deadline: Deadline) -> dict[int, int]:
    """Return where each partition begins. The archive counts only where the log lacks the `wanted` offset."""
    known = await cluster.topic(topic, deadline.left())
    local = await list_offsets(cluster, known, wanted, "earliest", deadline, local_only=True)
    older = [number for number, start in local.items() if max(0, wanted[number]) < start.offset]
    whole = await list_offsets(cluster, known, older, "earliest", deadline)
    return {number: start.offset for number, start in {**local, **whole}.items()}


async def begins_in_served_archive(cluster: Cluster, topic: Topic, position: Start, deadline: Deadline) -> bool:
    """Whether a consumer would get older records from `position` on than a reader of only the cluster's."""
    local = await list_offsets(cluster, topic, None, position, deadline, local_only=True)
    trimmed = [number for number, start in local.items() if start.offset]
    whole = await list_offsets(cluster, topic, trimmed, position, deadline, or_estimate=True)
    return any(start.offset < local[number].offset for number, start in whole.items())


async def left_out_of_copy(cluster: Cluster, topics: Iterable[str], copy: str) -> list[str]:
    """Return a remark on those of `topics` that have records only in an archive, served or not; or no remark.

    `copy` names what gets only the cluster's records. Topics that cannot be checked in time are passed over.
    """
    deadline = Deadline(ASKING_SECONDS)
    waiting = iter(topics)
    found = []

    async def check_some() -> None:
        while not deadline.passed and (name := next(waiting, None)) is not None:
            with suppress(QuorumlogError):
                topic = await cluster.topic(name, deadline.left())
                is_unserved = bool(await archived_offsets(cluster, topic, deadline))
                if is_unserved or await begins_in_served_archive(cluster, topic, "earliest", deadline):
                    found.append(name)

    await asyncio.gather(*(check_some() for _ in range(TOPICS_AT_ONCE)))
    if not found:
        return []
    names = f"{'topics' if len(found) > 1 else 'topic'} {first_few(sorted(found))}"
    return [f"older records of {names} are only in an archive, and not in {copy}; keep the archive's files safe too"]


async def queue_starts(
    cluster: Cluster, topic: Topic, start: Start | Literal["earliest-local"], deadline: Deadline
) -> list[int]:
    """Return each partition's offset for a new queue. One may be in an archive, for which the node refuses the queue.

    `start` is "latest", EARLIEST_LOCAL, or a time in ms.
    """
    is_time = isinstance(start, int)
    position: Start = "earliest" if start == EARLIEST_LOCAL else start
    found = await list_offsets(cluster, topic, None, position, deadline, local_only=not is_time)
    offsets = {number: at.offset for number, at in found.items()}
    if is_time:
        unserved = await archived_before(cluster, topic, offsets, deadline)
        offsets |= {number: archived.start for number, archived in unserved.items()}
    return list(offsets.values())


async def deletion_offsets(
    cluster: Cluster, topic: str, position: Start, found: Mapping[int, int], deadline: Deadline
) -> dict[int, int]:
    """Return the offsets before which to delete, given those that were `found` for a position.

    A deletion covers archived records too. So the log's start must not stand for a time that may lie before it.
    Raises InvalidRequest if only an archive that the nodes do not serve can tell.
    """
    known = await cluster.topic(topic, deadline.left())
    if position == "earliest":
        return dict.fromkeys(found, 0)
    if position == "latest" or ARCHIVE_ID in known.description.configs:
        return dict(found)
    if archived := await archived_before(cluster, known, found, deadline):
        raise InvalidRequest(
            f"{archived_text(topic, archived)}, and that time may lie among them; nothing was changed",
            hint="give an offset, before which archived records are deleted too; or use quorumlog archive run --keep",
        )
    trimmed = await trimmed_offsets(cluster, known, deadline)
    return {number: offset if offset > trimmed[number].stop else 0 for number, offset in found.items()}


async def check_rewind(cluster: Cluster, group: str, topic: str, offsets: Mapping[int, int], deadline: Deadline) -> str:
    """Check a group's new offsets, as found for the start or a time. Returns a remark if an archive reaches further.

    Raises InvalidRequest if they would move the group out of that archive.
    """
    known = await cluster.topic(topic, deadline.left())
    if not (archived := await archived_before(cluster, known, offsets, deadline)):
        return ""
    request = pb.FetchOffsetsRequest(group=group)
    for partition in archived:
        request.partitions.add(topic_id=known.topic_id, topic=topic, partition=partition)
    coordinator = Coordinator(cluster, pb.FindCoordinatorRequest(group=group))
    answer: pb.FetchOffsetsResponse = await coordinator.ask(
        lambda to, t: to.groups.FetchOffsets(request, timeout=t), deadline.left()
    )
    for commit in answer.offsets:
        partition = commit.partition.partition
        if 0 <= commit.offset < archived[partition].stop:
            raise InvalidRequest(
                f"group {group!r} is at offset {commit.offset} of {topic}[{partition}], in an archive that the "
                f"nodes do not serve, so this would move it forward, to {offsets[partition]}; nothing was changed",
                hint="to go back in the archive, run quorumlog group reset with --archive PLACE; "
                "to skip its records, give the offset",
            )
    return f"{archived_text(topic, archived)}; to reach them, run quorumlog group reset with --archive PLACE"


def archived_text(topic: str, archived: Mapping[int, range]) -> str:
    """Say that there are such records."""
    count = sum(map(len, archived.values()))
    where = f" in partition {min(archived)}" if len(archived) == 1 else ""  # the others may not have been checked
    return f"older records of topic {topic} are in an archive that the nodes do not serve (up to {count:,}{where})"
