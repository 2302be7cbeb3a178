"""How long an offline session is kept, beyond what the replicated state decides by itself.

A session of MQTT 3.1.1 is *throw-away* if its client id is generated and no client has resumed it. All others are
*lasting*. By default only a throw-away one expires, and only once it is owed nothing.
The node's settings apply to stored sessions too, so lowering one ends existing sessions.
"""

from typing import Final, NamedTuple

from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.groups.throw_away import has_generated_part
from quorumlog.node.mqtt.session import DEFAULT_EXPIRY_SECONDS, NEVER, StoredSession
from quorumlog.node.mqtt.usage import client_id_of
from quorumlog.node.mqtt.wire import V5

PROTOCOL_UNKNOWN: Final = 0
"""`StoredSession.protocol` of a stored session whose client last connected at level 12."""


class ExpiryLimits(NamedTuple):
    """The longest time that the operator lets a session stay offline, in seconds or NEVER."""

    before_v5: int
    """For clients of MQTT 3.1 and 3.1.1, which cannot ask for a time."""
    v5: int
    """For clients of MQTT 5."""

    @classmethod
    def of(cls, config: NodeConfig) -> ExpiryLimits:
        return cls(config.mqtt_session_expiry_seconds or NEVER, config.mqtt_session_expiry_seconds_max or NEVER)

    def seconds_for(self, session: StoredSession) -> int:
        """How long a session is kept while it is offline, whatever it is owed; NEVER for ever."""
        own_seconds = NEVER if session.has_default_expiry else session.expiry_seconds
        if session.protocol == PROTOCOL_UNKNOWN:
            return own_seconds
        # NEVER is the largest value, so any limit wins over it.
        return min(own_seconds, self.v5 if session.protocol == V5 else self.before_v5)

    def has_expired(self, session: StoredSession, now_ms: int) -> bool:
        """Whether the session is offline, and has been for longer than `seconds_for`."""
        seconds = self.seconds_for(session)
        is_offline = not session.hub  # no node's hub has a connection for it
        return is_offline and seconds != NEVER and session.left_ms + 1000 * seconds <= now_ms

    def expires_by_default(self, session: StoredSession) -> bool:
        """Whether it ends after DEFAULT_EXPIRY_SECONDS offline, once it is owed nothing."""
        return session.has_default_expiry and self.before_v5 == NEVER and is_throw_away(session)


def expiry_before_v5(config: NodeConfig) -> int:
    """The expiry that a persistent session of MQTT 3.1.1 stores."""
    seconds = config.mqtt_session_expiry_seconds
    if seconds == DEFAULT_EXPIRY_SECONDS:
        return seconds + 1  # stored exactly, it would mean that none is set
    return seconds or DEFAULT_EXPIRY_SECONDS


def is_throw_away(session: StoredSession) -> bool:
    """Whether its program seems to take a new client id at each start."""
    may_have_resumed = session.was_resumed or not session.began_ms  # older releases noted neither
    if may_have_resumed or session.protocol == V5:
        return False
    return has_generated_part(client_id_of(session.key).decode())
