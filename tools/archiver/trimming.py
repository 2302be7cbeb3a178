"""How far a log may be trimmed: archived records stay in the cluster while they are young, or a reader needs them.

Readers are queues, groups with members, and other archives of the same topic.
Each archiver commits its progress to a consumer group, so another archive is found by its group.
Delayed and scheduled messages need no care here. A node keeps a pending timer whatever the log's start is.
"""

import shlex
from collections.abc import Collection
from typing import NamedTuple

from quorumlog.aio.coordinator import Coordinator, ask_all_coordinators
from quorumlog.aio.queueing.queue_calls import list_queues
from quorumlog.errors import Diverged, OffsetOutOfRange, UnknownGroup
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.findings.archives import is_archive_group
from quorumlog.records import Offset
from quorumlog.tools.archiver.source import Log, Source, end_of
from quorumlog.tools.backup.remote import for_each


class Hold(NamedTuple):
    """A queue or group needs a log from `offset` on."""

    offset: int
    reason: str
    """For the operator. It completes "archived records stay in the cluster, because ...", so "them" are the records."""


class Readers:
    """The queues, the groups with members, and the groups of other archives that a cluster had at one moment."""

    def __init__(self, source: Source, queues: list[pb.Queue], groups: list[pb.DescribeGroupResponse]) -> None:
        self._source = source
        self._queues = queues
        self._groups = groups

    async def hold(self, log: Log) -> Hold | None:
        """The lowest offset of a log that one of them needs; None if none reads its topic."""
        holds = [await self._hold_of_group(group, log) for group in self._groups if _reads_topic(group, log.topic)]
        holds += [await self._hold_of_queue(queue, log) for queue in self._queues if queue.topic_id == log.topic_id]
        return min(holds, default=None)

    async def _hold_of_group(self, group: pb.DescribeGroupResponse, log: Log) -> Hold:
        """A group needs the log from its committed offset on, or all of it if it has committed nothing."""
        position = _committed(group, log)
        if not is_archive_group(group.group):
            return Hold(position.offset, f"group {group.group!r} has members, and has not read them")
        reason = (
            "an archive in another place has not stored them; "
            f"if it was moved or is no longer wanted, run {shlex.join(['quorumlog', 'group', 'delete', group.group])}"
        )
        try:
            await self._source.batch_at(log, position)  # only to see whether the log accepts that position
        except (Diverged, OffsetOutOfRange):
            # A recovery has replaced records that the archive has stored, or it is behind the log's start.
            # Trim nothing until that archive goes on.
            return Hold(0, reason)
        return Hold(position.offset, reason)

    async def _hold_of_queue(self, queue: pb.Queue, log: Log) -> Hold:
        """A queue needs the log from its *floor* on: the offset from which the leader keeps the log for it."""
        request = pb.QueuePartition(queue=queue.name, queue_id=queue.queue_id, partition=log.partition)
        stats: pb.QueueStats = await self._source.cluster.ask_partition_leader(
            log.topic,
            log.partition,
            lambda node, seconds: node.queues.DescribeQueue(request, timeout=seconds),
            self._source.timeout,
        )
        reader = f"{queue.group_type} group {queue.group!r}" if queue.group else f"queue {queue.name!r}"
        return Hold(stats.floor_offset, f"{reader} has not settled them")


async def find_readers(source: Source, own_group: str) -> Readers:
    """Ask the cluster for its readers, except this archive. Those that the user may not describe are not found."""
    queues = await list_queues(source.cluster, name="", deadline=source.deadline())  # all of them
    answers = await ask_all_coordinators(
        source.cluster,
        lambda node, seconds: node.groups.ListGroups(pb.ListGroupsRequest(), timeout=seconds),
        what="groups",
        deadline=source.deadline(),
    )
    groups: list[pb.DescribeGroupResponse] = []

    async def describe(name: str) -> None:
        request = pb.DescribeGroupRequest(group=name)
        coordinator = Coordinator(source.cluster, pb.FindCoordinatorRequest(group=name))
        try:
            groups.append(
                await coordinator.ask(
                    lambda node, seconds: node.groups.DescribeGroup(request, timeout=seconds), source.timeout
                )
            )
        except UnknownGroup:
            return  # deleted meanwhile

    listed = [group for answer in answers for group in answer.groups]
    reading_groups = {group.group for group in listed if group.members or is_archive_group(group.group)}
    share_groups = {queue.group for queue in queues}  # they have queues in place of commits
    await for_each(reading_groups - share_groups - {own_group}, describe)
    return Readers(source, queues, groups)


def _reads_topic(group: pb.DescribeGroupResponse, topic: str) -> bool:
    if is_archive_group(group.group):
        return _has_topic([commit.partition for commit in group.offsets], topic)
    return any(topic in member.topics or _has_topic(member.owned, topic) for member in group.members)


def _has_topic(partitions: Collection[pb.TopicPartition], topic: str) -> bool:
    return any(partition.topic == topic for partition in partitions)


def _committed(group: pb.DescribeGroupResponse, log: Log) -> Offset:
    """A group's commit for a log, or offset 0 if it has none."""
    for commit in group.offsets:
        if (commit.partition.topic, commit.partition.partition) == (log.topic, log.partition) and commit.offset > 0:
            return Offset(commit.offset, commit.leader_epoch or None)
    return Offset(0)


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
