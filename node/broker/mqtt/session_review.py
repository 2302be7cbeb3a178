"""Looks through all sessions: ends those that must end, and notes those that hold messages or may make room.

A session ends here if its user was deleted, if the settings allow less than its expiry, or if it is a throw-away one
that has passed the default expiry and is owed nothing. The replicated state applies all other expiry by itself.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from heapq import nsmallest
from math import inf
from typing import Final, NamedTuple

from quorumlog.common.mqtt_shares import share_queue_name
from quorumlog.node.broker.mqtt.keeper import SESSIONS_PER_STEP, Keeper
from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.mqtt.expiry import is_throw_away
from quorumlog.node.mqtt.owed import first_owed
from quorumlog.node.mqtt.session import StoredSession
from quorumlog.node.mqtt.usage import user_of
from quorumlog.node.mqtt.wire import V5
from quorumlog.node.queues.replicated.state import QueueState
from quorumlog.node.util.drops import Drop
from quorumlog.node.util.tasks import Refused, pause
from quorumlog.proto import mqtt_pb2 as mq

PAUSE_SECONDS_MIN: Final = 2.0
SESSIONS_PER_SECOND: Final = 5000
"""A review looks at all sessions. The pause after it keeps the average below this rate."""
SESSIONS_PER_SLICE: Final = 512
"""How many sessions are examined before yielding to the event loop."""
LISTED_MAX: Final = 3
"""How many of the sessions that are furthest behind a survey lists, of each standing."""


class Behind(NamedTuple):
    """A session that is owed messages."""

    offset: int
    """The first of them."""
    key: bytes
    standing: Standing
    is_online: bool
    unread_max: int | None = None
    """At most how many messages it is owed. They are counted only for those that a survey lists."""


class Absent(NamedTuple):
    """An offline session of MQTT 3.1.1 that may make room at a limit. These sort in the order in which they do."""

    is_lasting: bool
    """If so, it makes room only while it is owed nothing."""
    left_ms: int
    """When it went offline."""
    key: bytes


@dataclass
class Survey:
    """What a review has found. Sessions only move on, so no session needs less than it says."""

    matched: int = 0
    """It says nothing of the messages from this offset on."""
    end_offset: int = 0
    """Where the log ended when the review began."""
    behind: list[Behind] = field(default_factory=list)
    """The sessions that are furthest behind, of each standing."""
    absent: list[Absent] = field(default_factory=list)
    """The sessions that may make room."""
    unvisited: dict[bytes, Iterator[Absent]] = field(default_factory=dict)
    """By user who has needed room: the rest of `absent_in_order`. So a flood of newcomers passes it only once."""
    absent_shares: dict[bytes, list[Absent]] = field(default_factory=dict)
    """By name, each shared subscription whose sessions are all in `absent`: those sessions. Sorted by their last."""
    throw_away_queues: set[str] = field(default_factory=set)
    """The queues of those of `absent_shares` that no lasting session has."""

    @cached_property
    def absent_in_order(self) -> list[Absent]:
        """Sorting a fleet takes a while, so that waits until a limit is reached."""
        return sorted(self.absent)


class SessionReview:
    """Periodically checks all sessions, on the keeper (the leader of `mqtt`). A new leader needs no history.

    `on_surveyed` is called whenever `survey` is replaced.
    """

    def __init__(self, keeper: Keeper, on_surveyed: Callable[[], None]) -> None:
        self.keeper = keeper
        self.survey = Survey()
        self._on_surveyed = on_surveyed
        self._security = keeper.context.catalogue.security
        self._review_at = 0.0
        """When the next review is due, in seconds of the monotonic clock; infinite while one runs."""
        self._security_version = 0
        """The version of users and ACLs at the start of the last review. A newer one may have deleted a user."""
        self._expiry_offsets: dict[tuple[bytes, int], int] = {}
        """By key and `left_ms` of each session past the default expiry: where the log ended when that was noticed."""

    def tick(self, now: float) -> None:
        """Begin a review if one is due, or if users have changed and none is running."""
        is_running = self._review_at == inf
        users_changed = self._security_version != self._security.version
        is_due = users_changed or now >= self._review_at
        if is_due and not is_running:
            self._review_at = inf
            self._security_version = self._security.version
            self.keeper.context.tasks.spawn(self._review())

    async def _review(self) -> None:
        """Examine all sessions, a slice at a time. Then schedule the next review."""
        keeper = self.keeper
        clock = keeper.context.clock
        survey = Survey(keeper.state.matched, keeper.leader.replica.high_watermark)
        keys = list(keeper.state.by_key)
        absent_by_share = defaultdict[bytes, list[Absent]](list)
        expiry_offsets = {}
        for start in range(0, len(keys), SESSIONS_PER_SLICE):
            if not keeper.is_active:
                return
            now_ms = clock.earlier_wall_ms()  # the cluster's time for expiry: the lower median of the nodes' clocks
            endings = []
            for session in filter(None, map(keeper.state.by_key.get, keys[start : start + SESSIONS_PER_SLICE])):
                expiry_offset = None
                if not session.hub and session.ends_ms <= now_ms and keeper.expiry_limits.expires_by_default(session):
                    absence = session.key, session.left_ms
                    expiry_offset = self._expiry_offsets.get(absence, keeper.leader.replica.high_watermark)
                    expiry_offsets[absence] = expiry_offset
                if (ending := self._ending_of(session, now_ms, expiry_offset)) is not None:
                    endings.append(ending)
                if (absent := self._examine(session, survey)) is not None:
                    survey.absent.append(absent)
                    for name in self.shares_of(session):
                        absent_by_share[name].append(absent)
            survey.behind = _furthest_behind(survey.behind)
            await self._end(endings)
            await pause()
        self._expiry_offsets = expiry_offsets
        self._complete(survey, absent_by_share)
        self.survey = survey
        self._review_at = clock.now() + max(PAUSE_SECONDS_MIN, len(keys) / SESSIONS_PER_SECOND)
        self._on_surveyed()

    def _examine(self, session: StoredSession, survey: Survey) -> Absent | None:
        """Add a session to `survey.behind` if it is owed messages. Returns it if it may make room."""
        is_online = bool(session.hub)
        is_firm = is_online or not is_throw_away(session)
        offset = first_owed(self.keeper.state, session, self.keeper.leader.replica.log_start_offset)
        if offset is not None:
            standing = Standing.FIRM if is_firm else Standing.THROW_AWAY
            survey.behind.append(Behind(offset, session.key, standing, is_online))
        if is_online or session.protocol == V5 or (is_firm and offset is not None):
            return None
        return Absent(is_firm, session.left_ms, session.key)

    def _complete(self, survey: Survey, absent_by_share: dict[bytes, list[Absent]]) -> None:
        """Fill in what can be known only once all sessions are examined."""
        state = self.keeper.state
        for position, one in enumerate(survey.behind):
            if (session := state.by_key.get(one.key)) is not None:
                survey.behind[position] = one._replace(unread_max=self.count_owed(session))
        for name, members in sorted(absent_by_share.items(), key=lambda item: max(item[1])):
            if name in state.shares and state.shares[name].sessions == len(members):
                survey.absent_shares[name] = members
                if not any(one.is_lasting for one in members):
                    survey.throw_away_queues.add(share_queue_name(name, state.shares[name].since))

    def count_owed(self, session: StoredSession) -> int:
        """At most how many messages wait for a session, with those of its shared subscriptions."""
        return self.keeper.matcher.count_owed(session) + sum(map(self.count_shared, self.shares_of(session)))

    def shares_of(self, session: StoredSession) -> Iterator[bytes]:
        """The names of a session's shared subscriptions."""
        return filter(self.keeper.state.shares.__contains__, session.filters)

    def count_shared(self, name: bytes) -> int:
        """How many messages a shared subscription has not delivered."""
        state = self._queue_state(name)
        return 0 if state is None else state.count_unsettled()

    def _queue_state(self, name: bytes) -> QueueState | None:
        """That of a shared subscription's queue; None until it is created."""
        keeper = self.keeper
        partition = keeper.leader.replica.partition
        assert partition is not None
        queue = keeper.context.catalogue.queues.get(share_queue_name(name, keeper.state.shares[name].since))
        return None if queue is None else partition.queues.by_id.get(queue.queue_id)

    async def _end(self, endings: list[mq.Ending]) -> None:
        keeper = self.keeper
        try:
            # The keeper ends them with a step, one entry in its log, whose size is limited.
            for first in range(0, len(endings), SESSIONS_PER_STEP):
                some = endings[first : first + SESSIONS_PER_STEP]
                missed = {one.key: self._count_missed(one.key) for one in some}
                await keeper.end_sessions(some)
                # A client that returns counts these as it reads on. Those of an ended session would go unnoticed.
                ended = (key for key in missed if key not in keeper.state.by_key)
                keeper.context.drops[Drop.MQTT_MISSED] += sum(missed[key] for key in ended)
        except Refused:
            return  # the next review finds them again

    def _count_missed(self, key: bytes) -> int:
        """At most how many of a session's messages retention has deleted."""
        if (session := self.keeper.state.by_key.get(key)) is None:
            return 0
        matcher = self.keeper.matcher
        backlog = matcher.backlog_of(session)
        return backlog.count(backlog.cursor, self.keeper.leader.replica.log_start_offset, matched=matcher.position)

    def _ending_of(self, session: StoredSession, now_ms: int, expiry_offset: int | None) -> mq.Ending | None:
        """The request to end a session, with the condition that must still hold when it is applied; None to keep it."""
        deleted_ms = self._security.deletions_ms.get(user_of(session.key).decode(), 0)
        # A session remembers the last deletion of its user's name before it began. A later one has deleted its user.
        if deleted_ms > session.user_deleted_ms:
            return mq.Ending(key=session.key, user_deleted_ms=deleted_ms)
        limits = self.keeper.expiry_limits
        ends_by_itself = not session.has_default_expiry and limits.seconds_for(session) == session.expiry_seconds
        is_cut_short = not ends_by_itself and limits.has_expired(session, now_ms)
        if is_cut_short or (expiry_offset is not None and self._is_owed_nothing(session, expiry_offset)):
            # `left_ms` is when it went offline. If it comes back meanwhile, this ending has no effect.
            return mq.Ending(key=session.key, left_ms=session.left_ms)
        return None

    def _is_owed_nothing(self, session: StoredSession, expiry_offset: int) -> bool:
        """Whether no message for a session is known, now that all from before its expiry have been matched."""
        keeper = self.keeper
        if first_owed(keeper.state, session, keeper.leader.replica.log_start_offset) is not None:
            return False
        queues = filter(None, map(self._queue_state, self.shares_of(session)))
        is_matched = min((keeper.matcher.position, *(one.floor() for one in queues))) >= expiry_offset
        return is_matched and not self.count_owed(session)


def _furthest_behind(behind: list[Behind]) -> list[Behind]:
    by_standing = ([one for one in behind if one.standing is standing] for standing in Standing)
    return [one for alike in by_standing for one in nsmallest(LISTED_MAX, alike)]
