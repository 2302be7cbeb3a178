"""Which MQTT topics a user may read or write. The name in an `mqtt-topic` ACL is a filter."""

import re
from typing import Final, NamedTuple

from quorumlog.common.acls import MQTT_TOPIC, WILDCARD, Acl, device_prefix
from quorumlog.common.mqtt_matching import covers
from quorumlog.node.security.policy import Policy
from quorumlog.node.security.principals import DevicePrincipal
from quorumlog.node.util.mqtt_filters import intersection, overlap

USER_VARIABLE: Final = "{user}"
CLIENT_VARIABLE: Final = "{client}"
_VARIABLE: Final = re.compile(r"\{user\}|\{client\}")
_EVERYTHING: Final = WILDCARD.encode()


class Rights(NamedTuple):
    """The filters that ACLs allow and deny for one operation. `*` stands for all topics, also those with a `$`."""

    allowed: tuple[bytes, ...]
    denied: tuple[bytes, ...] = ()

    def allows(self, name: bytes) -> bool:
        """Whether a client may use this topic or filter.

        A filter passes even if some of the topics that it matches are denied; `allows_whole` rules that out.
        """
        return self is ALL or (_any_covers(self.allowed, name) and not _any_covers(self.denied, name))

    def allows_whole(self, name: bytes) -> bool:
        """Whether every topic that a filter matches is permitted."""
        return self.allows(name) and not any(overlap(one, name) for one in self.denied)

    def usable(self) -> list[bytes]:
        """The allowed filters that are not denied as a whole. Without any, the client can do nothing."""
        if _EVERYTHING in self.denied:
            return []
        return sorted({one for one in self.allowed if one == _EVERYTHING or not _any_covers(self.denied, one)})

    def narrower_than(self, name: bytes) -> list[bytes]:
        """The permitted parts of a filter."""
        parts = {intersection(one, name) for one in self.usable() if one != _EVERYTHING and overlap(one, name)}
        return sorted(part for part in parts if part and self.allows(part))


ALL: Final = Rights((_EVERYTHING,))
NONE: Final = Rights(())


def _any_covers(filters: tuple[bytes, ...], name: bytes) -> bool:
    return any(one == _EVERYTHING or covers(one, name) for one in filters)


def mqtt_acls(policy: Policy, principal: str, operation: str, client_id: str = "") -> list[tuple[Acl, bytes]]:
    """Return the MQTT ACLs that apply, each with its filter, in which `{user}` and `{client}` are filled in.

    An allowing ACL is left out if the value for one of its variables is not one plain topic level. A client id such
    as `#` would otherwise reach the topics of others. A denying ACL is never left out, and takes the value as it is.
    """
    user = principal.removeprefix(device_prefix(principal)) if isinstance(principal, DevicePrincipal) else principal
    values = {USER_VARIABLE: user, CLIENT_VARIABLE: client_id}
    unsafe = [variable for variable, value in values.items() if not _is_level(value)]
    return [
        (acl, _VARIABLE.sub(lambda found: values[found[0]], acl.name).encode())
        for name in policy.names_and_wildcard(principal)
        for acl in policy.by_principal.get(name, ())
        if acl.resource_type == MQTT_TOPIC and acl.operation in (operation, "all")
        if acl.deny or not any(variable in acl.name for variable in unsafe)
    ]


def _is_level(value: str) -> bool:
    """Whether the value can stand in a filter as exactly one level, with no special meaning."""
    return value not in ("", WILDCARD) and not value.startswith("$") and not set(value) & set("/+#")


def rights_of(policy: Policy, principal: str, operation: str, messages_topic: str, client_id: str = "") -> Rights:
    """Return a client's rights for an operation.

    `messages_topic` is the quorumlog topic that stores all MQTT messages. An ACL on it counts for all MQTT topics.
    """
    acls = mqtt_acls(policy, principal, operation, client_id)
    if policy.allows(principal, operation, "topic", messages_topic):
        allowed: tuple[bytes, ...] = (_EVERYTHING,)
    elif policy.denies(principal, operation, "topic", messages_topic):
        allowed = ()
    else:
        allowed = tuple([name for acl, name in acls if not acl.deny])
    rights = Rights(allowed, tuple([name for acl, name in acls if acl.deny]))
    return ALL if rights == ALL else rights  # `Rights.allows` recognizes ALL by identity, as a fast path
