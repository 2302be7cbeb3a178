"""The group coordinator: what the leader of a `__groups` partition does for its groups.

It holds streams, pings and timeouts, and decides; everything that matters is proposed to the log and acted on only when
it has been applied. What it keeps besides the state (who is alive, which sessions are open, when a target is due) is
rebuilt by a new leader from nothing: it grants every member a full session timeout.
"""

import random
from collections.abc import Callable, Collection
from typing import Final

from quorumlog.node.groups.commits import forget_command, prepare_commit, stored_partitions
from quorumlog.node.groups.freshness import CatchUp, Freshness
from quorumlog.node.groups.group import Group, Member
from quorumlog.node.groups.queries import assignment
from quorumlog.node.groups.requests import is_subscribed, refuse_growth, refuse_join, refuse_size, session_timeout_ms
from quorumlog.node.groups.session import MemberLiveness, MemberSession, RollCall, SessionState
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.groups.state import GroupsState, Result, unknown_member
from quorumlog.node.groups.targets import TargetSchedule, make_target, needs_target, unheard_of
from quorumlog.node.groups.topics import TopicDirectory, resolve
from quorumlog.node.groups.unary import Propose, UnaryCalls, not_coordinator
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.errors import make_error

Confirm = Callable[[Callable[[bool], None]], None]
"""Runs a read-index. Calls back with True once leadership is confirmed and all earlier commits are applied, or with
False if this node does not lead. It may call back before it returns.
"""

_NEVER_HOURS: Final = 2**32 - 1

_ENDED = (SessionState.LEAVING, SessionState.CLOSED)
_NO_MEMBER_HERE = (pb.UNKNOWN_MEMBER, pb.NOT_COORDINATOR)
"""Errors that end the session; others fail only one request."""


