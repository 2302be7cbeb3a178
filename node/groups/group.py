"""One consumer group: members, current and target assignments, committed offsets. Only state.py changes it."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.transactions.participant import Participant
from quorumlog.proto import internal_pb2

UNIFORM: Final = "uniform"
RANGE: Final = "range"


@dataclass(slots=True)
class Member:
    """A member of a group.

    `owned` maps each partition it may work on to the member epoch at which it got it (`assigned_epoch`); `target` is
    its target assignment. What it owns outside the target it is releasing. `member_epoch` is the epoch of the target
    behind the latest change of what it owns or releases; a new member begins at the group epoch of its join.
    """

    member_id: str
    client_id: str
    topics: tuple[str, ...]
    session_timeout_ms: int
    member_epoch: int
    owned: dict[TopicPartition, int] = field(default_factory=dict)
    target: tuple[TopicPartition, ...] = ()
    kafka: internal_pb2.KafkaMember | None = None
    restart_key: int = 0
    """Stays the same across the restarts of its program; 0: none."""

    @property
    def classic_protocols(self) -> Sequence[str]:
        """Its assignors, if it speaks Kafka's classic protocol."""
        return () if self.kafka is None else self.kafka.classic_protocols

    def assigned(self) -> list[TopicPartition]:
        """Return the owned partitions that are in its target, sorted."""
        return sorted(self.owned.keys() & set(self.target))

    def releasing(self) -> list[TopicPartition]:
        """Return the owned partitions that it must release, sorted."""
        return sorted(self.owned.keys() - set(self.target))


@dataclass(frozen=True, slots=True)
class CommittedOffset:
    """A committed offset: the next one to consume, and the leader epoch of the last record consumed, where known."""

    offset: int
    leader_epoch: int | None
    metadata: str
    committed_at_ms: int
    kafka_leader_epoch: int | None = None
    mirrored: bool = False


