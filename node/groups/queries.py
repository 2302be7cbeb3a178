"""What the coordinator tells about groups: assignments, committed offsets, descriptions. Reads only."""

from collections.abc import Mapping
from typing import Final

from quorumlog.common.findings.archives import is_archive_group
from quorumlog.common.mirrors.holds import is_mirror_group
from quorumlog.node.groups.group import CommittedOffset, Group, Member
from quorumlog.node.groups.kafka.embedded import CONSUMER, decode_assignment, decode_subscription, metadata_of
from quorumlog.node.groups.requests import unknown_topic
from quorumlog.node.groups.starts import valid_starts
from quorumlog.node.groups.state import NO_OFFSET, GroupsState, unknown_group
from quorumlog.node.groups.topics import TopicDirectory, TopicPartition, resolve, to_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClassicState

LISTED_COMMITS_BYTES: Final = 2 << 20
_COMMIT_BYTES: Final = 40
"""An upper bound of a commit's size without metadata, so that the size limit also bounds their number."""


def assignment(group: Group, member: Member, topics: TopicDirectory) -> pb.GroupAssignment:
    """Return a member's full assignment: the partitions to consume with their offsets, and those to release. Topics
    that were deleted since the latest target are not assigned.
    """
    assigned = [
        _assigned_to_wire(group, partition, topics)
        for partition in member.assigned()
        if topics.by_id(partition.topic_id) is not None
    ]
    uncommitted = {one.partition.topic_id for one in assigned if one.offset == NO_OFFSET}
    return pb.GroupAssignment(
        group_epoch=group.group_epoch,
        member_epoch=member.member_epoch,
        assigned=assigned,
        revoked=[to_wire(topics, partition) for partition in member.releasing()],
        committed_topic_ids=[topic_id for topic_id in sorted(uncommitted) if _has_committed(group, topic_id, topics)],
    )


def _assigned_to_wire(group: Group, partition: TopicPartition, topics: TopicDirectory) -> pb.OffsetAndEpoch:
    """Where a Kafka member has begun, this one goes on. It needs no other start: see `committed_topic_ids`."""
    wire = committed_to_wire(topics, partition, group.offsets.get(partition))
    start = group.start(partition)
    is_chosen = start is not None and partition.partition in group.starts[partition.topic_id].chosen
    if start and is_chosen and partition not in group.missed:
        wire.offset = start
    return wire


def _has_committed(group: Group, topic_id: bytes, topics: TopicDirectory) -> bool:
    view = topics.by_id(topic_id)
    numbers = range(view.partitions if view is not None and group.offsets else 0)
    commits = (group.offsets.get(TopicPartition(topic_id, number)) for number in numbers)
    return any(commit is not None and commit.offset >= 0 for commit in commits)


def committed_to_wire(
    topics: TopicDirectory, partition: TopicPartition, committed: CommittedOffset | None
) -> pb.OffsetAndEpoch:
    """Return a committed offset for a client; offset -1 stands for none."""
    wire = to_wire(topics, partition)
    if committed is None or committed.offset < 0:  # only Kafka clients give those a meaning
        return pb.OffsetAndEpoch(partition=wire, offset=NO_OFFSET)
    return pb.OffsetAndEpoch(
        partition=wire, offset=committed.offset, leader_epoch=committed.leader_epoch, metadata=committed.metadata
    )


def fetch_offsets(
    state: GroupsState, request: pb.FetchOffsetsRequest, topics: TopicDirectory, now_ms: int
) -> pb.FetchOffsetsResponse:
    """Return committed offsets, of the partitions asked for or of all; a group that is not there has committed none."""
    group = state.groups.get(request.group)
    committed = group.offsets if group is not None else {}
    response = pb.FetchOffsetsResponse()
    if not request.partitions:
        response.offsets.extend(all_offsets(committed, topics))
        response.starts.extend(() if group is None else _all_starts(group, topics))
    # Deduplicate, or a small request could ask for the same metadata many times.
    for wire in {resolve(topics, wire) or (wire.topic, wire.partition): wire for wire in request.partitions}.values():
        partition = resolve(topics, wire)
        if partition is None:
            response.offsets.add(partition=wire, offset=NO_OFFSET, error=unknown_topic(wire.topic))
        else:
            response.offsets.append(committed_to_wire(topics, partition, committed.get(partition)))
    if group is not None and (is_archive_group(group.name) or is_mirror_group(group.name)):
        _add_ages(response, group, now_ms)
    return response


def _add_ages(response: pb.FetchOffsetsResponse, group: Group, now_ms: int) -> None:
    """Add each commit's age, so that a client needs no clock. A mirrored commit has only the time of its copy."""
    for row in response.offsets:
        committed = group.offsets.get(TopicPartition(row.partition.topic_id, row.partition.partition))
        if committed is not None and not committed.mirrored:
            row.age_ms = max(0, now_ms - committed.committed_at_ms)


