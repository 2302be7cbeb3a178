"""The coordinator that a node runs: native groups, both of Kafka's group protocols, and Kafka's offset requests."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, override

from quorumlog.node.groups.commits import forget_command
from quorumlog.node.groups.group import CommittedOffset, Group, stored_offset
from quorumlog.node.groups.kafka.embedded import CONSUMER
from quorumlog.node.groups.kafka.errors import GroupError, group_error
from quorumlog.node.groups.kafka.heartbeats import Reply
from quorumlog.node.groups.kafka.messages import (
    BatchResult,
    Heartbeat,
    HeartbeatResult,
    Join,
    JoinResult,
    NamedPartition,
    Offset,
    OffsetsResult,
    Sender,
)
from quorumlog.node.groups.kafka.mixed import MixedCoordinator, classic_error
from quorumlog.node.groups.queries import describe_members
from quorumlog.node.groups.state import Result, group_not_empty, kafka_error, wrong_type
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import DeleteGroup, GroupCommand, KafkaCommit, TransactionControl

_UNKNOWN_PARTITION: Final = GroupError.UNKNOWN_TOPIC_OR_PARTITION


class KafkaCoordinator(MixedCoordinator):
    """Callers check that it leads, and confirm that with a read-index before they read."""

    def is_valid_id(self, name: str) -> bool:
        """Unlike native group names, Kafka's may contain any character."""
        return 0 < len(name) <= self._settings.kafka_id_characters_max

    def is_share_group(self, name: str) -> bool:
        """Whether a share group of this name exists."""
        return name in self.state.groups and self.state.groups[name].share

    def has_heard_from(self, name: str, member_id: str, since: float) -> bool:
        """Whether a member of the consumer protocol has sent a heartbeat after this time."""
        return self._liveness.has_answered(name, member_id, since)

    @override
    def consumer_heartbeat(self, name: str, beat: Heartbeat, reply: Reply, now: float) -> None:
        """Takes ShareGroupHeartbeat too, whose members are given no partitions here."""
        if (group := self.state.groups.get(name)) is not None and group.share != bool(beat.share_timeout_ms):
            error = wrong_type(group)
            reply(HeartbeatResult(group_error(error), f"{error.message}; {error.hint}"))
        else:
            super().consumer_heartbeat(name, beat, reply, now)

    @override
    def join(self, name: str, join: Join, reply: Callable[[JoinResult], None], now: float) -> None:
        """See `MixedCoordinator`."""
        if self.is_share_group(name):
            reply(JoinResult(GroupError.INCONSISTENT_GROUP_PROTOCOL))
        else:
            super().join(name, join, reply, now)

    def refuse_unless_empty(self, name: str) -> pb.Error | None:
        """The error for a share group that has members."""
        group = self.state.groups.get(name)
        return group_not_empty(group) if group is not None and group.share and group.size else None

    def ensure_empty_share_group(
        self, name: str, done: Callable[[pb.Error | None], None], *, is_reset: bool = False
    ) -> None:
        """Create it if need be. This goes through the log, so it also sees the joins that are under way."""
        command = GroupCommand(group=name, ensure_empty_share_group=True, notes_use=is_reset)
        self._propose_raw(command, lambda result: done(result if isinstance(result, pb.Error) else None))

    def delete(self, name: str, reply: Callable[[GroupError], None]) -> None:
        """DeleteGroups, for one group."""
        self._write(GroupCommand(group=name, delete_group=DeleteGroup()), reply)

    def leave(self, name: str, leaving: Sequence[Sender], reply: Callable[[BatchResult], None], now: float) -> None:
        """LeaveGroup, with which administrators also remove members of the consumer protocol."""
        group = self.state.groups.get(name)
        if len(leaving) > self._settings.members_max:
            reply(BatchResult(GroupError.INVALID_REQUEST))
            return
        if group is None or not group.members:
            self.classic.leave(name, leaving, reply, now)
            return
        found = [
            self._find(name, one.member_id) if one.member_id else group.static_member(one.instance_id)
            for one in leaving
        ]
        errors = [GroupError.NONE if member else GroupError.UNKNOWN_MEMBER_ID for member in found]
        if member_ids := [member.member_id for member in found if member]:
            self._remove_now(name, member_ids, "removed", lambda error: reply(BatchResult(error, errors)))
        else:
            reply(BatchResult(GroupError.NONE, errors))

    def offset_commit(
        self,
        name: str,
        sender: Sender,
        offsets: Sequence[Offset],
        reply: Callable[[BatchResult], None],
        now: float,
        transaction: pb.ProducerIdentity | None = None,
    ) -> None:
        """OffsetCommit or TxnOffsetCommit."""
        if len(offsets) > self._settings.commit_partitions_max:
            reply(BatchResult(GroupError.INVALID_COMMIT_OFFSET_SIZE))
            return
        self.classic.heartbeat(name, sender, now)
        self._commit(name, sender, offsets, reply, transaction)

    def _commit(
        self,
        name: str,
        sender: Sender,
        offsets: Sequence[Offset],
        reply: Callable[[BatchResult], None],
        transaction: pb.ProducerIdentity | None,
    ) -> None:
        """Proposes at once: waiting for the catalogue would let a client's next commit overtake this one."""
        commit = KafkaCommit(member_id=sender.member_id, instance_id=sender.instance_id, generation=sender.generation)
        commit.keeps_negative = any(one.offset < 0 for one in offsets)
        checked = [self._check_offset(offset) for offset in offsets]
        for offset, partition in zip(offsets, checked, strict=True):
            if isinstance(partition, TopicPartition):
                epoch = offset.leader_epoch if offset.leader_epoch >= 0 else None
                committed = CommittedOffset(offset.offset, None, offset.metadata, self._wall_ms(), epoch)
                commit.offsets.append(stored_offset(partition, committed))

        def answer(refused: dict[TopicPartition, GroupError]) -> None:
            errors = [one if isinstance(one, GroupError) else refused.get(one, GroupError.NONE) for one in checked]
            self._confirm_unknown([offset[:2] for offset in offsets], errors, reply)

        def for_sender(error: GroupError) -> GroupError:
            member = self._find(name, sender.member_id)
            return classic_error(error) if member is not None and member.classic_protocols else error

        def applied(result: Result) -> None:
            if isinstance(result, pb.Error) or result.fenced:
                reply(BatchResult(for_sender(kafka_error(result))))
            else:
                answer({partition: for_sender(group_error(error)) for partition, error in result.refused})

        if commit.offsets:
            self._propose_raw(GroupCommand(group=name, kafka_commit=commit, transaction=transaction), applied)
        else:
            answer({})

    def control_transaction(self, name: str, control: TransactionControl, done: Callable[[bool], None]) -> None:
        """Begin or end a transaction in a group, of any protocol."""

        def applied(result: Result) -> None:
            if not isinstance(result, pb.Error) and result.changed and self._leading:
                self._follow_up(name, result)
            done(not isinstance(result, pb.Error))

        self._propose_raw(GroupCommand(group=name, transaction_control=control), applied)

    def _check_offset(self, offset: Offset) -> TopicPartition | GroupError:
        if len(offset.metadata.encode()) > self._settings.metadata_size_bytes_max:
            return GroupError.OFFSET_METADATA_TOO_LARGE
        return self.resolve(offset[:2]) or _UNKNOWN_PARTITION

    def _confirm_unknown(
        self, named: Sequence[NamedPartition], errors: Sequence[GroupError], reply: Callable[[BatchResult], None]
    ) -> None:
        """Call partitions unknown only if they still are once the catalogue has caught up. Else the client retries."""
        unknown = [one for one, error in zip(named, errors, strict=True) if error == _UNKNOWN_PARTITION]
        retry = BatchResult(GroupError.COORDINATOR_NOT_AVAILABLE)
        self._hear_of(
            map(self.resolve, unknown),
            lambda: reply(retry if any(map(self.resolve, unknown)) else BatchResult(GroupError.NONE, errors)),
            lambda behind: reply(retry),
        )

    def offset_fetch(
        self,
        name: str,
        wanted: Sequence[NamedPartition] | None,
        reply: Callable[[OffsetsResult], None],
        earliest: Mapping[TopicPartition, int] | None = None,
    ) -> None:
        """OffsetFetch, of all committed partitions where `wanted` is None.

        A named partition without a commit gets its start. That is raised to the partition's `earliest` offset, because
        a client that is out of range would jump to the end.
        """
        if not self._leading:
            reply(OffsetsResult(GroupError.NOT_COORDINATOR))
            return
        if len(wanted or ()) > self._settings.commit_partitions_max:
            reply(OffsetsResult(GroupError.INVALID_REQUEST))
            return

        def answer() -> None:
            group = self.state.groups.get(name) or Group(name)
            named = sorted(self._named(group.offsets)) if wanted is None else dict.fromkeys(wanted)
            unstable = set(self._named(group.unstable()))
            offsets = [self._position(group, one, earliest or {})._replace(unstable=one in unstable) for one in named]
            reply(OffsetsResult(GroupError.NONE, offsets))

        # A stale catalogue must not turn into "nothing committed", which resets the consumer's position.
        partitions = self._partitions_of(name) if wanted is None else map(self.resolve, wanted)
        retry = OffsetsResult(GroupError.COORDINATOR_LOAD_IN_PROGRESS)  # the one error here that all clients retry
        self._hear_of(partitions, answer, lambda behind: reply(retry))

    def _position(self, group: Group, named: NamedPartition, earliest: Mapping[TopicPartition, int]) -> Offset:
        if (partition := self.resolve(named)) is None:
            return Offset(*named)
        if (committed := group.offsets.get(partition)) is None:
            start = group.start(partition)
            return Offset(*named) if start is None else Offset(*named, max(start, earliest.get(partition, 0)))
        epoch = committed.kafka_leader_epoch
        return Offset(*named, committed.offset, -1 if epoch is None else epoch, committed.metadata)

    def offset_delete(self, name: str, named: Sequence[NamedPartition], reply: Callable[[BatchResult], None]) -> None:
        """OffsetDelete, of topics to which no member subscribes."""
        group = self.state.groups.get(name)
        if group is None or len(named) > self._settings.commit_partitions_max:
            reply(BatchResult(GroupError.GROUP_ID_NOT_FOUND if group is None else GroupError.INVALID_REQUEST))
            return
        if group.classic is not None and group.size and group.classic.protocol_type != CONSUMER:
            reply(BatchResult(GroupError.NON_EMPTY_GROUP))
            return
        subscribed = {topic for member in describe_members(group, self._topics) for topic in member.topics}
        checked = [
            GroupError.GROUP_SUBSCRIBED_TO_TOPIC if one[0] in subscribed else self.resolve(one) or _UNKNOWN_PARTITION
            for one in named
        ]

        def applied(result: Result) -> None:
            if isinstance(result, pb.Error):
                reply(BatchResult(group_error(result)))
            else:
                errors = [one if isinstance(one, GroupError) else GroupError.NONE for one in checked]
                self._confirm_unknown(named, errors, reply)

        forget = forget_command([one for one in checked if isinstance(one, TopicPartition)])
        self._propose_raw(GroupCommand(group=name, commit_offsets=forget), applied)

    def resolve(self, named: NamedPartition) -> TopicPartition | None:
        """The partition of this name, if this node knows it."""
        topic = self._topics.by_name(named[0])
        return TopicPartition(topic.topic_id, named[1]) if topic and 0 <= named[1] < topic.partitions else None

    def _named(self, partitions: Iterable[TopicPartition]) -> list[NamedPartition]:
        return [(topic.name, one.partition) for one in partitions if (topic := self._topics.by_id(one.topic_id))]