@dataclass(slots=True)
class Group:
    """A consumer group.

    Invariants (`check_invariants`): a partition has at most one owner and is in at most one target;
    `assigned_epoch <= member_epoch <= group_epoch` and `target_epoch <= group_epoch`; a partition that is in a target
    and owned by nobody does not exist (it would have been given), unless it is `unstable`.

    `last_active_hour`: when something happened to it last, by the hours that `GroupsState` counts.
    """

    name: str
    group_epoch: int = 0
    target_epoch: int = 0
    members: dict[str, Member] = field(default_factory=dict)
    offsets: dict[TopicPartition, CommittedOffset] = field(default_factory=dict)
    owners: dict[TopicPartition, str] = field(default_factory=dict)
    last_active_hour: int = 0
    classic: internal_pb2.ClassicState | None = None
    """Set while Kafka's classic protocol is the last one used. Then `members` is empty."""
    transactions: Participant = field(default_factory=Participant, compare=False)
    share: bool = False
    """A share group has neither targets nor offsets: its members read through queues."""
    joined_hour: int | None = None
    """When its first member joined; None if none has since feature level 14."""
    is_kept: bool = False
    """Whether it is never taken for a throw-away group, as after a member has resumed from its commits."""
    self_assigned_hour: int | None = None
    """Since when Kafka consumers that assign their own partitions have committed. A member ends it."""
    missed: dict[TopicPartition, internal_pb2.MissedRecords] = field(default_factory=dict)
    """The partitions whose records were deleted before it had committed them."""
    starts: dict[bytes, internal_pb2.TopicStarts] = field(default_factory=dict)
    """By topic id, for each topic that it has subscribed to or committed in. See `starts.py`."""
    had_commits: bool = False
    """Whether its starts count even without `offsets`: its commits were in a deleted topic, or in another cluster."""
    choosers: dict[TopicPartition, internal_pb2.StartChooser] = field(default_factory=dict)
    """Which member has chosen each of its `chosen` starts. Empty once it has committed."""

    def position(self, partition: TopicPartition) -> int | None:
        """The offset from which it goes on in a partition; None if its consumers would choose one."""
        committed = self.offsets.get(partition)
        if committed is None:
            # Consumers that assign their own partitions may never read this one.
            return self.start(partition) if self.self_assigned_hour is None else None
        return None if committed.offset < 0 else committed.offset

    def start(self, partition: TopicPartition) -> int | None:
        """Where it goes on in a partition without a commit. A group that never commits keeps no position."""
        start = None if partition in self.offsets else self.stored_start(partition)
        return start if start is not None and self.has_committed() else None

    def stored_start(self, partition: TopicPartition) -> int | None:
        """A partition's start, whether or not it counts."""
        starts = self.starts.get(partition.topic_id)
        if starts is None:
            return None
        for offsets in starts.empty, starts.chosen:
            if partition.partition in offsets:
                return offsets[partition.partition]
        return 0 if 0 < starts.partitions <= partition.partition else None

    def has_committed(self) -> bool:
        """Whether it has committed anywhere."""
        return self.had_commits or any(one.offset >= 0 for one in self.offsets.values())

    def topic_ids(self) -> set[bytes]:
        """The topics that it is known to read, with or without members. Some may be deleted."""
        return {partition.topic_id for partition in self.offsets}.union(self.starts)

    def note_member(self, hour: int, *, is_new_group: bool) -> None:
        """Call before a member joins, changes or leaves."""
        self.self_assigned_hour = None
        if self.size:
            self.is_kept |= self.joined_hour is None  # its members are from before this was recorded
        elif self.offsets or (self.share and not is_new_group):
            self.is_kept = True
        else:
            self.joined_hour = hour

    def note_outside_commit(self, hour: int) -> None:
        """Call before a Kafka client commits that is no member."""
        if self.joined_hour is not None:
            self.is_kept = True  # an operator has reset it
        elif self.self_assigned_hour is None:
            self.self_assigned_hour = hour

    def has_expired(self, hours: int, retention_hours: int) -> bool:
        """Whether it has been unused for longer than the retention."""
        return not self.size and not self.transactions.open and self.last_active_hour < hours - retention_hours

    @property
    def size(self) -> int:
        """The number of members, in whichever protocol."""
        return len(self.members if self.classic is None else self.classic.members)

    def assignor(self) -> str:
        """Return the server-side assignor that most members ask for."""
        votes = [member.kafka.assignor for member in self.members.values() if member.kafka is not None]
        return RANGE if votes.count(RANGE) > votes.count(UNIFORM) else UNIFORM

    def static_member(self, instance_id: str) -> Member | None:
        """Return the member that has this `group.instance.id`."""
        members = self.members.values() if instance_id else ()
        return next((one for one in members if one.kafka is not None and one.kafka.instance_id == instance_id), None)

    def unstable(self) -> set[TopicPartition]:
        """Return the partitions whose offsets an open transaction may still change. Nobody may start from those."""
        return {
            TopicPartition.of(offset.partition) for one in self.transactions.open.values() for offset in one.offsets
        }

    def give_free(self) -> list[str]:
        """Give partitions that nobody owns to the members whose target they are; return the ids of those members."""
        for member in self.members.values():
            if member.kafka is not None and member.kafka.away:  # it has stopped, and would never release
                for partition in member.releasing():
                    del member.owned[partition], self.owners[partition]
        gained = []
        unstable = self.unstable()
        for member_id in sorted(self.members):
            member = self.members[member_id]
            free = [
                partition for partition in member.target if partition not in self.owners and partition not in unstable
            ]
            if not free:
                continue
            member.member_epoch = max(member.member_epoch, self.target_epoch)
            for partition in free:
                member.owned[partition] = member.member_epoch
                self.owners[partition] = member_id
            gained.append(member_id)
        return gained

    def is_settled(self) -> bool:
        """Whether there is a target for the present epoch and every member has reached it."""
        if self.share:
            return True
        if self.classic is not None:
            return self.classic.phase == internal_pb2.ClassicState.STABLE
        return self.group_epoch == self.target_epoch and all(
            len(member.owned) == len(member.target) and not member.releasing() for member in self.members.values()
        )

    def describe_state(self) -> str:
        """Return the word that clients are shown: empty, stable or assigning."""
        if not self.size:
            return "empty"
        return "stable" if self.is_settled() else "assigning"

    def check_invariants(self) -> None:
        """Assert the invariants in the class docstring."""
        assert self.target_epoch <= self.group_epoch, f"{self.name}: a target for an epoch to come"
        assert self.classic is None or not self.members, f"{self.name}: members of two protocols"
        owners: dict[TopicPartition, str] = {}
        targets: dict[TopicPartition, str] = {}
        for member_id, member in self.members.items():
            assert member.member_epoch <= self.group_epoch, f"{self.name}: {member_id} is ahead of its group"
            for partition, assigned_epoch in member.owned.items():
                assert assigned_epoch <= member.member_epoch, f"{self.name}: {partition} was given by a later epoch"
                assert owners.setdefault(partition, member_id) == member_id, f"{self.name}: {partition} has two owners"
            for partition in member.target:
                assert targets.setdefault(partition, member_id) == member_id, (
                    f"{self.name}: {partition} is targeted twice"
                )
        assert owners == self.owners, f"{self.name}: the owners kept are not the owners there are"
        assert targets.keys() <= owners.keys() | self.unstable(), f"{self.name}: a free partition was not given"

    def stored(self) -> internal_pb2.GroupState:
        """Return the stored form; equal groups give equal messages."""
        return internal_pb2.GroupState(
            group=self.name,
            group_epoch=self.group_epoch,
            target_epoch=self.target_epoch,
            members=[_stored_member(self.members[member_id]) for member_id in sorted(self.members)],
            offsets=[stored_offset(partition, self.offsets[partition]) for partition in sorted(self.offsets)],
            last_active_hour=self.last_active_hour,
            classic=self.classic,
            share=self.share,
            joined_hour=self.joined_hour,
            is_kept=self.is_kept,
            self_assigned_hour=self.self_assigned_hour,
            missed=[self.missed[partition] for partition in sorted(self.missed)],
            starts=[self.starts[topic_id] for topic_id in sorted(self.starts)],
            had_commits=self.had_commits,
            choosers=[self.choosers[partition] for partition in sorted(self.choosers)],
            transactions=self.transactions.stored(),
        )

    @classmethod
    def of(cls, state: internal_pb2.GroupState) -> Group:
        """Return the group that `stored` wrote."""
        group = cls(state.group, state.group_epoch, state.target_epoch, last_active_hour=state.last_active_hour)
        group.classic = state.classic if state.HasField("classic") else None
        group.share = state.share
        group.joined_hour = state.joined_hour if state.HasField("joined_hour") else None
        group.is_kept = state.is_kept
        group.self_assigned_hour = state.self_assigned_hour if state.HasField("self_assigned_hour") else None
        group.missed = {TopicPartition.of(one.partition): one for one in state.missed}
        group.starts = {one.topic_id: one for one in state.starts}
        group.had_commits = state.had_commits
        group.choosers = {TopicPartition.of(one.partition): one for one in state.choosers}
        group.transactions = Participant(state.transactions)
        for stored in state.members:
            member = Member(
                member_id=stored.member_id,
                client_id=stored.client_id,
                topics=tuple(stored.topics),
                session_timeout_ms=stored.session_timeout_ms,
                member_epoch=stored.member_epoch,
                owned={TopicPartition.of(owned.partition): owned.assigned_epoch for owned in stored.owned},
                target=tuple(TopicPartition.of(partition) for partition in stored.target),
                kafka=stored.kafka if stored.HasField("kafka") else None,
                restart_key=stored.restart_key,
            )
            group.members[member.member_id] = member
            group.owners.update(dict.fromkeys(member.owned, member.member_id))
        for offset in state.offsets:
            group.offsets[TopicPartition.of(offset.partition)] = loaded_offset(offset)
        return group