def all_offsets(committed: dict[TopicPartition, CommittedOffset], topics: TopicDirectory) -> list[pb.OffsetAndEpoch]:
    """Return the committed offsets of topics that exist, in order."""
    return [
        committed_to_wire(topics, partition, committed[partition])
        for partition in sorted(committed)
        if committed[partition].offset >= 0 and topics.by_id(partition.topic_id) is not None
    ]


def _all_starts(group: Group, topics: TopicDirectory) -> list[pb.OffsetAndEpoch]:
    return [
        pb.OffsetAndEpoch(partition=to_wire(topics, partition), offset=start, is_start=True)
        for partition, start in valid_starts(group, topics)
    ]


def list_groups(state: GroupsState) -> pb.ListGroupsResponse:
    """Return every group of this partition of `__groups`, by name."""
    return pb.ListGroupsResponse(
        groups=[
            pb.GroupSummary(group=name, state=group.describe_state(), members=group.size, is_kept=group.is_kept)
            for name, group in sorted(state.groups.items())
        ]
    )


def add_commits(
    listed: pb.ListGroupsResponse, groups: Mapping[str, Group], topics: Mapping[bytes, str], directory: TopicDirectory
) -> None:
    """Add the commits and starts in these topics, until the response is full."""
    room_bytes = LISTED_COMMITS_BYTES
    for summary in listed.groups:
        for key, committed in groups[summary.group].offsets.items():
            if (name := topics.get(key.topic_id)) is None or committed.offset < 0:
                continue
            commits = summary.commits[name]
            room_bytes -= _COMMIT_BYTES + len(committed.metadata.encode()) + (0 if commits.offsets else len(name))
            if room_bytes < 0:
                summary.ClearField("commits")
                return
            commits.partitions.append(key.partition)
            commits.offsets.append(committed.offset)
            commits.metadata.append(committed.metadata)
        for key, start in valid_starts(groups[summary.group], directory):
            if (name := topics.get(key.topic_id)) is not None:
                room_bytes -= _COMMIT_BYTES + (0 if name in summary.commits else len(name))
                summary.commits[name].starts[key.partition] = start
        if room_bytes < 0:
            summary.ClearField("commits")
            return
        summary.has_commits = True


def describe_group(
    state: GroupsState, request: pb.DescribeGroupRequest, topics: TopicDirectory, now_ms: int
) -> pb.DescribeGroupResponse:
    """Return a group's full description, or UNKNOWN_GROUP."""
    group = state.groups.get(request.group)
    if group is None:
        return pb.DescribeGroupResponse(error=unknown_group(request.group))
    members = describe_members(group, topics)
    for member in members:
        commits = (group.offsets.get(TopicPartition(one.topic_id, one.partition)) for one in member.owned)
        if times_ms := [one.committed_at_ms for one in commits if one is not None and not one.mirrored]:
            member.commit_age_ms = max(0, now_ms - max(times_ms))
    return pb.DescribeGroupResponse(
        group=group.name,
        state=group.describe_state(),
        group_epoch=group.group_epoch,
        members=members,
        offsets=all_offsets(group.offsets, topics),
        starts=_all_starts(group, topics),
        is_kept=group.is_kept,
        topics=sorted(topic.name for topic in map(topics.by_id, group.topic_ids()) if topic is not None),
    )


def describe_members(group: Group, topics: TopicDirectory) -> list[pb.GroupMember]:
    """Return the members of a group, in whichever protocol."""
    if group.classic is not None:
        return [_classic_member(group.classic, member_id, topics) for member_id in sorted(group.classic.members)]
    return [
        pb.GroupMember(
            member_id=member.member_id,
            client_id=member.client_id,
            member_epoch=member.member_epoch,
            topics=[name for name in member.topics if member.kafka is None or topics.by_name(name) is not None],
            owned=[to_wire(topics, partition) for partition in sorted(member.owned)],
            releasing=[to_wire(topics, partition) for partition in member.releasing()],
            kafka=member.kafka is not None and not member.kafka.stream,
        )
        for _, member in sorted(group.members.items())
    ]


def _classic_member(classic: ClassicState, member_id: str, topics: TopicDirectory) -> pb.GroupMember:
    member = classic.members[member_id]
    described = pb.GroupMember(
        member_id=member_id, client_id=member.client_id, member_epoch=classic.generation, kafka=True
    )
    if classic.protocol_type == CONSUMER:
        subscribed = decode_subscription(metadata_of(member, classic.protocol))
        described.topics.extend(name for name in subscribed if topics.by_name(name) is not None)
        for name, numbers in sorted(decode_assignment(member.assignment).items()):
            if (topic := topics.by_name(name)) is not None:
                described.owned.extend(to_wire(topics, TopicPartition(topic.topic_id, one)) for one in sorted(numbers))
    return described
