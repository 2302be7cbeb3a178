"""Says what the deletion of users does to the routes that they have set up."""

from collections import Counter
from collections.abc import Collection
from copy import copy
from typing import Final

from quorumlog.node.amqp.route_permissions import RoutePermissions
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.security.principals import as_deleted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import ChangeSecurity

_STOPS: Final = {
    "binding": "stops, and a publish that has no other route is nacked",
    "alternate": "stops, and a publish that has no other route is nacked",
    "dead_letter_exchange": "stops, and its dead letters wait",
    "dead_letter_queue": "stops, and its dead letters wait",
}
"""By kind of route."""


def stopped_by_deletion(exchange: str) -> pb.Error:
    """Why a stored message waits, or a new one is refused. RabbitMQ would have routed it, so it must not be dropped."""
    message = f"the route through exchange {exchange!r} was set up by a user who is deleted"
    return make_error(pb.UNKNOWN_QUEUE, message, hint="quorumlog doctor says how to take it over or remove it")


def routes_after(catalogue: CatalogueState, users: Collection[str], change: ChangeSecurity) -> list[pb.UserRoute]:
    """The routes of `users`, those that stop first. `change` deletes them, and is not applied yet."""
    if not users:
        return []
    later = copy(catalogue)
    later.security = catalogue.security.after(change)
    counts = Counter[tuple[bool, str]]()  # bindings that differ only in their keys read the same
    for now, then in zip(RoutePermissions(catalogue).stored(), RoutePermissions(later).stored(), strict=True):
        if now.maker not in users:
            continue
        stops = then.refusal_as(as_deleted(now.maker)) is not None
        if stops:
            fate = _STOPS[now.kind]
        elif not later.security.enabled:
            fate = "goes on while permissions are off"
        elif now.refusal_as(now.maker) is None:
            fate = "goes on, because it does not depend on this user"
        else:
            fate = "was suspended, and carries messages again with the permissions of its other owners"
        counts[stops, f"{now.name} {fate}"] += 1
    found = [
        pb.UserRoute(stops=stops, text=text if count == 1 else f"{text} ({count} such routes)")
        for (stops, text), count in counts.items()
    ]
    return sorted(found, key=lambda one: (not one.stops, one.text))
