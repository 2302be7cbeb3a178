"""Keeps the names `device:NAME` for the certificates of `mqtt_client_ca`."""

from __future__ import annotations

from quorumlog.node.security.policy import Policy
from quorumlog.node.security.principals import DevicePrincipal
from quorumlog.node.security.state import SecurityState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import ANY_DEVICE, DEVICE_PREFIX, USER_CHARACTERS_MAX, WILDCARD, is_name
from quorumlog.proto.errors import make_error


def is_device_name(name: str, policy: Policy, *, has_device_ca: bool) -> bool:
    """Whether only a device can have this name. A cluster without devices may have given it to other certificates.

    `has_device_ca` is about this node. The ACL shows that others have one.
    """
    return name.startswith(DEVICE_PREFIX) and (has_device_ca or policy.mentions(ANY_DEVICE))


def refuse_login(principal: str, security: SecurityState, *, has_device_ca: bool) -> pb.Error | None:
    """Why a name that begins with DEVICE_PREFIX is no login."""
    if not isinstance(principal, DevicePrincipal):
        if not is_device_name(principal, security.policy, has_device_ca=has_device_ca):
            return None
        message = f"the certificate's name {principal[:60]!r} is reserved for those from mqtt_client_ca"
        return make_error(pb.UNAUTHENTICATED, message, hint="use a certificate with another common name")
    name = principal.removeprefix(DEVICE_PREFIX)
    characters_max = USER_CHARACTERS_MAX - len(DEVICE_PREFIX)
    if name == WILDCARD or not is_name(name, characters_max):
        hint = f"its certificate needs a common name of 1 to {characters_max} printable characters, other than *"
        return make_error(pb.UNAUTHENTICATED, f"{name[:60]!r} is not a valid name for a device", hint=hint)
    if not security.enabled:
        message = "a certificate from mqtt_client_ca is a login only while permissions are on"
        return make_error(pb.UNAUTHENTICATED, message, hint="run quorumlog acl enable")
    return None
