"""The state machine of a `__groups` partition: many groups, and the commands that move them.

Why two members can never both commit a partition: a commit is accepted only from the partition's owner, at an epoch
between the one at which the owner got it and the owner's present one; a partition has one owner, which changes only by
a committed release or removal; and a partition that comes back to a former owner comes under a later epoch, so that a
delayed commit from its earlier ownership is refused.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass

from quorumlog.common.findings.archives import is_archive_group
from quorumlog.node.groups.group import Group, Member, loaded_offset, stored_offset
from quorumlog.node.groups.index import GroupIndex
from quorumlog.node.groups.kafka.conversion import reverted
from quorumlog.node.groups.kafka.errors import GroupError, group_error
from quorumlog.node.groups.kafka.fencing import fence_commit, fence_transactional_commit
from quorumlog.node.groups.kafka.messages import Sender
from quorumlog.node.groups.missed import count_missed, discount_processed, find_overtaken
from quorumlog.node.groups.starts import copy_start, drop_abandoned_starts, forget_starts, store_starts
from quorumlog.node.groups.topics import TopicPartition
from quorumlog.node.util.state_machine import UnknownCommand, parse_whole
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.errors import make_error

NO_OFFSET = -1
"""In a commit: forget the partition. In an answer: nothing is committed."""

_FOR_ANY_TYPE = ("remove_members", "delete_group", "expire_groups", "count_missed", "transaction_control")
CHANGED_GROUPS = 64
"""How many changed groups are left for the next snapshot to encode. It blocks the event loop while it does so."""


@dataclass(frozen=True, slots=True)
class GroupChange:
    """What one applied command did.

    `changed` are the members (sorted) whose owned or releasing partitions are other than before: the coordinator tells
    them. `removed` are the members that are gone. `refused` says, for a commit, which partitions were not accepted and
    why; all others were. `fenced` says why the command of a Kafka client was refused as a whole.
    """

    group: str
    changed: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    refused: tuple[tuple[TopicPartition, pb.Error], ...] = ()
    fenced: GroupError = GroupError.NONE


Result = GroupChange | pb.Error


def kafka_error(result: Result) -> GroupError:
    """Return the outcome of a command for a Kafka client."""
    return group_error(result) if isinstance(result, pb.Error) else result.fenced


class GroupsState:
    """The groups of one `__groups` partition, by name.

    `hours` is how long coordinators have led here, by their own count. Groups expire by it and not by the time of day:
    a clock that is days ahead for a moment must not delete the offsets of groups that happen to be empty.
    """

    def __init__(self) -> None:
        self.groups: dict[str, Group] = {}
        self.index = GroupIndex()
        self.hours = 0
        self._stored: dict[str, bytes] = {}
        """Groups as a snapshot has them, without those that have changed since they were encoded."""
        self._changed: dict[str, None] = {}
        """The others, in the order of their last changes."""
        self._credit = 0
        self._handlers: dict[str, Callable[[internal_pb2.GroupCommand], Result]] = {
            "add_member": self._add_member,
            "remove_members": self._remove_members,
            "set_target": self._set_target,
            "release_partitions": self._release_partitions,
            "commit_offsets": self._commit_offsets,
            "delete_group": self._delete_group,
            "expire_groups": self._expire_groups,
            "count_missed": self._count_missed,
            "set_classic": self._set_classic,
            "convert_classic": self._convert_classic,
            "revert_to_classic": self._revert_to_classic,
            "ensure_empty_share_group": self._ensure_empty_share_group,
            "kafka_commit": self._kafka_commit,
            "transaction_control": self._control_transaction,
        }

    def decode(self, payload: bytes) -> internal_pb2.GroupCommand:
        """Read a command; see `StateMachine.decode`."""
        command = parse_whole(internal_pb2.GroupCommand(), payload, "a command of __groups")
        if command.WhichOneof("command") is None:
            raise UnknownCommand("a command of __groups has no known operation; a later version may have written it")
        return command

    def apply(self, index: int, command: internal_pb2.GroupCommand) -> Result:
        """Apply a command that `decode` returned; see `StateMachine.apply`."""
        kind = command.WhichOneof("command")
        assert kind is not None, "decode lets no empty command through"
        if kind not in _FOR_ANY_TYPE and (group := self.groups.get(command.group)) is not None:
            share = kind == "ensure_empty_share_group" or command.add_member.kafka.share
            if share != group.share:
                return wrong_type(group)
        self._stored.pop(command.group, None)
        if kind == "store_starts":
            return self._store_starts(command)
        self._changed.pop(command.group, None)
        handler = self._handlers[kind]
        result = self._in_transaction(handler, command) if command.HasField("transaction") else handler(command)
        if command.group in self.groups:
            if not isinstance(result, pb.Error) and not result.fenced:
                self.groups[command.group].last_active_hour = self.hours
                self.groups[command.group].is_kept |= command.continues
            if self.groups[command.group].missed:
                commits = (*command.commit_offsets.offsets, *command.kafka_commit.offsets)
                discount_processed(self.groups[command.group], commits)
            drop_abandoned_starts(self.groups[command.group])
            self.index.touch(self.groups[command.group])
            self._changed[command.group] = None
            self._encode_ahead(1 + len(command.commit_offsets.offsets) + len(command.kafka_commit.offsets))
        return result

    def _encode_ahead(self, credit: int) -> None:
        """Encode the groups that have been idle for longest, so that a snapshot need not do thousands at once. The work
        is proportional to the commits: it keeps up with new groups, and about doubles the cost of applying.
        """
        self._credit = self._credit + credit if len(self._changed) > CHANGED_GROUPS else 0
        while len(self._changed) > CHANGED_GROUPS:
            group = self.groups[next(iter(self._changed))]
            cost = 1 + len(group.offsets) + group.size + 2 * len(group.owners)  # owned, and in a target
            if self._credit < cost:
                return
            self._credit -= cost
            del self._changed[group.name]
            self._stored[group.name] = _encode(group)

    def snapshot(self) -> bytes:
        """Return the whole state; see `StateMachine.snapshot`."""
        for name in self.groups.keys() - self._stored.keys():
            self._stored[name] = _encode(self.groups[name])
        self._changed.clear()
        groups = [self._stored[name] for name in sorted(self.groups)]
        state = internal_pb2.GroupsSnapshot(groups=groups, hours=self.hours)
        return state.SerializeToString(deterministic=True)

    def restore(self, data: bytes) -> None:
        """Replace the state; see `StateMachine.restore`."""
        what = "a snapshot of __groups"
        snapshot = parse_whole(internal_pb2.GroupsSnapshot(), data, what)
        states = [parse_whole(internal_pb2.GroupState(), stored, what) for stored in snapshot.groups]
        self.hours = snapshot.hours
        self.groups = {state.group: Group.of(state) for state in states}
        self.index = GroupIndex(self.groups.values())
        self._stored = {state.group: stored for state, stored in zip(states, snapshot.groups, strict=True)}
        self._changed.clear()

    def digest(self) -> bytes:
        """Return a hash of the state; see `StateMachine.digest`."""
        return hashlib.sha256(self.snapshot()).digest()

    def check_invariants(self) -> None:
        """Assert each group's invariants."""
        for group in self.groups.values():
            group.check_invariants()
            listed = self.index.in_use if group.size or group.transactions.open else self.index.empty
            assert listed.get(group.name) is group, f"{group.name}: the index is out of date"
        assert len(self.index.in_use) + len(self.index.empty) == len(self.groups), "the index has a deleted group"
        assert self.index.archives.keys() == set(filter(is_archive_group, self.groups)), "the index is out of date"
        for name, stored in self._stored.items():
            assert stored == _encode(self.groups[name]), f"{name}: a snapshot would not have its latest state"

    # -- membership ---------------------------------------------------------------------------------------------------

    def _add_member(self, command: internal_pb2.GroupCommand) -> Result:
        add = command.add_member
        kafka = add.kafka if add.HasField("kafka") else None
        if not add.member_id or (not add.topics and kafka is None):
            return _inconsistent(f"a member of group {command.group!r} has no id or subscribes to nothing")
        group = self.groups.get(command.group)
        is_new_group = group is None
        if group is None:
            group = Group(command.group, share=add.kafka.share)
            self.groups[command.group] = group
        if group.classic is not None and group.size:
            fenced = GroupChange(group.name, fenced=GroupError.INCONSISTENT_GROUP_PROTOCOL)
            return _has_classic_members(group) if kafka is None else fenced
        if command.notes_use:
            group.note_member(self.hours, is_new_group=is_new_group)
        group.classic = None
        replaced: tuple[str, ...] = ()
        if (former := group.static_member(add.kafka.instance_id)) is not None and former.member_id != add.member_id:
            # A static classic member stops without sending LeaveGroup.
            if not (former.classic_protocols or (former.kafka and former.kafka.away)) or add.member_id in group.members:
                return GroupChange(group.name, fenced=GroupError.UNRELEASED_INSTANCE_ID)
            # A static member has restarted: it keeps its partitions under its new id.
            replaced = (former.member_id,)
            group.members[add.member_id] = group.members.pop(former.member_id)
            former.member_id = add.member_id
            group.owners.update(dict.fromkeys(former.owned, add.member_id))
        topics = tuple(sorted(set(add.topics)))
        member = group.members.get(add.member_id)
        if member is None:
            group.group_epoch += 1
            group.members[add.member_id] = Member(
                add.member_id,
                add.client_id,
                topics,
                add.session_timeout_ms,
                group.group_epoch,
                kafka=kafka,
                restart_key=add.restart_key,
            )
            return GroupChange(command.group)
        if member.topics != topics or (member.kafka is not None and member.kafka.assignor != add.kafka.assignor):
            group.group_epoch += 1
            member.topics = topics
        member.client_id = add.client_id
        member.session_timeout_ms = add.session_timeout_ms
        member.kafka = kafka
        member.restart_key = add.restart_key
        return GroupChange(command.group, changed=tuple(group.give_free()), removed=replaced)

    def _ensure_empty_share_group(self, command: internal_pb2.GroupCommand) -> Result:
        group = self.groups.setdefault(command.group, Group(command.group, share=True))
        if group.size:
            return group_not_empty(group)
        group.is_kept |= command.notes_use
        return GroupChange(group.name)

    def _set_classic(self, command: internal_pb2.GroupCommand) -> Result:
        if command.set_classic.generation >= 2**31:
            return _inconsistent(f"the generation of group {command.group!r} does not fit Kafka's protocol")
        group = self.groups.setdefault(command.group, Group(command.group))
        if group.members:
            return GroupChange(group.name, fenced=GroupError.INCONSISTENT_GROUP_PROTOCOL)
        if command.notes_use and (group.size or command.set_classic.members):
            group.note_member(self.hours, is_new_group=False)
        group.classic = command.set_classic
        group.group_epoch = max(group.group_epoch, group.classic.generation)
        return GroupChange(group.name)

    def _convert_classic(self, command: internal_pb2.GroupCommand) -> Result:
        group = self.groups.get(command.group) or Group(command.group)
        convert = command.convert_classic
        classic = group.classic
        new = Group.of(internal_pb2.GroupState(members=convert.members))
        if (
            classic is None
            or not group.is_settled()
            or (classic.generation, set(classic.members)) != (convert.generation, set(new.members))
        ):
            return GroupChange(group.name, fenced=GroupError.COORDINATOR_LOAD_IN_PROGRESS)
        if len(new.owners) != sum(len(member.owned) for member in convert.members):
            return _inconsistent(f"the conversion of group {group.name!r} gives a partition two owners")
        group.classic = None
        group.members = new.members
        group.owners = new.owners
        group.target_epoch = group.group_epoch
        group.group_epoch += 1
        return GroupChange(group.name)

    def _revert_to_classic(self, command: internal_pb2.GroupCommand) -> Result:
        group = self.groups.get(command.group)
        if group is None or (classic := reverted(group)) is None:
            return GroupChange(command.group, fenced=GroupError.INCONSISTENT_GROUP_PROTOCOL)
        group.classic = classic
        group.members = {}
        group.owners = {}
        group.group_epoch = classic.generation
        group.target_epoch = classic.generation
        return GroupChange(group.name, removed=tuple(sorted(classic.members)))

    def _remove_members(self, command: internal_pb2.GroupCommand) -> Result:
        group = self.groups.get(command.group)
        if group is None:
            return unknown_group(command.group)
        removed = [
            member_id for member_id in sorted(set(command.remove_members.member_ids)) if member_id in group.members
        ]
        if not removed:
            return unknown_member(command.group, ", ".join(command.remove_members.member_ids))
        if command.notes_use:
            group.note_member(self.hours, is_new_group=False)
        for member_id in removed:
            for partition in group.members.pop(member_id).owned:
                del group.owners[partition]
        group.group_epoch += 1
        return GroupChange(command.group, changed=tuple(group.give_free()), removed=tuple(removed))

    # -- reconciliation -----------------------------------------------------------------------------------------------

    def _set_target(self, command: internal_pb2.GroupCommand) -> Result:
        group = self.groups.get(command.group)
        if group is None:
            return unknown_group(command.group)
        made_for = command.set_target.group_epoch
        # Members may come and go faster than a commit takes, so a target for an earlier epoch is better than none.
        overtaken = group.target_epoch < made_for < group.group_epoch
        if made_for != group.group_epoch and not overtaken:
            return make_error(
                pb.STALE_MEMBER_EPOCH,
                f"group {group.name!r} is at epoch {group.group_epoch}, but the target assignment is for epoch "
                f"{made_for}",
                hint="the coordinator computes a new target assignment",
            )
        targets: dict[str, tuple[TopicPartition, ...]] = {}
        seen: set[TopicPartition] = set()
        for target in command.set_target.targets:
            named = group.members.get(target.member_id)
            # Kafka clients keep their ids, so this may be a later member than the one that the target means.
            if overtaken and (named is None or (named.kafka is not None and named.member_epoch > made_for)):
                continue  # its share waits for the next target
            partitions = tuple(sorted(TopicPartition.of(stored) for stored in target.partitions))
            if target.member_id not in group.members or target.member_id in targets:
                return _inconsistent(f"the target of group {group.name!r} names member {target.member_id!r} wrongly")
            if len(set(partitions)) != len(partitions) or not seen.isdisjoint(partitions):
                return _inconsistent(f"the target of group {group.name!r} names a partition twice")
            targets[target.member_id] = partitions
            seen.update(partitions)
        if group.target_epoch == group.group_epoch:
            # Members and subscriptions are the same, so it is the partitions of their topics that have changed.
            group.group_epoch += 1
        group.target_epoch = made_for if overtaken else group.group_epoch
        changed = []
        for member_id in sorted(group.members):
            member = group.members[member_id]
            releasing = member.releasing()
            member.target = targets.get(member_id, ())
            if member.releasing() != releasing:
                member.member_epoch = group.target_epoch
                changed.append(member_id)
            if member.kafka is not None:
                continue  # it may never hear of a revocation that is withdrawn, and commits under its old epoch
            # A partition whose revocation is withdrawn gets a new epoch, so that a delayed release cannot take it away.
            member.owned.update(dict.fromkeys(set(releasing).intersection(member.target), member.member_epoch))
        return GroupChange(command.group, changed=tuple(sorted({*changed, *group.give_free()})))

    def _release_partitions(self, command: internal_pb2.GroupCommand) -> Result:
        release = command.release_partitions
        group, member = self._find_member(command.group, release.member_id)
        if group is None or member is None:
            return unknown_member(command.group, release.member_id)
        if release.member_epoch > member.member_epoch:
            return _stale(group, member, release.member_epoch)
        released = False
        for stored in release.partitions:
            partition = TopicPartition.of(stored)
            # Ignore a delayed release from before the member got the partition back.
            if member.owned.get(partition, release.member_epoch + 1) <= release.member_epoch:
                del member.owned[partition]
                del group.owners[partition]
                released = True
        if not released:
            return GroupChange(command.group)
        return GroupChange(command.group, changed=tuple(sorted({member.member_id, *group.give_free()})))

    # -- offsets ------------------------------------------------------------------------------------------------------

    def _commit_offsets(self, command: internal_pb2.GroupCommand) -> Result:
        commit = command.commit_offsets
        if not commit.member_id:
            return self._commit_without_membership(command.group, commit, command.notes_use)
        group, member = self._find_member(command.group, commit.member_id)
        if group is None or member is None:
            return unknown_member(command.group, commit.member_id)
        refused = []
        for stored in commit.offsets:
            partition = TopicPartition.of(stored.partition)
            assigned_epoch = member.owned.get(partition)
            if assigned_epoch is None:
                refused.append((partition, _not_owned(group, member, partition)))
            elif not assigned_epoch <= commit.member_epoch <= member.member_epoch:
                refused.append((partition, _stale(group, member, commit.member_epoch)))
            else:
                group.offsets[partition] = loaded_offset(stored)
        return GroupChange(command.group, refused=tuple(refused))

    def _commit_without_membership(self, name: str, commit: internal_pb2.CommitOffsets, notes_use: bool) -> Result:
        group = self.groups.get(name)
        # Forgetting concerns topics that are gone, so it disturbs no member; the coordinator alone asks for it.
        forgets = all(stored.offset == NO_OFFSET for stored in commit.offsets)
        if group is not None and group.size and not forgets and not commit.offsets[0].mirrored:
            return group_not_empty(group)
        if group is None:
            if forgets:
                return unknown_group(name)
            group = Group(name)
            self.groups[name] = group
        if notes_use:
            group.is_kept = True  # an operator has reset it
        forget_starts(group, (TopicPartition.of(one.partition) for one in commit.offsets if one.offset == NO_OFFSET))
        for stored in commit.offsets:
            partition = TopicPartition.of(stored.partition)
            if stored.mirrored and partition in group.offsets and not group.offsets[partition].mirrored:
                continue  # the group has moved here
            if stored.offset == NO_OFFSET:
                group.offsets.pop(partition, None)
                group.missed.pop(partition, None)
            elif stored.is_start:
                copy_start(group, stored)
            else:
                group.offsets[partition] = loaded_offset(stored)
        return GroupChange(name)

    def _store_starts(self, command: internal_pb2.GroupCommand) -> Result:
        """This is no use of the group: it neither delays its expiry, nor moves it in the index."""
        group = self.groups.get(command.group)
        if group is None:
            return unknown_group(command.group)
        store_starts(group, command.store_starts)
        drop_abandoned_starts(group)
        self._changed[group.name] = None
        self._encode_ahead(1 + len(group.offsets))
        return GroupChange(group.name)

    def _kafka_commit(self, command: internal_pb2.GroupCommand) -> Result:
        commit = command.kafka_commit
        sender = Sender(commit.member_id, commit.instance_id, commit.generation)
        fence = fence_transactional_commit if command.HasField("transaction") else fence_commit
        if fenced := fence(self.groups.get(command.group), sender):
            return GroupChange(command.group, fenced=fenced)
        group = self.groups.setdefault(command.group, Group(command.group))
        if command.notes_use:
            group.note_outside_commit(self.hours)
        refused = []
        for stored in commit.offsets:
            partition = TopicPartition.of(stored.partition)
            owner = group.members.get(group.owners.get(partition, ""))
            if (
                sender.member_id
                and owner is not None
                and (owner.member_id != sender.member_id or owner.owned[partition] > sender.generation)
            ):
                refused.append((partition, _stale(group, group.members[sender.member_id], sender.generation)))
            elif stored.offset < 0 and not commit.keeps_negative:  # replays an entry from below feature level 9
                group.offsets.pop(partition, None)
            else:
                group.offsets[partition] = loaded_offset(stored)
        return GroupChange(command.group, refused=tuple(refused))

    def _in_transaction(
        self, commit: Callable[[internal_pb2.GroupCommand], Result], command: internal_pb2.GroupCommand
    ) -> Result:
        """Fence a commit like any other, but let it change the transaction's pending offsets."""
        group = self.groups.get(command.group) or Group(command.group)
        producer = command.transaction
        if (refusal := group.transactions.refusal(producer.producer_id, producer.epoch)) is not None:
            return refusal
        pending = group.transactions.open[producer.producer_id].offsets
        committed = group.offsets
        group.offsets = {}
        result = commit(command)
        accepted = group.offsets
        group.offsets = committed
        merged = {TopicPartition.of(one.partition): loaded_offset(one) for one in pending} | accepted
        del pending[:]
        pending.extend(stored_offset(*one) for one in merged.items())
        return result

    def _control_transaction(self, command: internal_pb2.GroupCommand) -> Result:
        """Pending offsets take effect at the commit, so they replace plain commits that came in between."""
        group = self.groups.setdefault(command.group, Group(command.group))
        control = command.transaction_control
        ended = group.transactions.apply(control)
        if ended is None:
            return GroupChange(group.name)
        if control.action == internal_pb2.TransactionControl.COMMIT:
            group.offsets.update({TopicPartition.of(one.partition): loaded_offset(one) for one in ended.offsets})
        return GroupChange(group.name, changed=tuple(group.give_free()))

    def _delete_group(self, command: internal_pb2.GroupCommand) -> Result:
        group = self.groups.get(command.group)
        if group is None:
            return unknown_group(command.group)
        if group.size:
            return group_not_empty(group)
        if group.transactions.open:
            message = f"group {group.name!r} is part of an open transaction"
            return make_error(pb.GROUP_NOT_EMPTY, message, hint="wait until it has ended: quorumlog transaction list")
        condition = command.delete_group
        if condition.HasField("last_active_hour") and condition.last_active_hour != group.last_active_hour:
            return make_error(pb.GROUP_NOT_EMPTY, f"group {group.name!r} was used meanwhile")
        del self.groups[command.group]
        self.index.remove(command.group)
        return GroupChange(command.group)

    def _expire_groups(self, command: internal_pb2.GroupCommand) -> Result:
        self.hours += 1
        oldest = self.hours - command.expire_groups.retention_hours
        expired = [name for name, group in self.groups.items() if not group.size and group.last_active_hour < oldest]
        for name in expired:
            if self.groups[name].share:
                continue  # its coordinator deletes it, after its queues
            if self.groups[name].transactions.open:
                continue
            if command.expire_groups.keep_archives and is_archive_group(name) and self.groups[name].offsets:
                continue  # it is all that tells of a dead archiver, which may have turned retention off
            del self.groups[name]
            self._stored.pop(name, None)
            self._changed.pop(name, None)
            self.index.remove(name)
        return GroupChange(command.group)

    def _count_missed(self, command: internal_pb2.GroupCommand) -> Result:
        for overtaken in find_overtaken(self.groups.values(), command.count_missed):
            count_missed(overtaken, command.count_missed.now_ms)
            self._stored.pop(overtaken.group.name, None)
        return GroupChange(command.group)

    def _find_member(self, name: str, member_id: str) -> tuple[Group | None, Member | None]:
        group = self.groups.get(name)
        return group, group.members.get(member_id) if group is not None else None


