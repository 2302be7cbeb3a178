"""Kafka's consumer protocol (KIP-848): members of native groups that poll with heartbeats and have no session."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, override
from weakref import WeakValueDictionary

from quorumlog.node.groups.coordinator import GroupCoordinator
from quorumlog.node.groups.group import RANGE, UNIFORM, Group, Member
from quorumlog.node.groups.kafka.errors import GroupError, retry_if_switched
from quorumlog.node.groups.kafka.messages import Heartbeat, HeartbeatResult
from quorumlog.node.groups.kafka.patterns import TopicPattern
from quorumlog.node.groups.requests import refuse_growth
from quorumlog.node.groups.state import Result, kafka_error
from quorumlog.node.groups.targets import unheard_of
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import AddMember, GroupCommand, KafkaMember, ReleasePartitions, RemoveMembers
from quorumlog.proto.names import NAME_CHARACTERS_MAX

JOIN_EPOCH: Final = 0
LEAVE_EPOCH: Final = -1
STATIC_LEAVE_EPOCH: Final = -2
INTERVAL_MS: Final = 1000
RECONCILING_INTERVAL_MS: Final = 200

Reply = Callable[[HeartbeatResult], None]


class _Refused(Exception):
    def __init__(self, error: GroupError, message: str) -> None:
        self.result = HeartbeatResult(error, message)


@dataclass(slots=True)
class _Client:
    """What this coordinator knows of a member's process."""

    may_own: frozenset[TopicPartition]
    """What it last reported, and what it was told since. Only other partitions can be released."""
    reported: frozenset[TopicPartition] | None = None
    asked_to_report: bool = False
    revoking_since: float | None = None
    pattern: TopicPattern | None = None
    """Keeps the pattern in the coordinator's cache."""
    synced: list[TopicPartition] | None = None
    """What the last SyncGroup gave a classic member."""


