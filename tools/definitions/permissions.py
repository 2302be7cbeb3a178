"""Shows users in RabbitMQ's form: as written, or else by their ACLs. A pattern made from ACLs never allows more."""

from collections.abc import Iterable, Sequence
from typing import Final

from quorumlog.common.acls import DEFAULT_VHOST_PREFIX, WILDCARD, Acl, acl_from_wire, amqp_resource, in_default_vhost
from quorumlog.common.amqp.grants import DEFAULT_EXCHANGE, GrantKey, as_dict, by_key
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.definitions.document import Json
from quorumlog.tools.definitions.patterns import EVERYTHING, Names, common, to_pattern

RIGHTS: Final = {"configure": ("create", "delete"), "write": ("write",), "read": ("read",)}
ADMINISTRATOR: Final = ("alter", "describe")
"""The operations on the cluster that the tag stands for."""


def permissions_json(security: pb.SecuritySettings, vhosts: Sequence[str]) -> list[Json]:
    """An entry for each virtual host in which a user has a permission, or ACLs that amount to one."""
    stored, rows = by_key(security.grants), []
    granted = {key.user for key in stored}
    for name, acls in principals_of(security).items():
        for vhost in vhosts:
            if (written := stored.get(GrantKey(name, "permissions", vhost))) is not None:
                rows.append(as_dict(written))
            elif patterns := shown_patterns(vhost, acls, has_grants=name in granted):
                rows.append({"user": name, "vhost": vhost, **patterns})
    return rows


def principals_of(security: pb.SecuritySettings) -> dict[str, list[Acl]]:
    """Everyone who has a password, an ACL or a grant, with the ACLs that apply."""
    names = [one.name for one in security.users] + [key.user for key in by_key(security.grants)]
    return by_principal(map(acl_from_wire, security.acls), names)


def shown_patterns(vhost: str, acls: Iterable[Acl], *, has_grants: bool) -> dict[str, str]:
    """A tool that manages a user would try to delete a permission that it has not made, so wider ACLs are left out."""
    return to_patterns(vhost, (acl for acl in acls if not has_grants or acl.deny or is_within(vhost, acl)))


def is_within(vhost: str, acl: Acl) -> bool:
    """Whether an ACL is one user's, and only for what AMQP declares in this virtual host."""
    if acl.principal == WILDCARD or names_in(vhost, acl) is None:
        return False
    if vhost != "/":
        return acl.name.startswith(amqp_resource(vhost, ""))
    if acl.name.startswith("/"):
        return acl.name.startswith(DEFAULT_VHOST_PREFIX) or in_default_vhost(acl.name)
    return acl.resource_type == "exchange" and acl.name != WILDCARD  # Kafka clients may rely on a topic's ACL


def names_in(vhost: str, acl: Acl) -> Names | None:
    """The queues or exchanges of a virtual host that an ACL is for."""
    if acl.resource_type not in ("topic", "exchange"):
        return None
    if acl.name == WILDCARD:
        return EVERYTHING
    if vhost == "/" and not (name := acl.name.removeprefix(DEFAULT_VHOST_PREFIX)).startswith("/"):
        return Names(name, acl.prefixed)
    start = "/" if vhost == "/" else ""  # there, only names with a leading slash get a prefix
    prefix = amqp_resource(vhost, start)
    if acl.name.startswith(prefix):
        return Names(start + acl.name.removeprefix(prefix), acl.prefixed)
    return Names(start, True) if acl.prefixed and prefix.startswith(acl.name) else None


def to_patterns(vhost: str, acls: Iterable[Acl]) -> dict[str, str]:
    """One user's permission; empty if it has none. A pattern is for queues and exchanges, so it needs ACLs on both."""
    inside = [(acl, names) for acl in acls if (names := names_in(vhost, acl)) is not None]
    if all(acl.deny for acl, _ in inside):
        return {}
    patterns = {}
    for right, operations in RIGHTS.items():
        allowed, denied = {EVERYTHING}, set()
        for kind, operation in ((kind, one) for kind in ("topic", "exchange") for one in operations):
            found = [one for one in inside if one[0].resource_type == kind and one[0].operation in (operation, "all")]
            allowed = common(allowed, {names for acl, names in found if not acl.deny})
            denied |= {names for acl, names in found if acl.deny}
        if right == "write" and (denied or EVERYTHING not in allowed):
            denied.add(Names(DEFAULT_EXCHANGE))  # it reaches every queue
        patterns[right] = to_pattern(allowed, denied)
    return patterns


def to_tags(acls: Iterable[Acl]) -> list[str]:
    """One user's tags. Every user may use the management API."""
    denies = {acl.deny for acl in acls if acl.resource_type == "cluster" and acl.operation in ("alter", "all")}
    return ["administrator" if denies == {False} else "management"]


def by_principal(acls: Iterable[Acl], users: Iterable[str]) -> dict[str, list[Acl]]:
    """The ACLs that apply to each user or certificate, with those for everyone."""
    found: dict[str, list[Acl]] = {name: [] for name in users}
    for acl in acls:
        found.setdefault(acl.principal, []).append(acl)
    shared = found.pop(WILDCARD, [])
    return {name: own + shared for name, own in sorted(found.items())}
