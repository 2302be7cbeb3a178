"""Looks through all sessions: ends those that must end, and notes those that retention must wait for.

A session ends here if its user was deleted, if the settings allow less than its expiry, or if it has passed the default
expiry and is owed nothing. The replicated state applies all other expiry by itself.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from heapq import nsmallest
from math import inf
from typing import Final, NamedTuple

from quorumlog.node.broker.mqtt.keeper import SESSIONS_PER_STEP, Keeper
from quorumlog.node.groups.throw_away import Standing
from quorumlog.node.mqtt.expiry import is_past_default_expiry, standing_of
from quorumlog.node.mqtt.owed import first_owed
from quorumlog.node.mqtt.session import StoredSession
from quorumlog.node.mqtt.usage import user_of
from quorumlog.node.queues.replicated.state import QueueState
from quorumlog.node.util.tasks import Refused, pause
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_pb2 as mq
from quorumlog.proto.mqtt_shares import share_queue_name

PAUSE_SECONDS_MIN: Final = 2.0
SESSIONS_PER_SECOND: Final = 5000
"""A review looks at all sessions. The pause after it keeps the average below this rate."""
SESSIONS_PER_SLICE: Final = 512
"""How many sessions are examined before yielding to the event loop."""
LISTED_MAX: Final = {Standing.FIRM: 3, Standing.UNPROVEN: 3, Standing.THROW_AWAY: SESSIONS_PER_STEP}
"""How many of the sessions that are furthest behind a survey lists, by their standing."""


class Behind(NamedTuple):
    """A session that is owed messages."""

    offset: int
    """The first of them."""
    key: bytes
    standing: Standing
    left_ms: int
    """When it went offline; 0 if it is online."""
    unread_max: int | None = None
    """At most how many messages it is owed. They are counted only for those that a survey lists."""


class Survey(NamedTuple):
    """What a review has found. Sessions only move on, so no session needs less than it says."""

    matched: int
    """It says nothing of the messages from this offset on."""
    behind: list[Behind]
    """The sessions that are furthest behind, of each standing."""
    throw_aways: list[Behind]
    """All throw-away sessions that have not been released since, the one that left first at the end."""
    abandoned_shares: list[list[Behind]]
    """For each shared subscription that only throw-away sessions have: those sessions. The oldest is at the end."""


class SessionReview:
    """Periodically checks all sessions, on the keeper (the leader of `mqtt`). A new leader needs no history.

    `on_surveyed` is called whenever `survey` is replaced.
    """

    def __init__(self, keeper: Keeper, on_surveyed: Callable[[], None]) -> None:
        self.keeper = keeper
        self.survey = Survey(matched=0, behind=[], throw_aways=[], abandoned_shares=[])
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
        matched = keeper.state.matched
        keys = list(keeper.state.by_key)
        behind: dict[Standing, list[Behind]] = {standing: [] for standing in Standing}
        throw_aways: list[Behind] = []
        throw_aways_by_share = defaultdict[bytes, list[Behind]](list)
        expiry_offsets = {}
        for start in range(0, len(keys), SESSIONS_PER_SLICE):
            if not keeper.is_active:
                return
            now_ms = clock.earlier_wall_ms()  # the cluster's time for expiry: the lower median of the nodes' clocks
            endings = []
            for session in filter(None, map(keeper.state.by_key.get, keys[start : start + SESSIONS_PER_SLICE])):
                expiry_offset = None
                if keeper.state.keeps_backlogs and is_past_default_expiry(session, now_ms):
                    absence = session.key, session.left_ms
                    expiry_offset = self._expiry_offsets.get(absence, keeper.leader.replica.high_watermark)
                    expiry_offsets[absence] = expiry_offset
                found = self._as_behind(session, now_ms)
                if found is not None:
                    behind[found.standing].append(found)
                if (ending := self._ending_of(session, now_ms, expiry_offset)) is not None:
                    endings.append(ending)
                elif found is not None and found.standing is Standing.THROW_AWAY:
                    throw_aways.append(found)
                    for name in self.shares_of(session):
                        throw_aways_by_share[name].append(found)
            behind = {standing: nsmallest(LISTED_MAX[standing], found) for standing, found in behind.items()}
            await self._end(endings)
            await pause()
        self._expiry_offsets = expiry_offsets
        throw_aways.sort(key=lambda one: one.left_ms, reverse=True)
        listed = [self._counted(one) for found in behind.values() for one in found]
        self.survey = Survey(matched, listed, throw_aways, self._abandoned(throw_aways_by_share))
        self._review_at = clock.now() + max(PAUSE_SECONDS_MIN, len(keys) / SESSIONS_PER_SECOND)
        self._on_surveyed()

    def _abandoned(self, throw_aways_by_share: dict[bytes, list[Behind]]) -> list[list[Behind]]:
        """See `Survey.abandoned_shares`."""
        shares = self.keeper.state.shares
        found = [
            members
            for name, members in throw_aways_by_share.items()
            if name in shares and shares[name].sessions == len(members)
        ]
        return sorted(found, key=lambda members: max(one.left_ms for one in members), reverse=True)

    def _counted(self, behind: Behind) -> Behind:
        session = self.keeper.state.by_key.get(behind.key)
        if session is None:
            return behind
        shared_count = sum(map(self.count_shared, self.shares_of(session)))
        return behind._replace(unread_max=self.keeper.matcher.count_owed(session) + shared_count)

    def shares_of(self, session: StoredSession) -> Iterator[bytes]:
        """The names of a session's shared subscriptions."""
        return filter(self.keeper.state.shares.__contains__, session.filters)

    def count_shared(self, name: bytes) -> int:
        """How many messages a shared subscription has not delivered."""
        queue = self._queue_of(name)
        state = None if queue is None else self._queue_states.get(queue.queue_id)
        return 0 if state is None else state.count_unsettled()

    def _queue_of(self, name: bytes) -> pb.Queue | None:
        return self.keeper.context.catalogue.queues.get(share_queue_name(name, self.keeper.state.shares[name].since))

    @property
    def _queue_states(self) -> dict[int, QueueState]:
        assert self.keeper.leader.replica.partition is not None
        return self.keeper.leader.replica.partition.queues.by_id

    async def _end(self, endings: list[mq.Ending]) -> None:
        try:
            # The keeper ends them with a step, one entry in its log, whose size is limited.
            for first in range(0, len(endings), SESSIONS_PER_STEP):
                await self.keeper.end_sessions(endings[first : first + SESSIONS_PER_STEP])
        except Refused:
            return  # the next review finds them again

    def _as_behind(self, session: StoredSession, now_ms: int) -> Behind | None:
        """None if the session is owed nothing."""
        state = self.keeper.state
        offset = first_owed(state, session, self.keeper.leader.replica.log_start_offset)
        if offset is None and not is_past_default_expiry(session, now_ms):
            return None
        standing = standing_of(session, now_ms) if state.keeps_backlogs else Standing.FIRM
        offsets = [] if offset is None else [offset]
        # A shared subscription's queue holds the log by itself, but only the end of its sessions releases it.
        if standing is Standing.THROW_AWAY:
            offsets += self._share_floors(session)
        return Behind(min(offsets), session.key, standing, session.left_ms) if offsets else None

    def _share_floors(self, session: StoredSession) -> Iterator[int]:
        """For each of a session's shared subscriptions, the lowest offset that it may not have delivered."""
        for name in self.shares_of(session):
            if (queue := self._queue_of(name)) is not None:
                state = self._queue_states.get(queue.queue_id)
                yield self.keeper.state.shares[name].since if state is None else state.floor()

    def _ending_of(self, session: StoredSession, now_ms: int, expiry_offset: int | None) -> mq.Ending | None:
        """The request to end a session, with the condition that must still hold when it is applied; None to keep it."""
        deleted_ms = self._security.deletions_ms.get(user_of(session.key).decode(), 0)
        # A session remembers the last deletion of its user's name before it began. A later one has deleted its user.
        if deleted_ms > session.user_deleted_ms:
            return mq.Ending(key=session.key, user_deleted_ms=deleted_ms)
        limits = self.keeper.expiry_limits
        is_cut_short = limits.seconds_for(session) < session.expiry_seconds and limits.has_expired(session, now_ms)
        if is_cut_short or (expiry_offset is not None and self._is_owed_nothing(session, expiry_offset)):
            # `left_ms` is when it went offline. If it comes back meanwhile, this ending has no effect.
            return mq.Ending(key=session.key, left_ms=session.left_ms)
        return None

    def _is_owed_nothing(self, session: StoredSession, expiry_offset: int) -> bool:
        """Whether no message for a session is known, now that all from before its expiry have been matched."""
        keeper = self.keeper
        if first_owed(keeper.state, session, keeper.leader.replica.log_start_offset) is not None:
            return False
        is_matched = min((keeper.matcher.position, *self._share_floors(session))) >= expiry_offset
        return is_matched and not keeper.matcher.count_owed(session)
