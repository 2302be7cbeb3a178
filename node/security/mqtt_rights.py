"""Which MQTT topics a user may read or write. The name in an `mqtt-topic` ACL is a filter."""

from __future__ import annotations

from typing import Final, NamedTuple

from quorumlog.node.security.policy import Policy
from quorumlog.node.tls.names import NODE_SUBJECT
from quorumlog.node.util.mqtt_filters import covers, overlap
from quorumlog.proto.acls import MQTT_TOPIC, WILDCARD, Acl

USER_VARIABLE: Final = "{user}"
_EVERYTHING: Final = WILDCARD.encode()


class Rights(NamedTuple):
    """The filters that ACLs allow and deny for one operation. `*` stands for all topics, also those with a `$`."""

    allowed: tuple[bytes, ...]
    denied: tuple[bytes, ...] = ()

    def allow(self, name: bytes) -> bool:
        """Whether a topic is permitted, or a filter that may still match some denied topics."""
        return self is ALL or (_any_covers(self.allowed, name) and not _any_covers(self.denied, name))

    def allow_whole(self, name: bytes) -> bool:
        """Whether every topic that a filter matches is permitted."""
        return self.allow(name) and not any(overlap(one, name) for one in self.denied)


ALL: Final = Rights((_EVERYTHING,))
NONE: Final = Rights(())


def _any_covers(filters: tuple[bytes, ...], name: bytes) -> bool:
    return any(one == _EVERYTHING or covers(one, name) for one in filters)


def mqtt_acls(policy: Policy, principal: str, operation: str) -> list[tuple[Acl, bytes]]:
    """The ACLs that apply, each with its filter for this user. `{user}` allows nothing to a name that is no single
    level, because it could reach into another user's topics.
    """
    names = policy.names(principal) + [WILDCARD] * (bool(principal) and not principal.startswith(NODE_SUBJECT))
    is_level = not set(principal) & set("/+#") and principal != WILDCARD and not principal.startswith("$")
    return [
        (acl, acl.name.replace(USER_VARIABLE, principal).encode())
        for name in names
        for acl in policy.by_principal.get(name, ())
        if acl.resource_type == MQTT_TOPIC and acl.operation in (operation, "all")
        if is_level or acl.deny or USER_VARIABLE not in acl.name
    ]


def rights_of(policy: Policy, principal: str, operation: str, log: str) -> Rights:
    """An ACL on the topic `log`, which holds all messages, counts for all MQTT topics."""
    acls = mqtt_acls(policy, principal, operation)
    if policy.allows(principal, operation, "topic", log):
        allowed: tuple[bytes, ...] = (_EVERYTHING,)
    elif policy.denies(principal, operation, "topic", log):
        allowed = ()
    else:
        allowed = tuple([name for acl, name in acls if not acl.deny])
    rights = Rights(allowed, tuple([name for acl, name in acls if acl.deny]))
    return ALL if rights == ALL else rights