def stored_offset(partition: TopicPartition, committed: CommittedOffset) -> internal_pb2.CommittedOffset:
    """Return the stored form of a committed offset."""
    return internal_pb2.CommittedOffset(
        partition=partition.stored(),
        offset=committed.offset,
        leader_epoch=committed.leader_epoch,
        metadata=committed.metadata,
        committed_at_ms=committed.committed_at_ms,
        kafka_leader_epoch=committed.kafka_leader_epoch,
        mirrored=committed.mirrored,
    )


def loaded_offset(stored: internal_pb2.CommittedOffset) -> CommittedOffset:
    """Return the committed offset that `stored` holds."""
    return CommittedOffset(
        offset=stored.offset,
        leader_epoch=stored.leader_epoch if stored.HasField("leader_epoch") else None,
        metadata=stored.metadata,
        committed_at_ms=stored.committed_at_ms,
        mirrored=stored.mirrored,
        kafka_leader_epoch=stored.kafka_leader_epoch if stored.HasField("kafka_leader_epoch") else None,
    )


def stored_target(member_id: str, partitions: Iterable[TopicPartition]) -> internal_pb2.MemberTarget:
    """Return the command's form of one member's target."""
    return internal_pb2.MemberTarget(
        member_id=member_id, partitions=[partition.stored() for partition in sorted(partitions)]
    )


def _stored_member(member: Member) -> internal_pb2.MemberState:
    return internal_pb2.MemberState(
        member_id=member.member_id,
        client_id=member.client_id,
        topics=member.topics,
        session_timeout_ms=member.session_timeout_ms,
        member_epoch=member.member_epoch,
        owned=[
            internal_pb2.OwnedPartition(partition=partition.stored(), assigned_epoch=member.owned[partition])
            for partition in sorted(member.owned)
        ],
        target=[partition.stored() for partition in member.target],
        kafka=member.kafka,
        restart_key=member.restart_key,
    )
