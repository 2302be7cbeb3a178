"""Ends the sessions of deleted users, and those that have been offline for longer than the settings now allow."""

from __future__ import annotations

from math import inf
from typing import Final

from quorumlog.node.broker.mqtt.keeper import SESSIONS_PER_STEP, Keeper
from quorumlog.node.mqtt.session import StoredSession
from quorumlog.node.mqtt.usage import user_of
from quorumlog.node.util.tasks import Refused, pause
from quorumlog.proto import mqtt_pb2 as mq

PAUSE_SECONDS_MIN: Final = 2.0
SESSIONS_PER_SECOND: Final = 5000
"""A review looks at all sessions. The pause after it keeps the average below this rate."""
SESSIONS_PER_SLICE: Final = 512
"""How many sessions are examined before yielding to the event loop."""


class SessionReview:
    """Periodically checks all sessions, on the keeper (the leader of `mqtt`).

    It only compares them with the current users and settings, so a new leader needs no history.
    """

    def __init__(self, keeper: Keeper) -> None:
        self._keeper = keeper
        self._security = keeper.context.catalogue.security
        self._review_at = 0.0
        """When the next review is due, in seconds of the monotonic clock; infinite while one runs."""
        self._security_version = 0
        """The version of users and ACLs at the start of the last review. A newer one may have deleted a user."""

    def tick(self, now: float) -> None:
        """Begin a review if one is due, or if users have changed and none is running."""
        is_running = self._review_at == inf
        users_changed = self._security_version != self._security.version
        is_due = users_changed or now >= self._review_at
        if is_due and not is_running:
            self._review_at = inf
            self._security_version = self._security.version
            self._keeper.context.tasks.spawn(self._review())

    async def _review(self) -> None:
        """Examine all sessions, a slice at a time, and end those that must end. Then schedule the next review."""
        keeper = self._keeper
        clock = keeper.context.clock
        keys = list(keeper.state.by_key)
        for start in range(0, len(keys), SESSIONS_PER_SLICE):
            if not keeper.is_active:
                return
            now_ms = clock.earlier_wall_ms()  # the cluster's time for expiry: the lower median of the nodes' clocks
            sessions = filter(None, map(keeper.state.by_key.get, keys[start : start + SESSIONS_PER_SLICE]))
            endings = [ending for one in sessions if (ending := self._ending_of(one, now_ms)) is not None]
            try:
                # The keeper ends them with a step, one entry in its log, whose size is limited.
                for first in range(0, len(endings), SESSIONS_PER_STEP):
                    await keeper.end_sessions(endings[first : first + SESSIONS_PER_STEP])
            except Refused:
                break  # the next review finds them again
            await pause()
        self._review_at = clock.now() + max(PAUSE_SECONDS_MIN, len(keys) / SESSIONS_PER_SECOND)

    def _ending_of(self, session: StoredSession, now_ms: int) -> mq.Ending | None:
        """The request to end a session, with the condition that must still hold when it is applied; None to keep it."""
        deleted_ms = self._security.deletions_ms.get(user_of(session.key).decode(), 0)
        # A session remembers the last deletion of its user's name before it began. A later one has deleted its user.
        if deleted_ms > session.user_deleted_ms:
            return mq.Ending(key=session.key, user_deleted_ms=deleted_ms)
        limits = self._keeper.expiry_limits
        # The keeper applies a session's own expiry elsewhere. Only one that the settings have shortened counts here.
        if limits.seconds_for(session) < session.expiry_seconds and limits.has_expired(session, now_ms):
            # `left_ms` is when it went offline. If it comes back meanwhile, this ending has no effect.
            return mq.Ending(key=session.key, left_ms=session.left_ms)
        return None
