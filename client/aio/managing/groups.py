"""Consumer group administration: members, offsets and lag."""

import asyncio
import builtins
import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import TypeVar

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.cluster import Call, Cluster, Deadline
from quorumlog.aio.coordinator import ask_all_coordinators, find_coordinator, who_coordinates
from quorumlog.aio.offsets import list_offsets, parting_offset
from quorumlog.aio.rpc.channels import Connection
from quorumlog.core.consumer.positions import Where, to_start
from quorumlog.core.metadata import Topic
from quorumlog.core.refusals import needing
from quorumlog.descriptions import GroupDescription, GroupOffset, GroupSummary, MemberDescription
from quorumlog.errors import Outcome, QuorumlogError, UnknownGroup, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset, TopicPartition
from quorumlog.util.durations import Timeout, limit

_A = TypeVar("_A")

_log = logging.getLogger("quorumlog")


class Groups:
    """Manages consumer groups; available as `client.groups`.

    Methods raise the cluster's error, or `ConnectionFailed` or `TimedOut` if it does not answer.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def list(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> "builtins.list[GroupSummary]":
        """Return all groups, sorted by name. Retries until every coordinator has answered.

        Raises:
            NoLeader: some groups have no coordinator.
        """
        answers = await ask_all_coordinators(
            self._cluster,
            lambda connection, seconds: connection.groups.ListGroups(pb.ListGroupsRequest(), timeout=seconds),
            "groups",
            Deadline(limit("timeout", timeout)),
        )
        found = {group.group: group for answer in answers for group in answer.groups}
        return [GroupSummary(name, found[name].state, found[name].members) for name in sorted(found)]

    async def describe(self, group: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> GroupDescription:
        """Return a group's members, committed offsets and lag.

        Raises:
            UnknownGroup: the group does not exist.
        """
        deadline = Deadline(limit("timeout", timeout))
        request = pb.DescribeGroupRequest(group=group)

        async def call(connection: Connection, seconds: float) -> pb.DescribeGroupResponse:
            return await connection.groups.DescribeGroup(request, timeout=seconds)

        answer = await self._ask(group, call, deadline)
        committed = {
            TopicPartition(entry.partition.topic, entry.partition.partition): Offset(
                entry.offset, entry.leader_epoch or None
            )
            for entry in answer.offsets
            if entry.offset >= 0
        }
        topics = {tp.topic for tp in committed} | {topic for member in answer.members for topic in member.topics}
        topics |= {one.partition.topic for one in answer.backlogs} | {one.partition.topic for one in answer.missed}
        missed = {(one.partition.topic, one.partition.partition): one.records for one in answer.missed}
        backlogs = {(one.partition.topic, one.partition.partition): one for one in answer.backlogs if one.offset >= 0}

        def with_counts(at: GroupOffset) -> GroupOffset:
            if (found := backlogs.get((at.topic, at.partition))) is None:
                return replace(at, missed=missed.get((at.topic, at.partition), 0))
            return replace(at, offset=found.offset, lag=found.unsettled, missed=found.missed)

        parts = await asyncio.gather(*(self._progress(topic, committed, deadline) for topic in sorted(topics)))
        return GroupDescription(
            group=group,
            state=answer.state,
            group_epoch=answer.group_epoch,
            members=tuple(_member(member) for member in answer.members),
            offsets=tuple(with_counts(offset) for part in parts for offset in part),
        )

    async def _progress(
        self, topic: str, committed: Mapping[TopicPartition, Offset], deadline: Deadline
    ) -> builtins.list[GroupOffset]:
        try:
            known = await self._cluster.topic(topic, deadline.left())
            latest = await list_offsets(self._cluster, known, None, "latest", deadline)
            starts = await list_offsets(self._cluster, known, list(latest), "earliest", deadline)

            async def progress(partition: int, end: Offset) -> GroupOffset:
                at = committed.get(TopicPartition(topic, partition))
                unread = 0 if at is None else await self._first_unread(known, partition, at, end, deadline)
                lag = max(0, end.offset - max(unread, starts[partition].offset))  # deleted records are no lag
                return GroupOffset(topic, partition, None if at is None else at.offset, end.offset, lag)

            return await asyncio.gather(*(progress(partition, end) for partition, end in latest.items()))
        except QuorumlogError as error:
            if error.code == "UNKNOWN_TOPIC":
                return []  # deleted; its committed offsets mean nothing any more
            raise

    async def _first_unread(
        self, topic: Topic, partition: int, committed: Offset, end: Offset, deadline: Deadline
    ) -> int:
        """Return the committed offset, or the earlier one at which a recovery has replaced the log since."""
        if committed.leader_epoch in (None, end.leader_epoch):
            return committed.offset
        beyond = Offset(end.offset + 1, committed.leader_epoch)
        parted = await parting_offset(self._cluster, topic, partition, beyond, deadline)
        return committed.offset if parted is None else min(committed.offset, parted)

    async def reset(
        self,
        group: str,
        topic: str,
        *,
        to: Where | Mapping[int, int],
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> dict[int, int]:
        """Set a group's committed offsets in one topic, and return them by partition.

        Args:
            group: the group's name. It is created if it does not exist.
            topic: the topic's name.
            to: "earliest", "latest", a time, or `{partition: offset}`.
            timeout: for the whole call.

        Raises:
            GroupNotEmpty: the group has members. Stop them first.
        """
        deadline = Deadline(limit("timeout", timeout))
        with needing("read", group):
            known = await self._cluster.topic(topic, deadline.left())
        if isinstance(to, Mapping):
            ends = await list_offsets(self._cluster, known, to, "latest", deadline)
            if beyond := [partition for partition, offset in to.items() if offset > ends[partition].offset]:
                _log.warning(
                    "group %r is reset beyond the end of %s%s: its consumers will get OffsetOutOfRange",
                    group,
                    topic,
                    beyond,
                )
            offsets = {
                partition: Offset(offset, ends[partition].leader_epoch if offset <= ends[partition].offset else None)
                for partition, offset in to.items()
            }
        else:
            position = to_start("to", to, "to={0: 5}")
            offsets = dict(await list_offsets(self._cluster, known, None, position, deadline))
        request = pb.CommitOffsetsRequest(
            group=group,
            offsets=[
                pb.OffsetAndEpoch(
                    partition=pb.TopicPartition(topic_id=known.topic_id, topic=topic, partition=partition),
                    offset=offset,
                    leader_epoch=leader_epoch,
                )
                for partition, (offset, leader_epoch) in offsets.items()
            ],
        )

        async def call(connection: Connection, seconds: float) -> pb.CommitOffsetsResponse:
            answer = await connection.groups.CommitOffsets(request, timeout=seconds)
            for result in answer.results:
                if result.HasField("error") and result.error.code != pb.OK:
                    raise from_wire(result.error)
            return answer

        with needing("read"):
            await self._ask(group, call, deadline)
        return {partition: at.offset for partition, at in offsets.items()}

    async def delete(self, group: str, *, topic: str | None = None, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Delete a group and its committed offsets.

        Args:
            group: the group's name.
            topic: delete only its offsets in this topic. A consumer group's members may go on reading other topics.
            timeout: for the whole call.

        Raises:
            UnknownGroup: the group does not exist, or has no offsets in `topic`.
            GroupNotEmpty: the group has members. Stop them first.
        """

        async def call(connection: Connection, seconds: float) -> pb.DeleteGroupResponse:
            if topic is None:
                return await connection.groups.DeleteGroup(pb.DeleteGroupRequest(group=group), timeout=seconds)
            request = pb.DeleteOffsetsRequest(group=group, topic=topic)
            return await connection.groups.DeleteOffsets(request, timeout=seconds)

        try:
            with needing("delete"):
                await self._ask(group, call, Deadline(limit("timeout", timeout)))
        except UnknownGroup as error:
            if error.outcome is not Outcome.UNKNOWN:  # otherwise an earlier attempt has deleted it
                raise

    async def _ask(self, group: str, call: Call[_A], deadline: Deadline) -> _A:
        """Ask the coordinator of a group, wherever it moves to meanwhile."""
        coordinator = await find_coordinator(self._cluster, group, deadline.left())

        def learn(address: str) -> None:
            nonlocal coordinator
            coordinator = address

        return await self._cluster.ask_leader(
            lambda: coordinator, call, deadline.left(), learn=learn, who_leads=who_coordinates(group)
        )


def _member(member: pb.GroupMember) -> MemberDescription:
    return MemberDescription(
        member_id=member.member_id,
        client_id=member.client_id,
        member_epoch=member.member_epoch,
        topics=tuple(member.topics),
        owned=tuple(TopicPartition(tp.topic, tp.partition) for tp in member.owned),
        releasing=tuple(TopicPartition(tp.topic, tp.partition) for tp in member.releasing),
        protocol="kafka" if member.kafka else "grpc",
    )
