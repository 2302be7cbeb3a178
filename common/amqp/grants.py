"""RabbitMQ's tags, permissions and topic permissions, together called grants. Shared by nodes and clients."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from quorumlog.proto import client_pb2 as pb

RIGHTS: Final = ("configure", "write", "read")
DEFAULT_EXCHANGE: Final = "amq.default"
"""What patterns call the exchange without a name."""

Grant = pb.UserTags | pb.VhostPermission | pb.TopicPermission


class GrantKey(NamedTuple):
    """A grant replaces the one with the same key."""

    user: str
    kind: str
    """The field of `Grants` that holds it."""
    vhost: str = ""
    exchange: str = ""


def key_of(grant: Grant) -> GrantKey:
    """Identify a grant."""
    if isinstance(grant, pb.UserTags):
        return GrantKey(grant.user, "tags")
    if isinstance(grant, pb.VhostPermission):
        return GrantKey(grant.user, "permissions", grant.vhost)
    return GrantKey(grant.user, "topic_permissions", grant.vhost, grant.exchange)


def by_key(grants: pb.Grants) -> dict[GrantKey, Grant]:
    """Index grants by key. If two have the same key, the last wins."""
    every: list[Grant] = [*grants.tags, *grants.permissions, *grants.topic_permissions]
    return {key_of(one): one for one in every}


def to_wire(grants: Iterable[Grant]) -> pb.Grants | None:
    """The grants as a sorted message. None if there are none."""
    message = pb.Grants()
    for one in sorted(grants, key=key_of):
        getattr(message, key_of(one).kind).append(one)
    return message if message.ByteSize() else None


def as_dict(grant: Grant) -> dict[str, object]:
    """All fields. Those of permissions have RabbitMQ's names."""
    if isinstance(grant, pb.UserTags):
        return {"user": grant.user, "tags": list(grant.tags)}
    return {field.name: getattr(grant, field.name) for field in grant.DESCRIPTOR.fields}
