"""How far a log may be trimmed: records stay while they are young, or while a queue or a running group needs them.

Delayed and scheduled messages need no care here. A node keeps a pending timer whatever the log's start is.
"""

from collections.abc import Collection
from typing import NamedTuple

from quorumlog.aio.coordinator import Coordinator, ask_all_coordinators
from quorumlog.aio.queueing.queue_calls import list_queues
from quorumlog.archiver.source import Log, Source, end_of
from quorumlog.backup.remote import for_each
from quorumlog.errors import UnknownGroup
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset


class Hold(NamedTuple):
    """A queue or group needs a log from `offset` on. `reason` says which and why, for the operator."""

    offset: int
    reason: str


class Readers:
    """The queues, and the groups with members, that a cluster had at one moment."""

    def __init__(self, source: Source, queues: list[pb.Queue], groups: list[pb.DescribeGroupResponse]) -> None:
        self._source = source
        self._queues = queues
        self._groups = groups

    async def hold(self, log: Log) -> Hold | None:
        """The lowest offset of a log that one of them needs; None if none reads its topic."""
        holds = [_hold_of_group(group, log) for group in self._groups if _reads(group, log.topic)]
        holds += [await self._hold_of_queue(queue, log) for queue in self._queues if queue.topic_id == log.topic_id]
        return min(holds, default=None)

    async def _hold_of_queue(self, queue: pb.Queue, log: Log) -> Hold:
        request = pb.QueuePartition(queue=queue.name, queue_id=queue.queue_id, partition=log.partition)
        stats: pb.QueueStats = await self._source.cluster.ask_partition_leader(
            log.topic, log.partition, lambda to, t: to.queues.DescribeQueue(request, timeout=t), self._source.timeout
        )
        reader = f"{queue.group_type} group {queue.group!r}" if queue.group else f"queue {queue.name!r}"
        return Hold(stats.floor_offset, f"{reader} has not settled them")


async def find_readers(source: Source) -> Readers:
    """Ask the cluster for its queues and running groups. Those that the user may not describe are not found."""
    queues = await list_queues(source.cluster, "", source.deadline())
    answers = await ask_all_coordinators(
        source.cluster,
        lambda to, t: to.groups.ListGroups(pb.ListGroupsRequest(), timeout=t),
        "groups",
        source.deadline(),
    )
    groups: list[pb.DescribeGroupResponse] = []

    async def describe(name: str) -> None:
        request = pb.DescribeGroupRequest(group=name)
        coordinator = Coordinator(source.cluster, pb.FindCoordinatorRequest(group=name))
        try:
            groups.append(
                await coordinator.ask(lambda to, t: to.groups.DescribeGroup(request, timeout=t), source.timeout)
            )
        except UnknownGroup:
            return  # deleted meanwhile

    with_members = {group.group for answer in answers for group in answer.groups if group.members}
    share_groups = {queue.group for queue in queues}  # they have queues in place of commits
    await for_each(with_members - share_groups, describe)
    return Readers(source, queues, groups)


def _reads(group: pb.DescribeGroupResponse, topic: str) -> bool:
    return any(topic in member.topics or _has_topic(member.owned, topic) for member in group.members)


def _has_topic(partitions: Collection[pb.TopicPartition], topic: str) -> bool:
    return any(partition.topic == topic for partition in partitions)


def _hold_of_group(group: pb.DescribeGroupResponse, log: Log) -> Hold:
    """A group needs the log from its committed offset on, or all of it if it has committed nothing."""
    commits = (
        one for one in group.offsets if (one.partition.topic, one.partition.partition) == (log.topic, log.partition)
    )
    offset = max((commit.offset for commit in commits), default=0)
    return Hold(max(0, offset), f"group {group.group!r} has members, and has not read them")


async def first_offset_after(source: Source, log: Log, offsets: range, cutoff_ms: int) -> int:
    """The first of `offsets` that was appended after `cutoff_ms`, or their end. It is a binary search of the log."""
    low = offsets.start
    high = offsets.stop
    middle = low  # most often even the oldest record is too young
    while low < high:
        batch = await source.batch_at(log, Offset(middle))
        if batch is not None and batch.append_time_ms <= cutoff_ms:
            low = min(end_of(batch), high)
        else:
            high = middle
        middle = (low + high) // 2
    return low
