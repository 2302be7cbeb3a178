"""Finds the access that is left after a revocation, to warn the administrator who made it."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import chain, islice
from typing import Final, NamedTuple

from quorumlog.common.acls import MQTT_TOPIC, WILDCARD, Acl, acl_from_wire, amqp_resource, device_prefix
from quorumlog.node.amqp.routing import find_definition
from quorumlog.node.api.activity.queues import queue_names
from quorumlog.node.metadata.amqp_topology import TOPICS_EXCHANGE
from quorumlog.node.metadata.permissions import Need, dead_letter_refusal, topic_need
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.security.grants import Grants
from quorumlog.node.security.mqtt_rights import USER_VARIABLE, rights_of
from quorumlog.node.security.policy import Policy
from quorumlog.node.security.principals import DevicePrincipal
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table, to_bytes
from quorumlog.proto.internal_pb2 import ChangeSecurity
from quorumlog.proto.names import MQTT_MESSAGES

WARNINGS_MAX: Final = 100
_BY_NAME: Final = ("", TOPICS_EXCHANGE)
"""The exchanges in which a routing key names the destination."""
_ADVICE: Final = ": revoke read there too, or delete it"
_ADVICE_BY_KEY: Final = ", if their routing key names it: revoke read there too, or set a dead-letter-routing-key"


class _Route(NamedTuple):
    """Whoever has one of `targets` can read the dead letters of `queue`."""

    queue: str
    targets: frozenset[Need]
    refused: bool = False
    by_own_key: bool = False
    """A letter goes only to the targets that its own routing keys name."""


def revocation_warnings(catalogue: CatalogueState, before: Policy, change: ChangeSecurity) -> Iterator[str]:
    """`before` are the ACLs without the change. Removing an allow, adding a deny and changing a pattern all revoke."""
    removed = [one for one in map(acl_from_wire, change.remove_acls) if not one.deny]
    denied = [one for one in map(acl_from_wire, change.put.acls) if one.deny]
    revoked = [one for one in (*removed, *denied) if one.principal not in change.remove_users]
    patterns = list(_replaced_read_patterns(before, change))
    if not (revoked or patterns):
        return
    state = catalogue.security
    after = state.policy if state.version >= change.version else state.policy_after(change)
    yield from _dead_letters(catalogue, before, after, revoked, patterns)
    yield from _still_allowed(after, (one for one in revoked if one.resource_type != MQTT_TOPIC))
    yield from _still_allowed_in_mqtt(after, (one for one in revoked if one.resource_type == MQTT_TOPIC))


def first_warnings(*sources: Iterable[str]) -> list[str]:
    """The first warnings, as many as fit into a response."""
    warnings = chain(*sources)
    found = list(islice(warnings, WARNINGS_MAX))
    return [*found, f"only the first {WARNINGS_MAX} warnings are shown"] if next(warnings, None) else found


def _replaced_read_patterns(before: Policy, change: ChangeSecurity) -> Iterator[pb.VhostPermission]:
    reads = {(one.vhost, one.user): "" for one in change.remove_grants.permissions}
    reads |= {(one.vhost, one.user): one.read for one in change.put.grants.permissions}
    for (vhost, user), read in reads.items():
        old = before.rabbitmq.by_vhost.get(vhost, {}).get(user)
        if old is not None and old.read != read and user not in change.remove_users:
            yield old


def _still_allowed(after: Policy, revoked: Iterable[Acl]) -> Iterator[str]:
    for user, operation, kind, name, prefixed, _ in revoked:
        implied = operation.startswith("describe")
        if not implied and after.allows(user, operation, kind, shown := name + WILDCARD * prefixed):
            has_grants = not after.rabbitmq.principals.isdisjoint(after.names(user))
            cause = "a tag, a pattern or another ACL" if has_grants else "another ACL"
            commands = "quorumlog user permissions and quorumlog acl list" if has_grants else "quorumlog acl list"
            yield f"{cause} still gives user {user!r} {operation} on {kind} {shown!r}: see {commands}"


def _still_allowed_in_mqtt(after: Policy, revoked: Iterable[Acl]) -> Iterator[str]:
    for principal, named, _, name, _, _ in revoked:
        user = DevicePrincipal(principal) if device_prefix(principal) else principal
        bare_name = user.removeprefix(device_prefix(user))
        own = name if bare_name == WILDCARD else name.replace(USER_VARIABLE, bare_name)
        for operation in ("read", "write") if named == "all" else (named,):
            if after.allows(user, operation, "topic", MQTT_MESSAGES):
                yield (
                    f"user {user!r} still has {operation} on topic {MQTT_MESSAGES!r}, which covers {name!r} and is all "
                    "that other protocols need: see quorumlog acl list"
                )
            elif rights_of(after, user, operation, MQTT_MESSAGES).allows(own.encode()):
                yield f"another ACL still gives user {user!r} {operation} on {name!r}: see quorumlog acl list"


def _dead_letters(
    catalogue: CatalogueState,
    before: Policy,
    after: Policy,
    revoked: Iterable[Acl],
    patterns: Sequence[pb.VhostPermission] = (),
) -> Iterator[str]:
    affected = Policy(one._replace(deny=False) for one in revoked)
    matched = Grants(patterns)
    if not patterns and not any(
        one.resource_type == "topic" and one.operation in ("read", "all") for one in affected.acls
    ):
        return
    routes = _routes(catalogue)
    known = catalogue.security.users
    dead_ends = defaultdict[frozenset[str], set[frozenset[Need]]](set)  # they lead to nothing that those users can read

    def has_lost(user: str, source: Need) -> bool:
        return before.allows(user, *source) and not after.allows(user, *source)

    @cache  # thousands of queues may share one dead-letter exchange
    def readable(users: frozenset[str], first: _Route) -> dict[str, list[tuple[_Route, Need]]]:
        shared = not users <= known.keys()  # such as `*`, which stands for others
        found: dict[str, list[tuple[_Route, Need]]] = {}
        for route, target in (reached := list(_reachable(routes, first, dead_ends[users]))):
            for user in sorted({*users, *after.readers(*target[1:])} if shared else users):
                if after.allows(user, *target):
                    found.setdefault(user, []).append((route, target))
        if not found:
            dead_ends[users].update(route.targets for route, _ in reached)
        return found

    # A routing key can name any queue. Such routes come last, so that their many warnings displace no others.
    firsts = [(source, first) for source in sorted(routes) for first in routes[source]]
    for source, first in sorted(firsts, key=lambda one: one[1].by_own_key):
        named = [user for user in affected.by_principal if affected.allows(user, *source)]
        named += matched.readers(source.name) if source.amqp else ()
        if not (users := frozenset(user for user in named if user not in known or has_lost(user, source))):
            continue
        yield from dict.fromkeys(
            f"user {user!r} can still get {'earlier ' * route.refused}records of {source.name!r} as dead letters of "
            f"queue {route.queue or first.queue!r}, from {target.resource_type.replace('topic', 'queue')} "
            f"{target.name!r}{_ADVICE_BY_KEY if route.by_own_key else _ADVICE}"
            for user, ways in readable(users, first._replace(queue="")).items()
            if has_lost(user, source)
            for route, target in ways
        )


def _reachable(
    routes: dict[Need, list[_Route]], first: _Route, skipped: set[frozenset[Need]]
) -> Iterator[tuple[_Route, Need]]:
    """A dead letter can die again in its new queue."""
    pending = [first]
    seen = set[frozenset[Need]]()
    while pending:
        if (route := pending.pop()).targets not in seen and route.targets not in skipped:
            seen.add(route.targets)
            for target in sorted(route.targets):
                yield route, target
                pending += routes.get(target, ())


def _routes(catalogue: CatalogueState) -> dict[Need, list[_Route]]:
    """All dead-letter routes, by the permission to read their source."""

    @cache
    def targets(vhost: str, exchange: str, key: str | None) -> frozenset[Need]:
        return frozenset(_exchange_targets(catalogue, vhost, exchange, key))

    @cache
    def named_by_key(vhost: str, exchange: str) -> frozenset[Need]:
        return frozenset(_named_by_any_key(catalogue, vhost, exchange))

    @cache
    def routing_by_name(vhost: str, exchange: str) -> list[str]:
        return [name for name, _ in _exchanges_behind(catalogue, vhost, exchange, None) if name in _BY_NAME]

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
            for name in routing_by_name(declared.vhost, exchange) if key is None else ():
                routes[source].append(_Route(source.name, named_by_key(declared.vhost, name), by_own_key=True))
    return routes


def _read_queue(catalogue: CatalogueState, queue: pb.AmqpQueue) -> Need:
    if (stored := catalogue.queues.get(queue.stored_as)) is not None:
        return topic_need(catalogue, "read", stored.topic)
    return Need("read", "topic", amqp_resource(queue.vhost, queue.name), amqp=True)


def _exchange_targets(catalogue: CatalogueState, vhost: str, first: str, key: str | None) -> Iterator[Need]:
    """The queues behind a dead-letter exchange, and the exchanges on the way, to which a reader can bind its own."""
    for name, queues in _exchanges_behind(catalogue, vhost, first, key):
        if name not in _BY_NAME:
            yield Need("read", "exchange", amqp_resource(vhost, name))
        elif key and name:
            yield topic_need(catalogue, "read", key)
        elif key:
            queues.append(key)
        yield from _read_queues(catalogue, vhost, queues)


def _named_by_any_key(catalogue: CatalogueState, vhost: str, exchange: str) -> Iterator[Need]:
    if exchange == TOPICS_EXCHANGE:
        return (topic_need(catalogue, "read", name) for name, topic in catalogue.topics.items() if not topic.internal)
    return _read_queues(catalogue, vhost, (name for home, name in queue_names(catalogue) if home == vhost))


def _read_queues(catalogue: CatalogueState, vhost: str, names: Iterable[str]) -> Iterator[Need]:
    for name in names:
        if (queue := find_definition(catalogue, vhost, name)) is not None:
            yield _read_queue(catalogue, queue)


def _exchanges_behind(
    catalogue: CatalogueState, vhost: str, first: str, key: str | None
) -> Iterator[tuple[str, list[str]]]:
    """Yield each exchange that a letter can pass, with the bound queues that it can reach. None stands for any key."""
    pending = [first]
    seen = set[str]()
    while pending:
        if (name := pending.pop()) in seen or (exchange := catalogue.amqp.exchanges.get((vhost, name))) is None:
            continue
        seen.add(name)
        bindings = exchange.bindings
        queues = list[str]()
        by_key = bindings.kind in ("direct", "topic")
        for binding in bindings.match([to_bytes(key)], {}) if by_key and key is not None else bindings.all:
            (pending if binding.to_exchange else queues).append(binding.destination)
        if exchange.definition.HasField("alternate"):
            pending.append(exchange.definition.alternate)
        yield name, queues
