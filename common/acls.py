"""The vocabulary of ACLs, shared by nodes and clients."""

import re
import shlex
from collections.abc import Sequence
from typing import Final, NamedTuple, Self

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error

WILDCARD: Final = "*"
DEFAULT_VHOST_PREFIX: Final = "//"
"""Limits an ACL to what AMQP declares in the default virtual host, which shares its names with topics."""
NAME_CHARACTERS_MAX: Final = 512
USER_CHARACTERS_MAX: Final = 128
USER_NAME_HINT: Final = (
    f"use 1 to {USER_CHARACTERS_MAX} printable characters, without ':' or a leading '*', '__' or space"
)
RECOVERY_USER: Final = "__recovery"
"""Exists only on a node with the setting recovery_password_file."""
MQTT_TOPIC: Final = "mqtt-topic"
"""Its name is an MQTT filter, in which `{user}` stands for the principal, and `{client}` for the client id."""
DEVICE: Final = "device"
"""A certificate from `mqtt_client_ca` is `device:NAME`, or `device-MAKER:NAME` where the file names its maker.

With WILDCARD as NAME, the principal of an ACL stands for all devices of that maker. WILDCARD alone does not.
"""
MAKER_PATTERN: Final = "[a-z0-9][a-z0-9-]{0,31}"
_DEVICE_PREFIX: Final = re.compile(f"{DEVICE}(-{MAKER_PATTERN})?:")
RESOURCE_TYPES: Final = ("topic", "group", "transactional-id", "exchange", "cluster", MQTT_TOPIC)
OPERATIONS: Final = (
    *("all", "read", "write", "create", "delete", "alter", "describe"),
    *("cluster-action", "describe-configs", "alter-configs", "idempotent-write"),
)
"""In the order of Kafka's codes. Nothing needs cluster-action or idempotent-write, but Kafka's tools grant them."""

ROLES: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "reader": {
        "topic": ("read",),
        "group": ("read",),
        "exchange": ("read",),
        "cluster": ("describe",),
        MQTT_TOPIC: ("read",),
    },
    "writer": {
        "topic": ("write", "create"),
        "transactional-id": ("write",),
        "exchange": ("write", "create"),
        MQTT_TOPIC: ("write",),
    },
    "admin": dict.fromkeys(RESOURCE_TYPES, ("all",)),
}
"""The operations that each role stands for, by resource type."""


class Acl(NamedTuple):
    """Allows or denies a principal one operation on the resources with this name or prefix. "*" matches any."""

    principal: str
    operation: str
    resource_type: str
    name: str = WILDCARD
    prefixed: bool = False
    deny: bool = False

    @classmethod
    def for_role(
        cls,
        principal: str,
        role: str,
        resource_type: str | None = None,
        name: str | None = None,
        prefixed: bool = False,
    ) -> list[Self]:
        """Return the ACLs of reader, writer or admin on a name or prefix, or with "*" on everything.

        Admin on "*" makes an administrator. Only the cluster needs no `name`. Raises ValueError.
        """
        if role not in ROLES:
            raise ValueError(f"the role {role!r} is not one of {', '.join(ROLES)}")
        if resource_type not in (None, *ROLES[role]):
            raise ValueError(f"the role {role} applies to {', '.join(ROLES[role])}, not to {resource_type}")
        if name is None and resource_type != "cluster":
            raise ValueError(f'the role {role} needs the name of its resources; for everything, pass name="*"')
        name = WILDCARD if name is None else name
        everything = name == WILDCARD and not prefixed
        # An ACL on all topics covers MQTT's too, and other names mean nothing to it.
        left_out = (MQTT_TOPIC,) if everything else (MQTT_TOPIC, "cluster")
        kinds = [resource_type] if resource_type else [kind for kind in ROLES[role] if kind not in left_out]
        return [cls(principal, operation, kind, name, prefixed) for kind in kinds for operation in ROLES[role][kind]]


def acl_command(verb: str, acls: Sequence[Acl]) -> str:
    """The shell command that adds or removes ACLs which differ only in their resource."""
    first = acls[0]
    options = ["--operation", first.operation]
    for acl in acls:
        flag, name = f"--{acl.resource_type}", acl.name + WILDCARD * acl.prefixed
        options += [flag] if acl.resource_type == "cluster" else [f"{flag}={name}"] if name[0] == "-" else [flag, name]
    principal = f"User:{first.principal}" if first.principal.startswith("-") else first.principal
    return shlex.join(["quorumlog", "acl", verb, principal, *options, *["--deny"] * first.deny])


def acl_from_wire(acl: pb.Acl) -> Acl:
    """Convert the protobuf message."""
    return Acl(acl.principal, acl.operation, acl.resource_type, acl.name, acl.prefixed, acl.deny)


def acl_to_wire(acl: Acl) -> pb.Acl:
    """Convert to the protobuf message."""
    return pb.Acl(**acl._asdict())


def denied(resource_type: str, denial: pb.Denial) -> pb.Error:
    """Build the error for a missing permission."""
    grants: dict[str, list[Acl]] = {}
    for acl in dict.fromkeys(map(acl_from_wire, denial.add)):
        grants.setdefault(acl.operation, []).append(acl)
    commands = [acl_command("remove", [acl_from_wire(acl)]) for acl in denial.remove]
    commands += [acl_command("add", acls) for acls in grants.values()]
    resource = "the cluster" if resource_type == "cluster" else f"{resource_type} {denial.resource!r}"
    message = f"user {denial.principal!r} has no {denial.operation} permission on {resource}"
    error = make_error(pb.NOT_AUTHORIZED, message, hint=f"an administrator can run: {' && '.join(commands)}")
    error.resource_type = resource_type
    error.denial.CopyFrom(denial)
    return error


class AmqpResource(str):
    """The name of an AMQP queue or exchange, which need not exist yet."""

    __slots__ = ()


def amqp_resource(vhost: str, name: str) -> AmqpResource:
    """What ACLs call a queue or exchange: NAME in the default virtual host, and /VHOST/NAME in another."""
    if vhost == "/" and not name.startswith("/"):
        return AmqpResource(name)
    return AmqpResource(f"/{vhost.replace('%', '%25').replace('/', '%2F')}/{name}")


def split_amqp_resource(resource: str) -> tuple[str, str]:
    """The virtual host and name that `amqp_resource` was given."""
    if not resource.startswith("/"):
        return "/", resource
    vhost, _, name = resource[1:].partition("/")
    return vhost.replace("%2F", "/").replace("%25", "%"), name


def in_default_vhost(resource: str) -> bool:
    """Whether a result of `amqp_resource` is in the default virtual host."""
    return not resource.startswith("/") or resource.startswith("/%2F/")


def device_prefix(principal: str) -> str:
    """The `device:` or `device-MAKER:` with which a name begins; empty if it has none."""
    found = _DEVICE_PREFIX.match(principal)
    return found[0] if found else ""


def is_name(name: str, characters_max: int = NAME_CHARACTERS_MAX) -> bool:
    """Whether an ACL can hold this text."""
    return 0 < len(name) <= characters_max and name.isprintable() and name == name.strip()


def is_user_name(name: str) -> bool:
    """See USER_NAME_HINT."""
    return is_name(name, USER_CHARACTERS_MAX) and ":" not in name and not name.startswith((WILDCARD, "__"))
