"""How long an offline session is kept, beyond what the replicated state decides by itself.

The node's settings apply to stored sessions too, so lowering one ends existing sessions. A session with the default
expiry is treated like a consumer group: it stays while it is owed messages, unless it is thrown away for lack of room.
"""

from typing import Final, NamedTuple

from quorumlog.node.config.fields import MQTT_SESSION_EXPIRY_SECONDS
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.groups.throw_away import BRIEF_HOURS, Standing, has_generated_part
from quorumlog.node.mqtt.session import NEVER, StoredSession
from quorumlog.node.mqtt.usage import client_id_of
from quorumlog.node.mqtt.wire import V5

PROTOCOL_UNKNOWN: Final = 0
"""`StoredSession.protocol` of a stored session whose client last connected at level 12."""


class ExpiryLimits(NamedTuple):
    """The longest time that a session may stay offline, in seconds or NEVER."""

    before_v5: int
    """For clients of MQTT 3.1 and 3.1.1, which cannot ask for a time."""
    v5: int
    """For clients of MQTT 5."""

    @classmethod
    def of(cls, config: NodeConfig) -> ExpiryLimits:
        before_v5 = config.mqtt_session_expiry_seconds
        if not config.mqtt_address and before_v5 == MQTT_SESSION_EXPIRY_SECONDS:
            # This node serves no MQTT clients and has the default, but may still lead the sessions. The operator may
            # have raised the setting only on the other nodes, so the default must not end sessions.
            before_v5 = NEVER
        return cls(before_v5, config.mqtt_session_expiry_seconds_max or NEVER)

    def seconds_for(self, session: StoredSession) -> int:
        """How long a session is kept while it is offline; NEVER for ever."""
        if session.protocol == PROTOCOL_UNKNOWN:
            return session.expiry_seconds
        # NEVER is the largest value, so any limit wins over it.
        return min(session.expiry_seconds, self.v5 if session.protocol == V5 else self.before_v5)

    def has_expired(self, session: StoredSession, now_ms: int) -> bool:
        """Whether the session is offline, and has been for longer than it is kept whatever it is owed."""
        seconds = self.seconds_for(session)
        if session.has_default_expiry and seconds == session.expiry_seconds:
            return False
        is_offline = not session.hub  # no node's hub has a connection for it
        return is_offline and seconds != NEVER and session.left_ms + 1000 * seconds <= now_ms


def is_past_default_expiry(session: StoredSession, now_ms: int) -> bool:
    """Whether only the messages that it is owed can keep a session any longer."""
    return session.has_default_expiry and not session.hub and session.ends_ms <= now_ms


def standing_of(session: StoredSession, now_ms: int) -> Standing:
    """Judge a session by the rule for consumer groups. An expiry that a client or an operator has chosen is kept."""
    if session.was_resumed or not session.has_default_expiry:
        return Standing.FIRM
    is_generated = has_generated_part(client_id_of(session.key).decode())
    if not is_past_default_expiry(session, now_ms):
        return Standing.UNPROVEN if is_generated else Standing.FIRM
    was_brief = session.left_ms - session.began_ms < BRIEF_HOURS * 3_600_000
    return Standing.THROW_AWAY if is_generated or was_brief else Standing.FIRM
