"""Finds the routes through which a user can reach a queue that the user may not write to."""

from collections.abc import Iterator
from typing import NamedTuple

from quorumlog.common.acls import amqp_resource
from quorumlog.common.amqp.arguments import DELAYED_PREFIX
from quorumlog.common.findings import finding
from quorumlog.node.amqp.route_permissions import RoutePermissions, Source, is_permanent, is_private, routes_by_name
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST
from quorumlog.node.metadata.permissions import Need, dead_letter_refusal, queue_names, topic_need
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table, to_bytes
from quorumlog.proto.names import DEAD_SUFFIX


class _End(NamedTuple):
    write: Need
    by_key: bool = False
    """The sender chooses it, with a routing key."""


_Ends = Iterator[_End | None]


class RouteReach:
    """Its generators yield None after a small step of work. The metadata may change between steps."""

    def __init__(self, catalogue: CatalogueState) -> None:
        self._catalogue = catalogue
        self._permissions = RoutePermissions(catalogue)

    def findings(self) -> Iterator[pb.Finding | None]:
        """At most one for each queue or exchange where a route begins."""
        policy = self._catalogue.security.policy
        for start, ends in self._routes():
            yield None
            writers = []
            for user in policy.candidates(*start):
                yield None
                if policy.allows(user, *start) and not policy.is_administrator(user):
                    writers.append(user)
            if writers:
                yield from self._worst(start, ends, writers)

    def _worst(self, start: Need, ends: _Ends, writers: list[str]) -> Iterator[pb.Finding | None]:
        policy = self._catalogue.security.policy
        mild = None
        for end in ends:
            for user in writers:
                yield None
                if end is None or policy.allows(user, *end.write):
                    continue
                if end.by_key or policy.denies(user, *end.write):
                    yield _finding(pb.WARNING, user, start, end)
                    return
                mild = mild or _finding(pb.INFO, user, start, end)  # usually what the route is for
        yield mild

    def _routes(self) -> Iterator[tuple[Need, _Ends]]:
        catalogue = self._catalogue
        for key in [key for key, one in catalogue.amqp.queues.items() if b"x-dead-letter-exchange" in one.arguments]:
            yield Need("write", "topic", amqp_resource(*key), amqp=True), self._dead_letters(key)
        for key, exchange in list(catalogue.amqp.exchanges.items()):
            if not (routes_by_name(*key) or exchange.definition.internal):
                yield Need("write", "exchange", amqp_resource(*key)), self._behind(*key, None, ())
        for queue in list(catalogue.queues.values()):
            dead = queue.policy.dead_letters
            if dead not in ("", queue.name + DEAD_SUFFIX) and dead_letter_refusal(catalogue, queue) is None:
                yield topic_need(catalogue, "write", queue.topic), iter([self._queue(DEFAULT_VHOST, dead)])

    def _dead_letters(self, key: tuple[str, str]) -> _Ends:
        if (queue := self._catalogue.amqp.queues.get(key)) is None:
            return
        arguments = decode_table(queue.arguments)
        sources = self._permissions.dead_letter_sources(queue)
        name = arguments.get("x-dead-letter-exchange")
        fixed = arguments.get("x-dead-letter-routing-key")
        if isinstance(name, str) and all(self._permissions.may_use_exchange(one, name) for one in sources):
            yield from self._behind(queue.vhost, name, fixed if isinstance(fixed, str) else None, sources)

    def _behind(self, vhost: str, first: str, key: str | None, origin: tuple[Source, ...]) -> _Ends:
        """Follows `Routes._route`. A key of None stands for any."""
        permissions = self._permissions
        pending = [(first, origin)]
        seen = set[str]()
        while pending:
            name, sources = pending.pop()
            if routes_by_name(vhost, name):
                if origin or not name:  # a publisher needs its own permission for the topics behind ql.topics
                    yield from self._named(vhost, key, sources, is_queue=not name)
            elif name not in seen and (exchange := self._catalogue.amqp.exchanges.get((vhost, name))) is not None:
                seen.add(name)
                if (definition := exchange.definition).HasField("alternate"):
                    source = permissions.alternate_source(definition)
                    if permissions.may_use_exchange(source, definition.alternate):
                        pending.append((definition.alternate, (*origin, source)))
                bindings = exchange.bindings
                keyed = bindings.kind in ("direct", "topic")
                for one in list(bindings.match([to_bytes(key)], {}) if keyed and key is not None else bindings.all):
                    active = self._catalogue.amqp.has(one) and permissions.binding_is_active(one)
                    if active and one.to_exchange:
                        pending.append((one.destination, origin))
                    yield self._queue(vhost, one.destination) if active and not one.to_exchange else None

    def _named(self, vhost: str, key: str | None, sources: tuple[Source, ...], *, is_queue: bool) -> _Ends:
        catalogue = self._catalogue
        if key is not None:
            names = [key]
            sources = () if all(map(is_permanent, sources)) else sources
        elif is_queue:
            names = [name for home, name in catalogue.amqp.queues if home == vhost]
            names += [name for name in catalogue.queues if name not in catalogue.amqp.replicated]
        else:
            names = list(catalogue.topics)
        for name in names:
            end = self._queue(vhost, name) if is_queue else self._topic(name)
            reached = end and all(self._permissions.may_reach(one, name, is_queue=is_queue) for one in sources)
            yield end._replace(by_key=key is None) if end and reached else None

    def _queue(self, vhost: str, name: str) -> _End | None:
        catalogue = self._catalogue
        if (queue := catalogue.amqp.queues.get((vhost, name))) is not None:
            hidden = is_private(queue) or name.startswith(DELAYED_PREFIX)
            return None if hidden else _End(Need("write", "topic", amqp_resource(vhost, name), amqp=True))
        exists = vhost == DEFAULT_VHOST and name in catalogue.queues
        return self._topic(queue_names(catalogue, name)[-1]) if exists else None

    def _topic(self, name: str) -> _End | None:
        topic = self._catalogue.topics.get(name)
        return None if topic is None or topic.internal else _End(topic_need(self._catalogue, "write", name))


def _finding(severity: pb.Severity.ValueType, user: str, start: Need, end: _End) -> pb.Finding:
    kind, way = ("queue", "its dead letters") if start.resource_type == "topic" else ("exchange", "its routes")
    message = f"user {user!r} may not write to {end.write.name!r}, but can reach it through {way}"
    fix = f"unless that is intended, remove the route, or the user's write permission on this {kind}"
    if end.by_key:
        message += ", which go wherever their routing key says"
        fix = "give the route a fixed destination, or declare it again as a user of that team"
    return finding(severity, "ROUTE_WIDENS_ACCESS", f"{kind} {start.name!r}", message, fix)