class HeartbeatCoordinator(GroupCoordinator):
    """Adds ConsumerGroupHeartbeat to the native coordinator."""

    _catalogue_version = 0

    @cached_property
    def _clients(self) -> dict[tuple[str, str], _Client]:
        return {}

    @cached_property
    def _patterns(self) -> WeakValueDictionary[str, TopicPattern]:
        return WeakValueDictionary()

    @override
    def on_leadership(self, is_leader: bool, now: float) -> None:
        """See `GroupCoordinator`."""
        if is_leader != self._leading:
            self._clients.clear()
        super().on_leadership(is_leader, now)

    @override
    def on_catalogue_changed(self, now: float, topics: Collection[str] | None = None) -> None:
        """See `GroupCoordinator`."""
        self._catalogue_version += 1
        super().on_catalogue_changed(now, topics)

    @override
    def _follow_up(self, group: str, result: Result) -> None:
        for member_id in () if isinstance(result, pb.Error) else result.removed:
            self._clients.pop((group, member_id), None)
        super()._follow_up(group, result)

    def consumer_heartbeat(self, name: str, beat: Heartbeat, reply: Reply, now: float) -> None:
        """Join, leave, change the subscription or acknowledge an assignment. Replies once that is stored."""
        self._now = now
        if beat.sender.generation == JOIN_EPOCH and not beat.sender.member_id:
            beat = replace(beat, sender=beat.sender._replace(member_id=f"{self._rng.getrandbits(128):032x}"))
        member_id, _, epoch = beat.sender
        try:
            self._check_fields(beat)
            member = self._identify(name, beat)
            kafka = _updated(member, beat)
            if epoch <= LEAVE_EPOCH and not kafka.away:
                left = HeartbeatResult(GroupError.NONE, None, member_id, epoch)
                self._remove_now(name, [member_id], "left", lambda error: reply(replace(left, error=error)))
                return
            pattern = self._pattern(kafka.topic_regex)
            topics = self._subscribed(kafka, pattern, member.topics if member is not None else ())
            if beat.sees is not None:
                named = set(kafka.topic_names)
                topics = tuple(topic for topic in topics if topic in named or beat.sees(topic))
            changed = member is None or (member.kafka, member.topics) != (kafka, topics)
            if changed:
                self._check_room(name, member_id, topics)
        except _Refused as refused:
            reply(refused.result)
            return
        if not changed:
            self._reconcile(name, beat, pattern, reply)
            return
        add = AddMember(
            member_id=member_id,
            client_id=beat.client_id,
            topics=topics,
            session_timeout_ms=beat.classic.session_timeout_ms
            if beat.classic
            else beat.share_timeout_ms or round(self._settings.kafka_session_timeout_seconds * 1000),
            kafka=kafka,
        )
        adding = self._adding.setdefault(name, {})
        adding[member_id] = len(topics)

        def added(error: GroupError) -> None:
            del adding[member_id]
            if not adding and self._adding.get(name) is adding:
                del self._adding[name]
            if error:
                reply(HeartbeatResult(retry_if_switched(error)))
            else:
                self._reconcile(name, beat, pattern, reply)

        self._write(GroupCommand(group=name, add_member=add), added)

    def _refuse_fields(self, beat: Heartbeat) -> HeartbeatResult | None:
        """Why a heartbeat is invalid in any group."""
        try:
            self._check_fields(beat)
            self._pattern(beat.topic_regex or "")
        except _Refused as refused:
            return refused.result
        return None

    def _check_fields(self, beat: Heartbeat) -> None:
        member_id, instance_id, epoch = beat.sender
        longest = self._settings.kafka_id_characters_max
        subscribes = beat.topic_names is not None or beat.topic_regex is not None
        lowest = LEAVE_EPOCH if beat.share_timeout_ms else STATIC_LEAVE_EPOCH
        if (not member_id and epoch != JOIN_EPOCH) or epoch < lowest:
            raise _Refused(GroupError.INVALID_REQUEST, "the member id is empty or the member epoch is invalid")
        if epoch == JOIN_EPOCH and (beat.rebalance_timeout_ms is None or not subscribes):
            raise _Refused(GroupError.INVALID_REQUEST, "a first heartbeat needs a rebalance timeout and a subscription")
        if max(map(len, (member_id, instance_id, beat.client_id, beat.rack_id or ""))) > longest:
            raise _Refused(GroupError.INVALID_REQUEST, f"an id is longer than {longest} characters")
        if any(len(topic) > NAME_CHARACTERS_MAX for topic in beat.topic_names or ()):
            raise _Refused(GroupError.INVALID_REQUEST, f"a topic name is longer than {NAME_CHARACTERS_MAX} characters")
        if beat.assignor not in (None, UNIFORM, RANGE):
            raise _Refused(GroupError.UNSUPPORTED_ASSIGNOR, f"set group.remote.assignor to {UNIFORM} or {RANGE}")

    def _identify(self, name: str, beat: Heartbeat) -> Member | None:
        """The sender, or None for a new member."""
        member_id, instance_id, epoch = beat.sender
        group = self.state.groups.get(name) or Group(name)
        if member_id in self._adding.get(name, ()) or self._liveness.is_removing(name, member_id):
            raise _Refused(GroupError.COORDINATOR_NOT_AVAILABLE, "another change of this member is being stored")
        member = group.members.get(member_id)
        if member is None and epoch == JOIN_EPOCH:
            return None
        if member is None and group.static_member(instance_id) is not None:
            raise _Refused(GroupError.FENCED_INSTANCE_ID, "another member has this group.instance.id")
        if member is None or member.kafka is None:
            raise _Refused(GroupError.UNKNOWN_MEMBER_ID, "the member was removed from the group, or never joined")
        if epoch > member.member_epoch or (epoch > 0 and member.kafka.away):
            raise _Refused(GroupError.FENCED_MEMBER_EPOCH, "give up all partitions and join again")
        return member

    def _pattern(self, regex: str) -> TopicPattern | None:
        if not regex:
            return None
        try:
            return self._patterns.get(regex) or self._patterns.setdefault(regex, TopicPattern(regex))
        except ValueError as error:
            raise _Refused(GroupError.INVALID_REGULAR_EXPRESSION, f"invalid topic pattern: {error}") from None

    def _subscribed(self, kafka: KafkaMember, pattern: TopicPattern | None, before: Collection[str]) -> tuple[str, ...]:
        topics = set(kafka.topic_names)
        if pattern is not None:
            topics |= pattern.matches(self._topics.names(), self._catalogue_version, assume=set(before))
            if not self._freshness.proved:
                topics.update(topic for topic in before if self._topics.by_name(topic) is None)
        return tuple(sorted(topics))

    def _check_room(self, name: str, member_id: str, topics: Collection[str]) -> None:
        if len(topics) > self._settings.topics_max:
            message = f"the subscription has {len(topics)} topics; the limit is {self._settings.topics_max}"
            raise _Refused(GroupError.INVALID_REQUEST, message)
        others = self._subscriptions(name)
        others.pop(member_id, None)
        if (
            full := refuse_growth(pb.GroupJoin(group=name, topics=topics), others.values(), self._settings)
        ) is not None:
            raise _Refused(GroupError.GROUP_MAX_SIZE_REACHED, f"{full.message}; {full.hint}")

    def _reconcile(self, name: str, beat: Heartbeat, pattern: TopicPattern | None, reply: Reply) -> None:
        """Release what the member has given up, then tell it its assignment."""
        member_id, _, epoch = beat.sender
        if (member := self._find(name, member_id)) is None:
            reply(HeartbeatResult(GroupError.UNKNOWN_MEMBER_ID))
            return
        client = self._heard_from(name, member)
        client.pattern = pattern
        if epoch <= JOIN_EPOCH or beat.owned is not None:
            owned = beat.owned if epoch > JOIN_EPOCH else None
            client.reported = frozenset(member.owned).intersection(owned or ())
            client.may_own = client.reported
        releasing = member.releasing()
        if releasing and client.reported is None and not client.asked_to_report:
            # Only the previous coordinator knew what it owns. After this error clients send all fields.
            client.asked_to_report = True
            reply(HeartbeatResult(GroupError.NOT_COORDINATOR))
            return
        # A heartbeat of an earlier epoch may be a delayed one, from before the member got these partitions.
        current = epoch in (JOIN_EPOCH, member.member_epoch)
        held = client.may_own
        if self._freshness.proved:
            held -= unheard_of(releasing, self._topics)  # clients cannot acknowledge a topic that is gone
        released = [partition.stored() for partition in releasing if current and partition not in held]
        overdue = self._is_overdue(member, client, revoking=bool(releasing) and not released)

        def answer(error: GroupError) -> None:
            reply(HeartbeatResult(error) if error else self._tell(name, beat, client))

        if overdue:
            self._remove_now(name, [member_id], "rebalance timeout", answer)
        elif released:
            release = ReleasePartitions(member_id=member_id, member_epoch=member.member_epoch, partitions=released)
            self._write(GroupCommand(group=name, release_partitions=release), answer)
        else:
            answer(GroupError.NONE)

    def _heard_from(self, name: str, member: Member) -> _Client:
        self._vouch(name, member)
        return self._clients.setdefault((name, member.member_id), _Client(frozenset(member.owned)))

    def _is_overdue(self, member: Member, client: _Client, *, revoking: bool) -> bool:
        """Run the member's rebalance timeout while it is `revoking`."""
        if not revoking:
            client.revoking_since = None
            return False
        if client.revoking_since is None:
            client.revoking_since = self._now
        assert member.kafka is not None
        return self._now - client.revoking_since > member.kafka.rebalance_timeout_ms / 1000

    def _tell(self, name: str, beat: Heartbeat, client: _Client) -> HeartbeatResult:
        member_id, _, epoch = beat.sender
        if (member := self._find(name, member_id)) is None:
            return HeartbeatResult(GroupError.UNKNOWN_MEMBER_ID, "the member was removed from the group")
        if epoch == STATIC_LEAVE_EPOCH:
            return HeartbeatResult(GroupError.NONE, None, member_id, epoch)
        group = self.state.groups[name]
        assigned = member.assigned()
        known = epoch == member.member_epoch and client.reported == client.may_own == frozenset(assigned)
        client.may_own = client.may_own.union(assigned)
        settled = group.group_epoch == group.target_epoch and member.owned.keys() == set(member.target)
        interval_ms = INTERVAL_MS if settled else RECONCILING_INTERVAL_MS
        assignment = None if known else assigned
        return HeartbeatResult(GroupError.NONE, None, member_id, member.member_epoch, interval_ms, assignment)

    def _find(self, name: str, member_id: str) -> Member | None:
        group = self.state.groups.get(name)
        member = group.members.get(member_id) if group is not None else None
        return member if member is not None and member.kafka is not None else None

    def _remove_now(self, name: str, member_ids: list[str], reason: str, done: Callable[[GroupError], None]) -> None:
        def removed(error: GroupError) -> None:
            for member_id in member_ids:
                self._liveness.set_removing(name, member_id, False)
            done(error)

        for member_id in member_ids:
            self._liveness.set_removing(name, member_id, True)
        remove = RemoveMembers(member_ids=member_ids, reason=reason)
        self._write(GroupCommand(group=name, remove_members=remove), removed)

    def _write(self, command: GroupCommand, done: Callable[[GroupError], None]) -> None:
        """Unlike `_propose`, this also calls back after a change of leader: a request waits for it."""
        reign = self._reign

        def applied(result: Result) -> None:
            if reign == self._reign:
                self._follow_up(command.group, result)
            done(kafka_error(result) if reign == self._reign else GroupError.NOT_COORDINATOR)

        self._propose_raw(command, applied)


