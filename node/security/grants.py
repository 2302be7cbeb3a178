"""Evaluates RabbitMQ's tags and patterns. `Policy` combines the result with the ACLs."""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from quorumlog.common.acls import split_amqp_resource
from quorumlog.common.amqp.arguments import DELAYED_PREFIX
from quorumlog.common.amqp.grants import DEFAULT_EXCHANGE, Grant, key_of
from quorumlog.node.util.patterns import matcher
from quorumlog.proto import client_pb2 as pb

# Operations that RabbitMQ tells apart, and ACLs do not.
BIND: Final = "bind"
SET_POLICY: Final = "set-policy"
MONITOR: Final = "monitor"
"""Seeing all connections, and the nodes' resources."""
CHECK_HEALTH: Final = "check-health"
DECLARE_PASSIVELY: Final = "declare-passively"
REDECLARE: Final = "redeclare"
"""Repeating a declaration that the user could not make. RabbitMQ never allows that."""
USE: Final = "use"
"""Having any right to a resource, other than seeing it through a tag."""
WRITE_ANY_KEY: Final = "write-any-key"
"""Writing a record whose routing keys could later name a work queue or topic. No pattern allows that."""
PURGE: Final = "purge"
"""Emptying a queue. RabbitMQ lets its readers do that, and ACLs only those who may delete it."""
_ACL_OPERATIONS: Final = {
    PURGE: "delete",
    WRITE_ANY_KEY: "write",
    BIND: "write",
    SET_POLICY: "alter-configs",
    **dict.fromkeys((MONITOR, CHECK_HEALTH, DECLARE_PASSIVELY, REDECLARE, USE), "describe"),
}

_RIGHTS: Final = {
    "create": "configure",
    "delete": "configure",
    "write": "write",
    BIND: "write",
    "read": "read",
    PURGE: "read",
}
_IMPLIED_TAGS: Final = {
    "administrator": ("monitoring", "policymaker", "management"),
    "monitoring": ("management",),
    "policymaker": ("management",),
}
_CLUSTER_TAGS: Final = {MONITOR: "monitoring", CHECK_HEALTH: "management"} | dict.fromkeys(
    ("alter", "describe", "describe-configs"), "administrator"
)
_VARIABLE: Final = re.compile(r"\{(username|vhost)\}")


def acl_operation(operation: str) -> str:
    """The operation that an ACL names to allow or deny this one."""
    return _ACL_OPERATIONS.get(operation, operation)


def needed_match(operation: str, resource_type: str, name: str) -> tuple[str, str] | None:
    """Which of the three patterns must match which name; None if no single one allows the operation."""
    if operation not in _RIGHTS or (resource_type == "topic" and name.startswith(DELAYED_PREFIX)):
        return None
    # In RabbitMQ, write on a queue only allows binding it. Sending to it by name takes the default exchange.
    by_name = (operation, resource_type) == ("write", "topic")
    return _RIGHTS[operation], DEFAULT_EXCHANGE if by_name or not name else name


class Grants:
    """An immutable set. In the methods, `names` are a principal and then its groups."""

    def __init__(self, grants: Iterable[Grant] = ()) -> None:
        self.by_key = {key_of(one): one for one in grants}
        self.principals = {key.user for key in self.by_key}
        self.tags: dict[str, Sequence[str]] = {}
        self.by_vhost: dict[str, dict[str, pb.VhostPermission]] = {}
        self._by_exchange: dict[tuple[str, str], dict[str, pb.TopicPermission]] = {}
        for one in self.by_key.values():
            if isinstance(one, pb.UserTags):
                self.tags[one.user] = tuple(one.tags)
            elif isinstance(one, pb.VhostPermission):
                self.by_vhost.setdefault(one.vhost, {})[one.user] = one
            else:
                self._by_exchange.setdefault((one.vhost, one.exchange), {})[one.user] = one

    def has_tag(self, names: Sequence[str], wanted: str) -> bool:
        """Whether they have this tag, or one that includes it."""
        return any(wanted in (tag, *_IMPLIED_TAGS.get(tag, ())) for who in names for tag in self.tags.get(who, ()))

    def permissions(self, names: Sequence[str], vhost: str) -> list[pb.VhostPermission]:
        """Their permissions in a virtual host. Each one opens it, whatever its patterns."""
        users = self.by_vhost.get(vhost, {})
        return [users[who] for who in names if who in users]

    def allow_on_cluster(self, names: Sequence[str], operation: str) -> bool:
        """Whether a tag allows it."""
        return operation in _CLUSTER_TAGS and self.has_tag(names, _CLUSTER_TAGS[operation])

    def allow(self, names: Sequence[str], operation: str, resource_type: str, resource: str) -> bool:
        """Whether a pattern or tag allows it on an AMQP queue or exchange."""
        vhost, name = split_amqp_resource(resource)
        permissions = self.permissions(names, vhost)
        if needed := needed_match(operation, resource_type, name):
            right, matched = needed
            return any(_matches(getattr(one, right), matched) for one in permissions)
        if operation in ("describe", "describe-configs"):
            tag = "management" if permissions else "monitoring"
            return self.has_tag(names, tag) or self.allow(names, USE, resource_type, resource)
        if operation == USE:
            patterns = (pattern for one in permissions for pattern in (one.configure, one.write, one.read))
            return any(_matches(pattern, name or DEFAULT_EXCHANGE) for pattern in patterns)
        if operation == SET_POLICY:
            return bool(permissions) and self.has_tag(names, "policymaker")
        return operation == DECLARE_PASSIVELY and bool(permissions)

    def readers(self, resource: str) -> list[str]:
        """The users and groups whose read pattern matches an AMQP queue or exchange."""
        vhost, name = split_amqp_resource(resource)
        return [
            who for who, one in self.by_vhost.get(vhost, {}).items() if _matches(one.read, name or DEFAULT_EXCHANGE)
        ]

    def limit_keys(self, vhost: str, exchange: str) -> bool:
        """Whether anyone has a topic permission for this exchange."""
        return (vhost, exchange) in self._by_exchange

    def allow_key(self, names: Sequence[str], right: str, vhost: str, exchange: str, key: str) -> bool:
        """Whether their topic permissions accept a routing key. Without any, every key is accepted."""
        users = self._by_exchange.get((vhost, exchange), {})
        values = {"username": names[0], "vhost": vhost}
        patterns = [getattr(users[who], right) for who in names if who in users]
        expanded = (_VARIABLE.sub(lambda found: re.escape(values[found[1]]), one) for one in patterns)
        return not patterns or any(_matches(one, key) for one in expanded)


def _matches(pattern: str, name: str) -> bool:
    try:
        return bool(pattern and matcher(pattern)(name.encode(errors="replace").decode()))
    except ValueError:  # a variable's value has made it invalid
        return False
