"""Groups with members of both Kafka protocols, so that an application can switch one member at a time.

The first member of the consumer protocol converts a classic group, and the coordinator assigns from then on. A classic
member's JoinGroup reports what it owns, SyncGroup fetches its assignment, and Heartbeat tells it when to do both again.
Its generation is its member epoch. Once only classic members are left, they get the group back.
"""

from collections.abc import Callable
from functools import cached_property
from typing import Final, override

from quorumlog.node.groups.group import Group, Member
from quorumlog.node.groups.kafka import conversion, embedded
from quorumlog.node.groups.kafka.classic_groups import ClassicGroups
from quorumlog.node.groups.kafka.errors import GroupError
from quorumlog.node.groups.kafka.heartbeats import JOIN_EPOCH, HeartbeatCoordinator, Reply
from quorumlog.node.groups.kafka.messages import Heartbeat, HeartbeatResult, Join, JoinResult, Sender, Sync, SyncResult
from quorumlog.node.groups.targets import unheard_of
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.proto.internal_pb2 import ClassicState, GroupCommand

_CLASSIC_ERRORS: Final = {
    GroupError.STALE_MEMBER_EPOCH: GroupError.ILLEGAL_GENERATION,
    GroupError.UNRELEASED_INSTANCE_ID: GroupError.COORDINATOR_LOAD_IN_PROGRESS,
}
_RETRY: Final = HeartbeatResult(GroupError.COORDINATOR_LOAD_IN_PROGRESS, "the classic members are rebalancing")


def classic_error(error: GroupError) -> GroupError:
    """Replace the errors that only the consumer protocol has."""
    return _CLASSIC_ERRORS.get(error, error)


