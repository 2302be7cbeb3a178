"""What deleting or resetting a group would give up. Runs on its coordinator."""

from collections.abc import Mapping
from typing import Final

from quorumlog.common.findings.archives import is_archive_group
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.losses.rows import Loss, counted_together, unknown
from quorumlog.node.broker.share_groups.positions import PositionCalls
from quorumlog.node.broker.share_groups.service import ShareGroupsHandler
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.util.tasks import Refused, check
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

ARCHIVER_NEEDS: Final = "only its position in this group protects the records that the archiver has not copied"
BOUNDS_SECONDS: Final = 1.0
"""Short, because a client soon gives up on a coordinator, and a group must be deletable while a leader is missing."""
NO_LEADER: Final = "a partition that it reads has no leader"


class GroupLosses:
    """A backlog belongs to its group, so a call that names the group names it too."""

    def __init__(self, context: BrokerContext, share_groups: ShareGroupsHandler, positions: PositionCalls) -> None:
        self._catalogue = context.catalogue
        self._tasks = context.tasks
        self._share_groups = share_groups
        self._positions = positions

    async def of_deletion(self, request: pb.DeleteOffsetsRequest) -> list[Loss]:
        """The group's backlog; with a topic in the request, only that in this topic. Raises Refused."""
        group = await self._share_groups.describe_group(pb.DescribeGroupRequest(group=request.group))
        check(group.error)
        topics = sorted(
            {one.partition.topic for one in _positions(group)} | {one.partition.topic for one in group.backlogs}
        )
        if group.members and not request.topic:
            raise Refused(make_error(pb.GROUP_NOT_EMPTY, f"group {request.group!r} has members"))
        counts = [self._skipped(group, name, None) for name in topics if request.topic in ("", name)]
        return _guard(request.group) + await counted_together(self._tasks, counts)

    async def of_reset(self, request: pb.PreviewLossRequest.Offsets) -> list[Loss]:
        """What the group would skip. Raises Refused."""
        group = await self._share_groups.describe_group(pb.DescribeGroupRequest(group=request.group))
        if group.error.code == pb.UNKNOWN_GROUP:
            return []  # the reset creates it
        check(group.error)
        return _guard(request.group) + await self._skipped(group, request.topic, request.by_partition)

    async def _skipped(
        self, group: pb.DescribeGroupResponse, name: str, targets: Mapping[int, int] | None
    ) -> list[Loss]:
        """What it has not read of a topic before these offsets, or else at all."""
        if (topic := self._catalogue.topic(name)) is None:
            return []
        is_archive = is_archive_group(group.group)
        owner = Loss.ARCHIVE if is_archive else Loss.GROUP
        row = Loss(kind=Loss.UNARCHIVED if is_archive else Loss.UNREAD, owner=owner, name=group.group, topic=name)
        row.is_named = True
        is_complete = True
        if backlogs := [one for one in group.backlogs if one.partition.topic == name]:
            row.kind = Loss.JOBS
            row.precision = Loss.EXACT if targets is None else Loss.AT_MOST
            for one in backlogs:
                is_complete &= one.offset >= 0
                passed = one.unsettled if targets is None else targets.get(one.partition.partition, 0) - one.offset
                row.count += max(0, min(one.unsettled, passed))
        elif commits := {one.partition.partition: one.offset for one in _positions(group, name)}:
            starts = await self._bounds(topic, pb.ListOffsetsPartition(earliest=True, or_estimate=True))
            ends = await self._bounds(topic, pb.ListOffsetsPartition(latest=True)) if targets is None else targets
            is_complete = len(starts) == len(topic.partitions) and (targets is not None or len(ends) == len(starts))
            for number in starts.keys() & ends.keys():
                row.count += max(0, ends[number] - max(starts[number], commits.get(number, 0)))
        if is_complete:
            return [row]
        missing = unknown(owner, group.group, NO_LEADER)
        missing.is_named = True
        return [row, missing]

    async def _bounds(self, topic: Topic, position: pb.ListOffsetsPartition) -> dict[int, int]:
        """By partition, for those that answer."""
        return await self._positions.list_offsets(topic, range(len(topic.partitions)), position, BOUNDS_SECONDS)


def _positions(group: pb.DescribeGroupResponse, topic: str = "") -> list[pb.OffsetAndEpoch]:
    """Its commits and starts, in one topic or in all."""
    return [one for one in (*group.offsets, *group.starts) if topic in ("", one.partition.topic)]


def _guard(group: str) -> list[Loss]:
    if not is_archive_group(group):
        return []
    return [Loss(kind=Loss.GUARDED, owner=Loss.ARCHIVE, name=group, reason=ARCHIVER_NEEDS)]