def _encode(group: Group) -> bytes:
    return group.stored().SerializeToString(deterministic=True)


def unknown_group(name: str) -> pb.Error:
    """Return the error for a group that is not there."""
    return make_error(pb.UNKNOWN_GROUP, f"group {name!r} does not exist")


def wrong_type(group: Group) -> pb.Error:
    """Return the error for using a share group as a consumer group, or the other way round."""
    kind, other = ("share", "consumer") if group.share else ("consumer", "share")
    message = f"group {group.name!r} is a {kind} group, not a {other} group"
    return make_error(pb.UNKNOWN_GROUP, message, hint="use another group id, or delete that group")


def unknown_member(group: str, member_id: str) -> pb.Error:
    """Return the error for a member that is not, or no longer, in the group."""
    return make_error(
        pb.UNKNOWN_MEMBER,
        f"member {member_id!r} is not in group {group!r}: it was removed (session timeout) or never joined",
        hint="join again with an empty member_id",
    )


def group_not_empty(group: Group) -> pb.Error:
    """Return the error for what only an empty group allows."""
    members = group.size
    return make_error(
        pb.GROUP_NOT_EMPTY,
        f"group {group.name!r} has {members} {'member' if members == 1 else 'members'}",
        hint="stop the members of the group first, or commit as one of them",
    )


def _has_classic_members(group: Group) -> pb.Error:
    return make_error(
        pb.GROUP_NOT_EMPTY,
        f"group {group.name!r} has Kafka members that use the classic protocol",
        hint="stop them first, or switch them to group.protocol=consumer",
    )


def _not_owned(group: Group, member: Member, partition: TopicPartition) -> pb.Error:
    owner = group.owners.get(partition)
    return make_error(
        pb.PARTITION_NOT_OWNED,
        f"member {member.member_id!r} does not own partition {partition.partition} of topic {partition.topic_id.hex()} "
        f"in group {group.name!r}: " + (f"{owner!r} does" if owner is not None else "nobody does"),
    )


def _stale(group: Group, member: Member, member_epoch: int) -> pb.Error:
    return make_error(
        pb.STALE_MEMBER_EPOCH,
        f"member {member.member_id!r} of group {group.name!r} sent epoch {member_epoch}, which is not valid for this "
        f"partition (its current epoch is {member.member_epoch})",
    )


def _inconsistent(message: str) -> pb.Error:
    return make_error(pb.INVALID_REQUEST, message, hint="the command was refused and nothing changed")