class MixedCoordinator(HeartbeatCoordinator):
    """Takes the membership requests of both protocols."""

    @cached_property
    def classic(self) -> ClassicGroups:
        """The groups that use the classic protocol."""
        return ClassicGroups(self.state, self._propose_raw, self._rng, self._settings)

    @override
    def on_leadership(self, is_leader: bool, now: float) -> None:
        """See `GroupCoordinator`."""
        changed = is_leader != self._leading
        super().on_leadership(is_leader, now)
        if changed:
            self.classic.on_leadership(is_leader, now)

    @override
    def on_tick(self, now: float) -> None:
        """See `GroupCoordinator`."""
        super().on_tick(now)
        self.classic.on_tick(now)

    @cached_property
    def _switching(self) -> set[str]:
        """Groups whose change of protocol is being stored."""
        return set()

    @override
    def consumer_heartbeat(self, name: str, beat: Heartbeat, reply: Reply, now: float) -> None:
        """See `HeartbeatCoordinator`."""
        self._now = now
        classic = self.state.groups[name].classic if name in self.state.groups else None
        if classic is None or not classic.members or beat.sender.generation != JOIN_EPOCH:
            super().consumer_heartbeat(name, beat, reply, now)
        elif (refusal := self._refuse_fields(beat) or self._refuse_conversion(classic)) is not None:
            reply(refusal)
        else:
            # A partition that this node has not heard of would lose its owner.
            self._catch_up(lambda current: self._convert(name, classic, beat, reply) if current else reply(_RETRY))

    def _refuse_conversion(self, classic: ClassicState) -> HeartbeatResult | None:
        why = conversion.obstacle(classic, self._settings)
        if why is not None:
            message = f"the group has members that use the classic protocol, and {why}: stop them first"
            return HeartbeatResult(GroupError.INCONSISTENT_GROUP_PROTOCOL, message)
        return None if classic.phase == ClassicState.STABLE else _RETRY

    def _convert(self, name: str, classic: ClassicState, beat: Heartbeat, reply: Reply) -> None:
        def done(error: GroupError) -> None:
            if error:
                reply(HeartbeatResult(error))
            else:
                self.consumer_heartbeat(name, beat, reply, self._now)

        if name in self._switching or not self._leading:
            reply(_RETRY)
        else:
            self._switch(GroupCommand(group=name, convert_classic=conversion.converted(classic, self._topics)), done)

    def _switch(self, command: GroupCommand, done: Callable[[GroupError], None]) -> None:
        def stored(error: GroupError) -> None:
            self._switching.discard(name := command.group)
            if not error:
                for member in self.state.groups[name].members.values():
                    self._vouch(name, member)
                self.classic.reload(name, self._now)
            done(error)

        self._switching.add(command.group)
        self._write(command, stored)

    def join(self, name: str, join: Join, reply: Callable[[JoinResult], None], now: float) -> None:
        """JoinGroup."""
        if isinstance(new_id := self.classic.admit(join), JoinResult):
            reply(new_id)
        elif (group := self._assigned_here(name)) is None:
            self.classic.join(name, join, new_id, reply, now)
        elif not self._fits(group, join):
            reply(JoinResult(GroupError.INCONSISTENT_GROUP_PROTOCOL))
        elif new_id:
            self._join_as(name, Sender(new_id, join.member.instance_id, JOIN_EPOCH), join, reply, now)
        elif isinstance(
            member := _classic_member(group, sender := Sender(join.member_id, join.member.instance_id)), GroupError
        ):
            reply(JoinResult(member))
        else:
            self._join_as(name, sender._replace(generation=member.member_epoch), join, reply, now)

    def _fits(self, group: Group, join: Join) -> bool:
        if join.protocol_type != embedded.CONSUMER:
            return False
        former = group.members.get(join.member_id) or group.static_member(join.member.instance_id)
        others = (one.classic_protocols for one in group.members.values() if one is not former)
        return bool(conversion.shared_protocols([[one.name for one in join.member.protocols], *filter(None, others)]))

    def _join_as(self, name: str, sender: Sender, join: Join, reply: Callable[[JoinResult], None], now: float) -> None:
        def answer(result: HeartbeatResult) -> None:
            joined = JoinResult(GroupError.NONE, sender.member_id, result.member_epoch, protocol.name)
            reply(JoinResult(classic_error(result.error)) if result.error else joined)

        protocol = join.member.protocols[0]
        member = self._find(name, sender.member_id)
        unknown = unheard_of(member.owned if member else (), self._topics)  # it may have named these
        beat = Heartbeat(
            sender,
            join.member.client_id,
            join.member.client_host,
            rebalance_timeout_ms=join.member.rebalance_timeout_ms,
            topic_names=list(filter(join.sees, embedded.decode_subscription(protocol.metadata))),
            owned=conversion.resolved(embedded.decode_owned(protocol.metadata), self._topics) | unknown,
            classic=join.member,
        )
        self.consumer_heartbeat(name, beat, answer, now)

    def sync(self, name: str, sync: Sync, reply: Callable[[SyncResult], None], now: float) -> None:
        """SyncGroup."""
        self._now = now
        if (group := self._assigned_here(name)) is None:
            self.classic.sync(name, sync, reply, now)
        elif isinstance(member := _classic_member(group, sync.sender), GroupError):
            reply(SyncResult(member))
        elif sync.sender.generation != member.member_epoch:
            reply(SyncResult(GroupError.REBALANCE_IN_PROGRESS))
        else:
            named: dict[str, list[int]] = {}
            synced = self._known_assignment(member)
            self._heard_from(name, member).synced = synced
            for one in synced:
                if (topic := self._topics.by_id(one.topic_id)) is not None and sync.sees(topic.name):
                    named.setdefault(topic.name, []).append(one.partition)
            protocol = sync.protocol or member.classic_protocols[0]
            reply(SyncResult(GroupError.NONE, embedded.encode_assignment(named), embedded.CONSUMER, protocol))

    def heartbeat(self, name: str, sender: Sender, now: float) -> GroupError:
        """The Heartbeat of the classic protocol."""
        self._now = now
        if (group := self._assigned_here(name)) is None:
            return self.classic.heartbeat(name, sender, now)
        if isinstance(member := _classic_member(group, sender), GroupError):
            return member
        if self._liveness.is_removing(name, member.member_id):
            return GroupError.UNKNOWN_MEMBER_ID
        client = self._heard_from(name, member)
        revoking = bool(member.releasing())
        current = (sender.generation, client.synced) == (member.member_epoch, self._known_assignment(member))
        if self._is_overdue(member, client, revoking=revoking):
            self._remove(name, [member.member_id], "rebalance timeout")
        elif name not in self._switching and name not in self._adding and conversion.reverted(group) is not None:
            self._switch(GroupCommand(group=name, revert_to_classic=True), lambda _: None)
        return GroupError.NONE if current and not revoking else GroupError.REBALANCE_IN_PROGRESS

    def _known_assignment(self, member: Member) -> list[TopicPartition]:
        return [one for one in member.assigned() if self._topics.by_id(one.topic_id) is not None]

    def _assigned_here(self, name: str) -> Group | None:
        group = self.state.groups.get(name)
        return group if group is not None and group.members else None


def _classic_member(group: Group, sender: Sender) -> Member | GroupError:
    if (member := group.members.get(sender.member_id)) is None or not member.classic_protocols:
        return (
            GroupError.FENCED_INSTANCE_ID if group.static_member(sender.instance_id) else GroupError.UNKNOWN_MEMBER_ID
        )
    return GroupError.ILLEGAL_GENERATION if sender.generation > member.member_epoch else member
