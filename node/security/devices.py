"""Checks logins with a name of the form `device:NAME` or `device-MAKER:NAME`.

A client with a certificate from `mqtt_client_ca` is a *device*, and gets that name. A certificate from another CA must
not be able to claim it.
"""

from quorumlog.common.acls import USER_CHARACTERS_MAX, WILDCARD, device_prefix, is_name
from quorumlog.node.security.policy import Policy
from quorumlog.node.security.principals import DevicePrincipal
from quorumlog.node.security.state import SecurityState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error


def is_device_name(name: str, policy: Policy, *, has_device_ca: bool) -> bool:
    """Whether this name is reserved for devices. In a cluster without devices, other certificates may have it.

    The cluster has devices if this node has `mqtt_client_ca` (`has_device_ca`), or if an ACL names all of that maker.
    """
    prefix = device_prefix(name)
    return bool(prefix) and (has_device_ca or policy.mentions(prefix + WILDCARD))


def refuse_login(principal: str, security: SecurityState, *, has_device_ca: bool) -> pb.Error | None:
    """Return the reason why a principal with a `device_prefix` may not log in, or None if it may."""
    # `DevicePrincipal` is the subclass of str that marks a name as coming from a certificate of `mqtt_client_ca`.
    if not isinstance(principal, DevicePrincipal):
        if not is_device_name(principal, security.policy, has_device_ca=has_device_ca):
            return None
        message = f"the certificate's name {principal[:60]!r} is reserved for those from mqtt_client_ca"
        return make_error(pb.UNAUTHENTICATED, message, hint="use a certificate with another common name")
    prefix = device_prefix(principal)
    name = principal.removeprefix(prefix)
    characters_max = USER_CHARACTERS_MAX - len(prefix)
    if name == WILDCARD or not is_name(name, characters_max):
        hint = f"its certificate needs a common name of 1 to {characters_max} printable characters, other than *"
        return make_error(pb.UNAUTHENTICATED, f"{name[:60]!r} is not a valid name for a device", hint=hint)
    if not security.enabled:
        message = "a certificate from mqtt_client_ca is a login only while permissions are on"
        return make_error(pb.UNAUTHENTICATED, message, hint="run quorumlog acl enable")
    return None
