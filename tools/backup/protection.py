"""Keeps a mirror or a restore from copying records into a cluster that lets more clients read them."""

from enum import IntEnum

from quorumlog.aio.cluster import Cluster
from quorumlog.errors import InvalidRequest
from quorumlog.proto import client_pb2 as pb


class Protection(IntEnum):
    """What a client needs to read a cluster's records. A higher value lets fewer in."""

    NONE = 0
    LOGIN = 1
    """A password, a token or a client certificate."""
    PERMISSIONS = 2


async def protection_of(cluster: Cluster, timeout: float) -> Protection:
    """Ask a node."""
    found: pb.WhoAmIResponse = await cluster.ask_anyone(
        lambda to, t: to.security.WhoAmI(pb.WhoAmIRequest(), timeout=t), timeout
    )
    if found.enabled:
        return Protection.PERMISSIONS
    return Protection.LOGIN if found.login_required or found.certificate_required else Protection.NONE


async def check_protected(target: Cluster, timeout: float, source: Protection, source_name: str) -> None:
    """Raise InvalidRequest if `target` is more open than the source, which the message calls `source_name`."""
    if source is Protection.NONE or await protection_of(target, timeout) >= source:
        return
    difference = (
        "has permissions on, but here they are off, so every client could read its records"
        if source is Protection.PERMISSIONS
        else "demands a login, but here anybody could read its records without one"
    )
    raise InvalidRequest(
        f"{source_name} {difference}; nothing was changed",
        hint="turn permissions on here with quorumlog acl enable --admin NAME; or, if that is meant, add --allow-open",
    )
