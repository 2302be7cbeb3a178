"""How long the node's settings let a session stay offline."""

from __future__ import annotations

from typing import Final, NamedTuple

from quorumlog.node.config.fields import MQTT_SESSION_EXPIRY_SECONDS
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.mqtt.session import NEVER, StoredSession
from quorumlog.node.mqtt.wire import V5

PROTOCOL_UNKNOWN: Final = 0
"""Of a session that was last claimed below the feature level MQTT_FLEETS."""


class ExpiryLimits(NamedTuple):
    """In seconds, or NEVER. They also apply to stored sessions, which may have been given more."""

    before_v5: int
    v5: int

    @classmethod
    def of(cls, config: NodeConfig) -> ExpiryLimits:
        before_v5 = config.mqtt_session_expiry_seconds
        if not config.mqtt_address and before_v5 == MQTT_SESSION_EXPIRY_SECONDS:
            before_v5 = NEVER  # only the nodes that serve MQTT may have been given a longer time
        return cls(before_v5, config.mqtt_session_expiry_seconds_max or NEVER)

    def seconds_for(self, session: StoredSession) -> int:
        """How long a session is kept while it is offline; NEVER for ever."""
        if session.protocol == PROTOCOL_UNKNOWN:
            return session.expiry_seconds
        return min(session.expiry_seconds, self.v5 if session.protocol == V5 else self.before_v5)

    def has_expired(self, session: StoredSession, now_ms: int) -> bool:
        seconds = self.seconds_for(session)
        return not session.hub and seconds != NEVER and session.left_ms + 1000 * seconds <= now_ms
