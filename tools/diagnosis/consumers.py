"""Collects the progress of consumer groups. One request per group is enough, as the log ends are already known."""

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.rpc.channels import Connection
from quorumlog.common.findings.archives import is_archive_group, only_archived, reported_offsets
from quorumlog.common.mirrors.holds import is_mirror_group
from quorumlog.errors import QuorumlogError, UnknownGroup
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import TopicPartition
from quorumlog.tools.diagnosis.outline import Outline
from quorumlog.tools.diagnosis.partitions import Partition

ASKING_SECONDS: Final = 2.0
"""The time limit for all groups of one node, so that a coordinator without a majority does not hold up the report."""


@dataclass(slots=True)
class Coordinated:
    """The coordinators' answers: groups by name, and the partitions of `__groups` whose groups are all included."""

    groups: dict[str, pb.DescribeGroupResponse] = field(default_factory=dict)
    partitions: set[int] = field(default_factory=set)
    partition_count: int = 0
    listed: set[str] = field(default_factory=set)
    """The names of all listed groups, including those that were not described in time."""
    silent_seconds: dict[str, float] = field(default_factory=dict)
    """For each group of a mirror that follows this cluster: the age of its last commit."""

    @property
    def complete(self) -> bool:
        """Whether no group can be missing."""
        return 0 < self.partition_count <= len(self.partitions)


@dataclass(frozen=True, slots=True)
class GroupProgress:
    """A group's progress. `lags` counts unread records, for each partition with a replica on a reachable node."""

    members: tuple[pb.GroupMember, ...]
    offsets: Mapping[TopicPartition, int]
    lags: Mapping[TopicPartition, int]
    missed: int = 0
    archived: Mapping[TopicPartition, range] = field(default_factory=dict)
    """If it is an archive's group: the offsets that the archiver reports as stored."""
    leaderless: frozenset[TopicPartition] = frozenset()
    """The partitions of its topics for which no leader has answered. Their lag is unknown."""
    starts: Mapping[TopicPartition, int] = field(default_factory=dict)
    """Where it goes on in partitions without a commit."""

    @property
    def lag(self) -> int:
        """The total lag. It may be too low while there are `leaderless` partitions."""
        return sum(self.lags.values())


async def ask_coordinator(cluster: Cluster, address: str, told: Coordinated) -> None:
    """Add the groups that one node coordinates, as many as it describes in time."""
    deadline = Deadline(ASKING_SECONDS)
    with contextlib.suppress(QuorumlogError):
        listed = await cluster.ask(address, _list, ASKING_SECONDS)
        told.listed.update(one.group for one in listed.groups)
        for one in listed.groups:
            try:
                seconds = deadline.remaining(ASKING_SECONDS)
                told.groups[one.group] = await cluster.ask(address, partial(_describe, one.group), seconds)
                if is_mirror_group(one.group):
                    fetched = await cluster.ask(address, partial(_fetch_offsets, one.group), seconds)
                    told.silent_seconds[one.group] = min((at.age_ms for at in fetched.offsets), default=0) / 1000
            except UnknownGroup:  # deleted just now
                told.listed.discard(one.group)
        told.partitions.update(listed.partitions)
        told.partition_count = max(told.partition_count, listed.partition_count)


async def _list(connection: Connection, seconds: float) -> pb.ListGroupsResponse:
    return await connection.groups.ListGroups(pb.ListGroupsRequest(), timeout=seconds)


async def _describe(group: str, connection: Connection, seconds: float) -> pb.DescribeGroupResponse:
    return await connection.groups.DescribeGroup(pb.DescribeGroupRequest(group=group), timeout=seconds)


async def _fetch_offsets(group: str, connection: Connection, seconds: float) -> pb.FetchOffsetsResponse:
    return await connection.groups.FetchOffsets(pb.FetchOffsetsRequest(group=group), timeout=seconds)


def progress_of(told: Coordinated, partitions: Iterable[Partition], outline: Outline) -> dict[str, GroupProgress]:
    """Return each consumer group's progress, by name."""
    logs: dict[str, list[pb.ReplicaStatus]] = {}
    led: dict[str, set[int]] = {}
    for partition in partitions:
        if partition.leader is not None:
            led.setdefault(partition.latest.topic, set()).add(partition.latest.partition)
        logs.setdefault(partition.latest.topic, []).append(partition.latest)
    archives = [_archived(group) for name, group in told.groups.items() if is_archive_group(name)]

    def leaderless_in(topic: str) -> set[TopicPartition]:
        numbers = {*range(outline.partition_counts.get(topic, 0)), *(log.partition for log in logs.get(topic, ()))}
        return {TopicPartition(topic, number) for number in numbers - led.get(topic, set())}

    def progress(group: pb.DescribeGroupResponse) -> GroupProgress:
        leaderless = frozenset(place for topic in _topics_of(group) for place in leaderless_in(topic))
        return replace(_progress(group, logs, archives), leaderless=leaderless)

    return {name: progress(group) for name, group in sorted(told.groups.items())}


def _topics_of(group: pb.DescribeGroupResponse) -> set[str]:
    topics = {at.partition.topic for at in group.offsets} | {one.partition.topic for one in group.backlogs}
    return topics | set(group.topics) | {topic for member in group.members for topic in member.topics}


def first_readable(log: pb.ReplicaStatus) -> int:
    """The first offset that consumers get from the nodes, which may serve an archive."""
    return log.archive_start_offset if log.HasField("archive_start_offset") else log.log_start_offset


def _archived(group: pb.DescribeGroupResponse) -> dict[TopicPartition, range]:
    """The offsets that an archiver's group reports as stored."""
    return {
        TopicPartition(at.partition.topic, at.partition.partition): stored
        for at in group.offsets
        if (stored := reported_offsets(at.metadata, at.offset))
    }


def _progress(
    group: pb.DescribeGroupResponse,
    logs: Mapping[str, list[pb.ReplicaStatus]],
    archives: Sequence[Mapping[TopicPartition, range]],
) -> GroupProgress:
    offsets = {TopicPartition(at.partition.topic, at.partition.partition): at.offset for at in group.offsets}
    starts = {TopicPartition(at.partition.topic, at.partition.partition): at.offset for at in group.starts}
    positions = offsets | starts
    lags = {}
    for log in (log for topic in sorted(_topics_of(group)) for log in logs.get(topic, ())):
        place = TopicPartition(log.topic, log.partition)
        # Records that retention has deleted do not count as lag.
        end = log.high_watermark - log.hidden_offsets
        lags[place] = max(0, end - max(positions.get(place, 0), first_readable(log)))
        if 0 <= positions.get(place, -1) < log.log_start_offset and not log.HasField("archive_start_offset"):
            stored = (archive[place] for archive in archives if place in archive)
            lags[place] += len(only_archived(stored, log.log_start_offset, positions[place]))
    for one in group.backlogs:
        if one.offset >= 0:
            lags[TopicPartition(one.partition.topic, one.partition.partition)] = one.unsettled
    missed = sum(one.records for one in group.missed) + sum(one.missed for one in group.backlogs)
    return GroupProgress(tuple(group.members), offsets, lags, missed, _archived(group), starts=starts)