class GroupCoordinator(UnaryCalls):
    """The coordinator of one `__groups` partition, on one node. Unless it leads, it answers NOT_COORDINATOR.

    Args:
        state: the applied state of the partition; changed by the replica driver alone.
        propose: see `Propose`.
        topics: the topics of the local catalogue.
        rng: draws member ids and ping nonces.
        settings: limits and intervals.
        wall_ms: milliseconds since the Unix epoch, for the time of a commit.
        catch_up: brings `topics` up to date; see `CatchUp`.
        confirm: proves that `state` is up to date; see `Confirm`.

    `now` is monotonic seconds, in every method.
    """

    def __init__(
        self,
        *,
        state: GroupsState,
        propose: Propose,
        topics: TopicDirectory,
        rng: random.Random,
        settings: GroupSettings,
        wall_ms: Callable[[], int],
        catch_up: CatchUp,
        confirm: Confirm,
    ) -> None:
        super().__init__(
            state=state, propose=propose, topics=topics, settings=settings, wall_ms=wall_ms, catch_up=catch_up
        )
        self._rng = rng
        self._confirm = confirm
        self._now = 0.0
        self._reign = 0
        self._hour_ends_at = 0.0
        self._sessions: dict[int, MemberSession] = {}
        self._liveness = MemberLiveness(rng, settings.pings_per_timeout)
        self._targets = TargetSchedule(settings)
        self._freshness = Freshness(catch_up, self._on_proved)
        self._untold: set[tuple[str, str]] = set()
        self._adding: dict[str, dict[str, int]] = {}
        """By group and member: the number of topics in a join that is on its way through the log. One at a time."""

    # -- leadership, time, topics -------------------------------------------------------------------------------------

    def on_leadership(self, is_leader: bool, now: float) -> None:
        """Start leading, once the new leader's no-op is applied; or stop leading."""
        self._now = now
        if is_leader == self._leading:
            return
        self._leading = is_leader
        self._reign += 1
        self._liveness.clear()
        self._targets.clear()
        self._untold.clear()
        self._adding.clear()
        self._freshness.end()
        if is_leader:
            self._freshness.begin(now)
            self._hour_ends_at = now + self._settings.hour_seconds
            for name, group in self.state.groups.items():
                for member in group.members.values():
                    self._vouch(name, member)
                self._targets.ask(name, now)
        else:
            for session in list(self._sessions.values()):
                self._end(session, not_coordinator(session.group))

    def on_tick(self, now: float) -> None:
        """Expire members, send pings, and write due target assignments. Call it about every 50 ms."""
        self._now = now
        for session in list(self._sessions.values()):
            self._tick_session(session)
        if not self._leading:
            return
        self._freshness.tick(now)
        for group, member_ids in self._liveness.expired(now).items():
            self._remove(group, member_ids, "session timeout")
        self._liveness.ping(now)
        for name in self._targets.due(now, self.state.groups, self._topics):
            self._write_target(name)
        if now >= self._hour_ends_at:
            self._hour_ends_at = now + self._settings.hour_seconds
            self._count_hour()

    def on_catalogue_changed(self, now: float, topics: Collection[str] | None = None) -> None:
        """These topics were created, grown or deleted. None: any may have been."""
        self._now = now
        if not self._leading:
            return
        for session in list(self._sessions.values()):
            if session.state is SessionState.WAITING:
                self._try_join(session)
        self._tell_untold()
        for name, group in (self.state.groups if topics is None else self.state.index.in_use).items():
            if topics is None or any(topic in member.topics for member in group.members.values() for topic in topics):
                self._targets.ask(name, now)
        if not all(map(self._topics.by_name, topics or ())):
            for group in self.state.index.with_deleted_topics(self._topics.by_id):
                self._targets.ask(group.name, now)

    def on_catalogue_lost(self, now: float) -> None:
        """The local metadata was reset, so `topics` is empty until it catches up."""
        self._now = now
        if self._leading:
            self._freshness.begin(now)

    def _on_proved(self) -> None:
        """The metadata has caught up: from now on, a topic that is missing from `topics` was deleted."""
        self._tell_untold()
        for name in self.state.groups:
            self._targets.ask(name, self._now)

    def _tell_untold(self) -> None:
        untold, self._untold = self._untold, set()
        for group, member_id in sorted(untold):
            self._push(group, member_id)

    # -- sessions -----------------------------------------------------------------------------------------------------

    def open_session(self, send: Callable[[pb.GroupResponse], None], close: Callable[[], None]) -> MemberSession:
        """Register a stream. `send` and `close` must not block; `close` is called at most once."""
        session = MemberSession(send, close)
        self._sessions[id(session)] = session
        return session

    def on_session_closed(self, session: MemberSession, now: float) -> None:
        """The stream is gone. The member stays until its session timeout, and may reconnect."""
        self._now = now
        session.state = SessionState.CLOSED
        self._sessions.pop(id(session), None)
        self._liveness.detach(session)

    def on_request(self, session: MemberSession, request: pb.GroupRequest, now: float) -> None:
        """Handle a member's message. An invalid one ends the session with an error."""
        self._now = now
        if session.state in _ENDED:
            return
        if not self._leading:
            self._end(session, not_coordinator(request.join.group or session.group))
            return
        kind = request.WhichOneof("message")
        if kind == "join":
            self._on_join(session, request.join)
        elif kind == "pong":
            self._liveness.on_pong(session, request.pong, now)
        elif kind is None:
            message = "a group session got a message that this node does not know"
            self._end(session, make_error(pb.UNSUPPORTED_VERSION, message))
        elif session.state is not SessionState.JOINED:
            message = f"a group session got a {kind} before its join was answered"
            self._end(session, make_error(pb.INVALID_REQUEST, message, hint="send a join and wait for `joined`"))
        elif kind == "commit":
            self._on_commit(session, request.commit)
        elif kind == "release":
            self._on_release(session, request.release)
        elif kind == "roll_call":
            session.roll_call = RollCall(request.roll_call, now)
            self._answer_roll_call(session, session.roll_call)
        else:
            self._on_leave(session)

    def _tick_session(self, session: MemberSession) -> None:
        if session.roll_call is not None and session.state is SessionState.JOINED:
            self._answer_roll_call(session, session.roll_call)
        if session.state not in (SessionState.OPEN, SessionState.WAITING):
            return
        if session.deadline is None:
            session.deadline = self._now + self._settings.join_timeout_seconds
        if self._now < session.deadline:
            return
        if session.join is not None:
            refusal = refuse_join(session.join, self._topics, self._settings)
            if refusal is not None and not self._freshness.covers(session.asked_at):
                # An unknown topic is fatal to a consumer, so report it only when that is certain.
                behind = f"{refusal.message} in this node's metadata, which may be stale and cannot be refreshed now"
                refusal = make_error(pb.NOT_YET_AVAILABLE, behind)
            self._end(session, refusal)
        else:
            seconds = self._settings.join_timeout_seconds
            message = f"a group session was open for {seconds:g} s without a join"
            self._end(session, make_error(pb.TIMED_OUT, message, hint="send a join as the first message"))

    def _end(self, session: MemberSession, error: pb.Error | None) -> None:
        self._sessions.pop(id(session), None)
        self._liveness.detach(session)
        session.end(error)

    # -- join ---------------------------------------------------------------------------------------------------------

    def _on_join(self, session: MemberSession, join: pb.GroupJoin) -> None:
        if session.join is not None:
            message = f"group {join.group!r} is joined twice on one session"
            self._end(session, make_error(pb.INVALID_REQUEST, message, hint="open another session"))
            return
        session.join = join
        session.group = join.group
        session.asked_at = self._now
        session.deadline = self._now + self._settings.topic_wait_seconds
        self._try_join(session)

    def _try_join(self, session: MemberSession) -> None:
        join = session.join
        assert join is not None, "only a session that has said its join is tried"
        refusal = refuse_join(join, self._topics, self._settings)
        if refusal is not None and refusal.code != pb.UNKNOWN_TOPIC:
            self._end(session, refusal)
            return
        if refusal is not None and not is_subscribed(join, self.state):
            session.state = SessionState.WAITING
            self._freshness.want(session.asked_at)
            return
        session.state = SessionState.JOINING
        self._confirm(lambda leads: self._take_in(session, join, leads))

    def _take_in(self, session: MemberSession, join: pb.GroupJoin, leads: bool) -> None:
        """Accept or refuse a member. Leadership must be confirmed first: a deposed coordinator would refuse its
        successor's members, and accept removed ones.
        """
        if session.state in _ENDED:
            return
        if not leads:
            self._end(session, not_coordinator(session.group))
            return
        # An instance's member ids share a prefix, so it is recognized if the join response was lost (as in KIP-1082).
        # The suffix is random, so a member that returns under a removed id can be told so.
        mark = f"{join.instance_id:016x}" if join.instance_id else ""
        if mark and not join.member_id:
            join.member_id = next((known for known in self._subscriptions(join.group) if known.startswith(mark)), "")
        if join.member_id in self._adding.get(join.group, ()):
            message = f"another join of member {join.member_id!r} of group {join.group!r} is under way"
            self._end(session, make_error(pb.NOT_YET_AVAILABLE, message))
        elif join.member_id:
            self._come_back(session, join)
        else:
            session.member_id = mark + f"{self._rng.getrandbits(128):032x}"[len(mark) :]
            self._add_member(session, join)

    def _subscriptions(self, name: str) -> dict[str, int]:
        """How many topics each member has once all joins are through."""
        group = self.state.groups.get(name)
        members = group.members.values() if group is not None else ()
        return {member.member_id: len(member.topics) for member in members} | self._adding.get(name, {})

    def _come_back(self, session: MemberSession, join: pb.GroupJoin) -> None:
        group = self.state.groups.get(join.group)
        member = group.members.get(join.member_id) if group is not None else None
        if member is None or self._liveness.is_removing(join.group, join.member_id):
            self._end(session, unknown_member(join.group, join.member_id))
            return
        if join.member_epoch > member.member_epoch:
            message = (
                f"member {join.member_id!r} rejoins group {join.group!r} with epoch {join.member_epoch}, but its "
                f"epoch is {member.member_epoch}"
            )
            self._end(session, make_error(pb.STALE_MEMBER_EPOCH, message, hint="join again with an empty member_id"))
            return
        present = self._liveness.session(join.group, member.member_id)
        if present is not None and session.attempt < present.attempt:
            self._end(session, _taken_over(present))
            return
        if (refusal := refuse_size("join", len(join.owned), self._settings, owned=len(member.owned))) is not None:
            self._end(session, refusal)
            return
        session.member_id = join.member_id
        self._vouch(join.group, member)
        # A release may have been lost with the previous stream, so partitions that the join omits count as released.
        # Not so for a join of an earlier epoch, which may predate their assignment.
        owned = {resolve(self._topics, wire) for wire in join.owned}
        lost = [partition for partition in member.releasing() if partition not in owned]
        if lost and join.member_epoch == member.member_epoch:
            release = internal_pb2.ReleasePartitions(
                member_id=member.member_id,
                member_epoch=member.member_epoch,
                partitions=[partition.stored() for partition in lost],
            )
            self._release(session, release)
        if session.state in _ENDED:
            return
        if (member.topics, member.client_id, member.session_timeout_ms, member.restart_key) == (
            tuple(sorted(set(join.topics))),
            join.client_id,
            session_timeout_ms(join, self._settings),
            self._restart_key(join),
        ):
            self._welcome(session, member)
        else:
            self._add_member(session, join)

    def _restart_key(self, join: pb.GroupJoin) -> int:
        return join.instance_id >> 32

    def _add_member(self, session: MemberSession, join: pb.GroupJoin) -> None:
        others = self._subscriptions(join.group)
        others.pop(session.member_id, None)
        if (refusal := refuse_growth(join, others.values(), self._settings)) is not None:
            self._end(session, refusal)
            return
        session.state = SessionState.JOINING
        command = internal_pb2.AddMember(
            member_id=session.member_id,
            client_id=join.client_id,
            topics=sorted(set(join.topics)),
            session_timeout_ms=session_timeout_ms(join, self._settings),
            restart_key=self._restart_key(join),
        )
        adding = self._adding.setdefault(join.group, {})
        adding[session.member_id] = len(command.topics)

        def added(result: Result) -> None:
            del adding[session.member_id]
            if not adding:
                del self._adding[join.group]
            if isinstance(result, pb.Error):
                self._end(session, result)
                return
            member = self._member(session)
            if member is not None:
                self._vouch(session.group, member)
            self._follow_up(session.group, result)
            if member is None:
                self._end(session, unknown_member(session.group, session.member_id))
            elif session.state is SessionState.JOINING:
                self._welcome(session, member)
            elif not join.member_id:
                # The stream broke before the member learned its id: it may never come back.
                self._remove(session.group, [session.member_id], "the session ended before it had joined")

        self._propose(internal_pb2.GroupCommand(group=join.group, add_member=command), added)

    def _welcome(self, session: MemberSession, member: Member) -> None:
        present = self._liveness.session(session.group, member.member_id)
        if present is not None:
            self._end(present, _taken_over(present))
        self._liveness.attach(session)
        for other in self.state.groups[session.group].members.values() if member.restart_key else ():
            if other is not member and other.restart_key == member.restart_key:
                self._liveness.probe(session.group, other.member_id, self._now)
        session.state = SessionState.JOINED
        joined = pb.GroupJoined(
            member_id=member.member_id,
            member_epoch=member.member_epoch,
            session_timeout_ms=member.session_timeout_ms,
            takes_roll_calls=True,  # until 0.10: without it, a client of 0.8 calls no roll
        )
        session.send(pb.GroupResponse(joined=joined))
        self._push(session.group, member.member_id)

    # -- what joined members say --------------------------------------------------------------------------------------

    def _on_commit(self, session: MemberSession, commit: pb.GroupCommit) -> None:
        if (refusal := refuse_size("commit", len(commit.offsets), self._settings)) is not None:
            self._end(session, refusal)
            return
        member = self._member(session)
        owned = member.owned if member is not None else ()
        prepared = prepare_commit(commit.offsets, self._topics, self._settings, owned=owned)

        def answer(result: Result | None) -> None:
            if isinstance(result, pb.Error) and result.code in _NO_MEMBER_HERE:
                self._end(session, result)
            elif session.state is not SessionState.CLOSED:
                results = prepared.answer(result)
                session.send(pb.GroupResponse(committed=pb.GroupCommitted(commit_id=commit.commit_id, results=results)))

        command = prepared.command(session.member_id, commit.member_epoch, self._wall_ms())
        if command is None:
            answer(None)
        else:
            self._propose(internal_pb2.GroupCommand(group=session.group, commit_offsets=command), answer)

    def _on_release(self, session: MemberSession, release: pb.GroupRelease) -> None:
        member = self._member(session)
        owned = member.owned.keys() if member is not None else set()
        if (refusal := refuse_size("release", len(release.partitions), self._settings, owned=len(owned))) is not None:
            self._end(session, refusal)
            return
        released = sorted(owned & {resolve(self._topics, wire) for wire in release.partitions})
        if not released:
            return
        command = internal_pb2.ReleasePartitions(
            member_id=session.member_id,
            member_epoch=release.member_epoch,
            partitions=[partition.stored() for partition in released],
        )
        self._release(session, command)

    def _release(self, session: MemberSession, command: internal_pb2.ReleasePartitions) -> None:
        def released(result: Result) -> None:
            if isinstance(result, pb.Error):
                # The release was not committed. The member rejoins without the partitions, which releases them.
                self._end(session, result)
            else:
                self._follow_up(session.group, result)

        self._propose(internal_pb2.GroupCommand(group=session.group, release_partitions=command), released)

    def _answer_roll_call(self, session: MemberSession, call: RollCall) -> None:
        member = self._member(session)
        if member is None or (session.group, member.member_id) in self._untold:
            return
        group = self.state.groups[session.group]
        topics = set(member.topics)
        others = (one for one in group.members.values() if one is not member and one.owned)
        rivals = (one for one in others if not topics.isdisjoint(one.topics))
        answers = [self._liveness.has_answered(group.name, one.member_id, call.asked_at) for one in rivals]
        if all(answers) and group.is_settled():
            session.roll_call = None
            session.send(pb.GroupResponse(roll_call=call.number))

    def _on_leave(self, session: MemberSession) -> None:
        session.state = SessionState.LEAVING
        self._remove(session.group, [session.member_id], "left")

    # -- acting on the log --------------------------------------------------------------------------------------------

    def _propose(self, command: internal_pb2.GroupCommand, on_result: Callable[[Result], None]) -> None:
        """Propose a command. Its result is ignored if leadership has changed meanwhile."""
        reign = self._reign

        def done(result: Result) -> None:
            if reign == self._reign:
                on_result(result)

        self._propose_raw(command, done)

    def _follow_up(self, group: str, result: Result) -> None:
        """Notify the members that an applied command affects, and check whether a new target assignment is needed."""
        if isinstance(result, pb.Error):
            return
        for member_id in result.removed:
            session = self._liveness.forget(group, member_id)
            if session is not None:
                leaving = session.state is SessionState.LEAVING
                self._end(session, None if leaving else unknown_member(group, member_id))
        for member_id in result.changed:
            self._push(group, member_id)
        self._targets.ask(group, self._now)

    def _remove(self, group: str, member_ids: list[str], reason: str) -> None:
        for member_id in member_ids:
            self._liveness.set_removing(group, member_id, True)

        def removed(result: Result) -> None:
            for member_id in member_ids:
                self._liveness.set_removing(group, member_id, False)
                session = self._liveness.session(group, member_id)
                if isinstance(result, pb.Error) and session is not None and session.state is SessionState.LEAVING:
                    self._end(session, result)  # the member stays until its session timeout
            self._follow_up(group, result)

        command = internal_pb2.RemoveMembers(member_ids=member_ids, reason=reason)
        self._propose(internal_pb2.GroupCommand(group=group, remove_members=command), removed)

    def _write_target(self, name: str) -> None:
        group = self.state.groups.get(name)
        if not self._freshness.answered:
            return
        up_to_date = self._freshness.proved
        if group is not None and up_to_date:
            self._forget_deleted(group)
        if group is None or not needs_target(group, self._topics, up_to_date=up_to_date):
            self._targets.forget(name)
            return

        def written(result: Result) -> None:
            self._targets.settled(name)
            # The group may have moved on meanwhile, so that there is a newer change to make a target for.
            self._targets.ask(name, self._now)
            self._follow_up(name, result)

        self._targets.proposed(name, self._now)
        target = make_target(group, self._topics, up_to_date=up_to_date)
        self._propose(internal_pb2.GroupCommand(group=name, set_target=target), written)

    def _count_hour(self) -> None:
        """Advance the groups' clock. `broker/unread/group_expiry.py` deletes them, since that needs their backlogs."""
        if self.state.groups:
            command = internal_pb2.ExpireGroups(retention_hours=_NEVER_HOURS)
            self._propose(internal_pb2.GroupCommand(expire_groups=command), lambda result: None)

    def delete_unused(self, group: Group, done: Callable[[pb.Error | None], None]) -> None:
        """Delete an empty group, unless a commit that is under way comes first."""
        delete = internal_pb2.DeleteGroup(last_active_hour=group.last_active_hour)
        command = internal_pb2.GroupCommand(group=group.name, delete_group=delete)
        self._propose_raw(command, lambda result: done(result if isinstance(result, pb.Error) else None))

    def _forget_deleted(self, group: Group) -> None:
        """Forget what was committed for topics that are gone, once no member can commit there any more."""
        gone = unheard_of(stored_partitions(group), self._topics) - group.owners.keys()
        if gone:
            command = internal_pb2.GroupCommand(group=group.name, commit_offsets=forget_command(sorted(gone)))
            self._propose(command, lambda result: None)

    def _push(self, name: str, member_id: str) -> None:
        session = self._liveness.session(name, member_id)
        group = self.state.groups.get(name)
        if (
            session is None
            or session.state is not SessionState.JOINED
            or group is None
            or member_id not in group.members
        ):
            return
        member = group.members[member_id]
        if not self._freshness.proved and unheard_of(member.owned, self._topics):
            # A deleted topic is sent by id alone. One that this node does not know yet must wait for its name.
            self._untold.add((name, member_id))
            return
        session.send(pb.GroupResponse(assignment=assignment(group, member, self._topics)))

    def _member(self, session: MemberSession) -> Member | None:
        group = self.state.groups.get(session.group)
        return group.members.get(session.member_id) if group is not None else None

    def _vouch(self, group: str, member: Member) -> None:
        self._liveness.vouch(group, member.member_id, member.session_timeout_ms / 1000, self._now)


def _taken_over(session: MemberSession) -> pb.Error:
    message = f"another session of member {session.member_id!r} of group {session.group!r} has taken over"
    return make_error(pb.INVALID_REQUEST, message, hint="run one session per member")
