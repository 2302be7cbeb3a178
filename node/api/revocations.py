"""Finds the access that is left after a revocation, to warn the administrator who made it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache
from itertools import chain, islice
from typing import Final, NamedTuple

from quorumlog.node.amqp.routing import find_definition
from quorumlog.node.metadata.amqp_topology import TOPICS_EXCHANGE
from quorumlog.node.metadata.permissions import Need, dead_letter_refusal, topic_need
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.security.policy import Policy
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.acls import WILDCARD, Acl, acl_from_wire, amqp_resource
from quorumlog.proto.amqp_fields import decode_table, to_bytes
from quorumlog.proto.internal_pb2 import ChangeSecurity

WARNINGS_MAX: Final = 100


class _Route(NamedTuple):
    """Whoever has one of `targets` can read the dead letters of `queue`."""

    queue: str
    targets: frozenset[Need]
    refused: bool = False


def revocation_warnings(catalogue: CatalogueState, before: Policy, change: ChangeSecurity) -> list[str]:
    """`before` are the ACLs without the change. Removing an allow and adding a deny both revoke."""
    removed = [one for one in map(acl_from_wire, change.remove_acls) if not one.deny]
    denied = [one for one in map(acl_from_wire, change.put.acls) if one.deny]
    revoked = [one for one in (*removed, *denied) if one.principal not in change.remove_users]
    if not revoked:
        return []
    state = catalogue.security
    after = state.policy if state.version >= change.version else state.policy_after(change)
    warnings = chain(_dead_letters(catalogue, before, after, revoked), _still_allowed(after, revoked))
    found = list(islice(warnings, WARNINGS_MAX))
    return [*found, f"only the first {WARNINGS_MAX} warnings are shown"] if next(warnings, None) else found


def _still_allowed(after: Policy, revoked: Iterable[Acl]) -> Iterator[str]:
    for user, operation, kind, name, prefixed, _ in revoked:
        implied = operation.startswith("describe")
        if not implied and after.allows(user, operation, kind, shown := name + WILDCARD * prefixed):
            has_grants = not after.rabbitmq.principals.isdisjoint(after.names(user))
            cause = "a tag, a pattern or another ACL" if has_grants else "another ACL"
            commands = "quorumlog user permissions and quorumlog acl list" if has_grants else "quorumlog acl list"
            yield f"{cause} still gives user {user!r} {operation} on {kind} {shown!r}: see {commands}"


def _dead_letters(catalogue: CatalogueState, before: Policy, after: Policy, revoked: Iterable[Acl]) -> Iterator[str]:
    affected = Policy(one._replace(deny=False) for one in revoked)
    if not any(one.resource_type == "topic" and one.operation in ("read", "all") for one in affected.acls):
        return
    routes = _routes(catalogue)

    @cache  # thousands of queues may share one dead-letter exchange
    def readable(users: frozenset[str], first: _Route) -> dict[str, list[tuple[_Route, Need]]]:
        shared = not users <= catalogue.security.users.keys()  # such as `*`, which stands for others
        found: dict[str, list[tuple[_Route, Need]]] = {}
        for route, target in _reachable(routes, first):
            for user in sorted({*users, *after.readers(*target[1:])} if shared else users):
                if after.allows(user, *target):
                    found.setdefault(user, []).append((route, target))
        return found

    for source in sorted(routes):
        users = frozenset(user for user in affected.by_principal if affected.allows(user, *source))
        yield from dict.fromkeys(
            f"user {user!r} can still get {'earlier ' * route.refused}records of {source.name!r} as dead letters of "
            f"queue {route.queue or first.queue!r}, from {target.resource_type.replace('topic', 'queue')} "
            f"{target.name!r}: revoke read there too, or delete it"
            for first in (routes[source] if users else ())
            for user, ways in readable(users, first._replace(queue="")).items()
            if before.allows(user, *source) and not after.allows(user, *source)
            for route, target in ways
        )


def _reachable(routes: dict[Need, list[_Route]], first: _Route) -> Iterator[tuple[_Route, Need]]:
    """A dead letter can die again in its new queue."""
    pending, seen = [first], set[frozenset[Need]]()
    while pending:
        if (route := pending.pop()).targets not in seen:
            seen.add(route.targets)
            for target in sorted(route.targets):
                yield route, target
                pending += routes.get(target, ())


def _routes(catalogue: CatalogueState) -> dict[Need, list[_Route]]:
    """All dead-letter routes, by the permission to read their source."""

    @cache
    def targets(vhost: str, exchange: str, key: str | None) -> frozenset[Need]:
        return frozenset(_exchange_targets(catalogue, vhost, exchange, key))

    routes: dict[Need, list[_Route]] = {}
    for name, queue in sorted(catalogue.queues.items()):
        if (dead := catalogue.queues.get(queue.policy.dead_letters)) is not None:
            refused = dead_letter_refusal(catalogue, queue) is not None
            route = _Route(name, frozenset([topic_need(catalogue, "read", dead.topic)]), refused)
            routes.setdefault(topic_need(catalogue, "read", queue.topic), []).append(route)
    for declared in catalogue.amqp.queues.values():
        arguments = decode_table(declared.arguments)
        if isinstance(exchange := arguments.get("x-dead-letter-exchange"), str):
            key = fixed if isinstance(fixed := arguments.get("x-dead-letter-routing-key"), str) else None
            source = _read_queue(catalogue, declared)
            routes.setdefault(source, []).append(_Route(source.name, targets(declared.vhost, exchange, key)))
    return routes


def _read_queue(catalogue: CatalogueState, queue: pb.AmqpQueue) -> Need:
    if (stored := catalogue.queues.get(queue.stored_as)) is not None:
        return topic_need(catalogue, "read", stored.topic)
    return Need("read", "topic", amqp_resource(queue.vhost, queue.name), amqp=True)


def _exchange_targets(catalogue: CatalogueState, vhost: str, first: str, key: str | None) -> Iterator[Need]:
    """The queues behind a dead-letter exchange, and the exchanges on the way, to which a reader can bind its own."""
    pending, seen, names = [first], set[str](), list[str]()
    while pending:
        if (name := pending.pop()) in seen or (exchange := catalogue.amqp.exchanges.get((vhost, name))) is None:
            continue
        seen.add(name)
        if name not in ("", TOPICS_EXCHANGE):
            yield Need("read", "exchange", amqp_resource(vhost, name))
        elif key and name:
            yield topic_need(catalogue, "read", key)
        elif key:
            names.append(key)
        bindings = exchange.bindings
        by_key = bindings.kind in ("direct", "topic")
        for binding in bindings.match([to_bytes(key)], {}) if by_key and key is not None else bindings.all:
            (pending if binding.to_exchange else names).append(binding.destination)
        if exchange.definition.HasField("alternate"):
            pending.append(exchange.definition.alternate)
    for name in names:
        if (target := find_definition(catalogue, vhost, name)) is not None:
            yield _read_queue(catalogue, target)
