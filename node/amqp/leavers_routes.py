"""Says what the deletion of users, or a change of permissions, does to the routes that users have set up."""

from collections import Counter
from collections.abc import Collection, Iterable
from copy import copy
from typing import Final

from quorumlog.node.amqp.route_permissions import RoutePermissions
from quorumlog.node.metadata.permissions import is_gone, permits, topic_need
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
_SUSPENDED: Final = {
    "binding": "is suspended, and a message that has no other route is dropped or returned",
    "alternate": "is suspended, and a message that has no other route is dropped or returned",
    "dead_letter_exchange": "is suspended, and its dead letters are dropped, unless their strategy is at-least-once",
    "dead_letter_queue": "is suspended, and its dead letters wait",
}
"""The same, for a route whose maker only lacks a permission."""


def stopped_by_deletion(exchange: str) -> pb.Error:
    """Why a stored message waits, or a new one is refused. RabbitMQ would have routed it, so it must not be dropped."""
    message = f"the route through exchange {exchange!r} was set up by a user who is deleted"
    return make_error(pb.UNKNOWN_QUEUE, message, hint="quorumlog doctor says how to take it over or remove it")


def routes_after(catalogue: CatalogueState, users: Collection[str], change: ChangeSecurity) -> list[pb.UserRoute]:
    """The routes of `users`, those that stop first. `change` deletes them, and is not applied yet."""
    if not users:
        return []
    later = _after(catalogue, change)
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
    return _listed(counts)


def suspended_by(
    catalogue: CatalogueState, change: ChangeSecurity, schedules: Iterable[pb.PlannedChange.OwnedSchedule]
) -> list[pb.UserRoute]:
    """The routes, and those of the schedules, that work now and would not after a change of permissions."""
    later = _after(catalogue, change)
    counts = Counter[tuple[bool, str]]()
    routes = zip(RoutePermissions(catalogue).stored(), RoutePermissions(later).stored(), strict=True)
    for now, then in routes if later.security.enabled else ():
        if now.refusal_as(now.maker) is None and then.refusal_as(then.maker) is not None:
            fates = _STOPS if is_gone(later, then.maker) else _SUSPENDED
            counts[True, f"{now.name} {fates[now.kind]}"] += 1
    for one in schedules:
        need = topic_need(catalogue, "write", one.topic)
        if one.owner and permits(catalogue, one.owner, need) and not permits(later, one.owner, need):
            counts[True, f"schedule {one.name!r} of topic {one.topic!r} is suspended"] += 1
    return _listed(counts)


def _after(catalogue: CatalogueState, change: ChangeSecurity) -> CatalogueState:
    later = copy(catalogue)
    later.security = catalogue.security.after(change)
    return later


def _listed(counts: Counter[tuple[bool, str]]) -> list[pb.UserRoute]:
    """`counts` are by whether it stops, and by text."""
    found = [
        pb.UserRoute(stops=stops, text=text if count == 1 else f"{text} ({count} such routes)")
        for (stops, text), count in counts.items()
    ]
    return sorted(found, key=lambda one: (not one.stops, one.text))