def _updated(member: Member | None, beat: Heartbeat) -> KafkaMember:
    old = KafkaMember(instance_id=beat.sender.instance_id, client_host=beat.client_host)
    if member is not None and member.kafka is not None and beat.sender.generation != JOIN_EPOCH:
        old = member.kafka
    timeout_ms = beat.rebalance_timeout_ms
    return KafkaMember(
        instance_id=old.instance_id,
        client_host=old.client_host,
        assignor=beat.assignor or old.assignor,
        rack_id=old.rack_id if beat.rack_id is None else beat.rack_id,
        rebalance_timeout_ms=old.rebalance_timeout_ms if timeout_ms is None else timeout_ms,
        # A client that closes may unsubscribe first, which must not cost a static member its partitions.
        topic_names=old.topic_names if beat.topic_names is None or _leaves(beat) else sorted(set(beat.topic_names)),
        topic_regex=old.topic_regex if beat.topic_regex is None or _leaves(beat) else beat.topic_regex,
        classic_protocols=[one.name for one in beat.classic.protocols] if beat.classic else (),
        share=bool(beat.share_timeout_ms),
        stream=beat.stream,
        away=beat.sender.generation == STATIC_LEAVE_EPOCH and bool(old.instance_id),
    )


def _leaves(beat: Heartbeat) -> bool:
    return beat.sender.generation < JOIN_EPOCH
