"""Keeps bindings, alternate exchanges and dead-letter routes within the permissions of their makers (the users who
declared them).
"""

from collections.abc import Callable, Container, Iterator
from copy import copy
from functools import partial
from typing import Final, NamedTuple, override

from quorumlog.common.acls import amqp_resource
from quorumlog.common.amqp.bindings import Binding
from quorumlog.common.amqp.declared import queue_arguments
from quorumlog.common.findings import finding
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST, SERVER_NAMED, TOPICS_EXCHANGE
from quorumlog.node.metadata.permissions import (
    Need,
    dead_letter_refusal,
    is_gone,
    permits,
    queue_names,
    redriven_to,
    refusal,
    route_is_permitted,
    topic_need,
)
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.security.grants import BIND
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table

Source = pb.AmqpQueue | pb.AmqpExchange
"""A queue with a dead-letter exchange, or an exchange that has an alternate one or delays messages."""
ROUTE_KINDS: Final = ("binding", "alternate", "dead_letter_exchange", "dead_letter_queue")


class StoredRoute(NamedTuple):
    """A route, by the names that users know."""

    kind: str
    source: str
    destination: str
    maker: str
    refusal_as: Callable[[str], pb.Error | None]
    """Why it would carry nothing with that maker; None if it would work."""

    @property
    def name(self) -> str:
        return f"the route from {self.source} to {self.destination!r} ({self.kind.replace('_', ' ')})"


class SuspendedRoute(NamedTuple):
    """A route that carries nothing, because its maker lacks a permission or was deleted."""

    route: StoredRoute
    why: pb.Error


def is_private(queue: pb.AmqpQueue) -> bool:
    """Such a queue needs no ACL: only its connection can read it, and only those who were told know its name."""
    return bool(queue.connection_id) and queue.name.startswith(SERVER_NAMED)


def is_permanent(source: Source) -> bool:
    """Whether the declared destination is authorized only at declaration. Destinations that messages name are always
    checked.
    """
    return not source.maker or source.by_administrator


def routes_by_name(vhost: str, exchange: str) -> bool:
    """Whether the routing key names the destination, which is then checked in place of the exchange."""
    return not exchange or (exchange == TOPICS_EXCHANGE and vhost == DEFAULT_VHOST)


def hide_maker(source: Source | pb.AmqpPolicy) -> None:
    """Clear what a client must not see."""
    source.maker = ""
    source.by_administrator = False
    source.by_patterns = False


def _made_by(policy: pb.AmqpPolicy, source: Source) -> Source:
    source.maker = policy.maker
    source.by_administrator = policy.by_administrator
    source.by_patterns = policy.by_patterns
    return source


def _with_maker[T: (pb.Queue, Source)](definition: T, maker: str) -> T:
    changed = copy(definition)
    changed.maker = maker
    return changed


def _read_need(source: Source) -> Need:
    is_queue = isinstance(source, pb.AmqpQueue)
    return Need("read", "topic" if is_queue else "exchange", amqp_resource(source.vhost, source.name), amqp=is_queue)


class RoutePermissions:
    """Decides by this node's catalogue, while permissions are on."""

    def __init__(self, catalogue: CatalogueState) -> None:
        self._catalogue = catalogue
        self._bindings: dict[Binding, bool] = {}
        self._suspended: list[SuspendedRoute] | None = None
        self._versions = 0, 0, 0

    def _drop_stale(self) -> None:
        catalogue = self._catalogue
        versions = catalogue.security.version, catalogue.catalogue_version, catalogue.amqp.version
        if versions != self._versions:
            self._versions = versions
            self._bindings = {}
            self._suspended = None

    def binding_is_active(self, binding: Binding) -> bool:
        """False while its maker could not make it again."""
        self._drop_stale()
        if (active := self._bindings.get(binding)) is None:
            active = self._binding_works(binding, self._catalogue.amqp.maker_of(binding))
            self._bindings[binding] = active
        return active

    def _binding_works(self, binding: Binding, maker: str) -> bool:
        needs = self._binding_needs(binding)
        queues = self._catalogue.amqp.queues
        queue = None if binding.to_exchange else queues.get((binding.vhost, binding.destination))
        if queue is not None and queue.connection_id:  # nobody else can take it over
            return not maker or permits(self._catalogue, maker, *needs)
        return not maker or self._carries(maker, needs, needs)

    def _carries(self, maker: str, needs: list[Need], ends: list[Need]) -> bool:
        return route_is_permitted(self._catalogue, maker, needs, ends)

    def inherited_bindings(self, makers: Container[str]) -> Iterator[Binding]:
        """The bindings of these users that are active only through the permissions of a queue's or exchange's owner."""
        catalogue = self._catalogue
        for exchange in catalogue.amqp.exchanges.values():
            for binding in exchange.bindings.all:
                maker = catalogue.amqp.maker_of(binding)
                revoked = maker in makers and not permits(catalogue, maker, *self._binding_needs(binding))
                if revoked and self.binding_is_active(binding):
                    yield binding

    def _binding_needs(self, binding: Binding) -> list[Need]:
        source = Need("read", "exchange", amqp_resource(binding.vhost, binding.source))
        if binding.to_exchange:
            return [source, *self._write_exchange(binding.vhost, binding.destination)]
        return [source, *self._write_queue(binding.vhost, binding.destination, BIND)]

    def _write_exchange(self, vhost: str, name: str) -> list[Need]:
        return [] if routes_by_name(vhost, name) else [Need("write", "exchange", amqp_resource(vhost, name))]

    def _write_queue(self, vhost: str, name: str, operation: str = "write") -> list[Need]:
        catalogue = self._catalogue
        if (queue := catalogue.amqp.queues.get((vhost, name))) is not None:
            return [] if is_private(queue) else [Need(operation, "topic", amqp_resource(vhost, name), amqp=True)]
        return [topic_need(catalogue, operation, one) for one in queue_names(catalogue, name)]

    def dead_letter_sources(self, queue: pb.AmqpQueue) -> tuple[Source, ...]:
        """The queue, once for each user who set a part of its dead-letter route: its own maker, or its policy's."""
        current = self._catalogue.amqp.queues.get((queue.vhost, queue.name))
        if current is not None and current.queue_id == queue.queue_id:
            queue = current  # a dispatcher keeps its definition when the maker is deleted
        if (policy := self._catalogue.amqp.policies_of(queue.vhost).get(queue.policy)) is None:
            return (queue,)
        by_policy = _made_by(policy, pb.AmqpQueue(vhost=queue.vhost, name=queue.name))
        declared = queue_arguments(queue)
        key = "dead-letter-routing-key"
        if "x-dead-letter-exchange" not in declared:
            return (by_policy,)
        return (queue, by_policy) if f"x-{key}" not in declared and key in decode_table(policy.definition) else (queue,)

    def alternate_source(self, exchange: pb.AmqpExchange) -> Source:
        """The exchange, with the user who set its alternate exchange as the maker."""
        if not exchange.alternate_from_policy:
            return exchange
        policy = self._catalogue.amqp.policies_of(exchange.vhost)[exchange.policy]
        return _made_by(policy, pb.AmqpExchange(vhost=exchange.vhost, name=exchange.name))

    def may_use_exchange(self, source: Source, name: str) -> bool:
        """Whether the source may still pass messages to the exchange that it was declared with."""
        return is_permanent(source) or self._permitted(source, self._write_exchange(source.vhost, name))

    def may_reach(self, source: Source, name: str, *, is_queue: bool) -> bool:
        """Whether the source may pass a message to the queue or topic that a routing key names."""
        needs = self._write_queue(source.vhost, name) if is_queue else [topic_need(self._catalogue, "write", name)]
        beyond_patterns = (need for need in needs if not need.amqp)
        if source.by_patterns and not permits(self._catalogue, source.maker, *beyond_patterns):
            return False  # losing its maker must not widen the route
        return self._permitted(source, needs)

    def lends_acls(self, queue: pb.AmqpQueue) -> bool:
        """Whether the keys of its dead letters can name any work queue or topic that the route's maker may write."""
        if queue.vhost != DEFAULT_VHOST or b"x-dead-letter-exchange" not in queue.arguments:
            return False
        arguments = decode_table(queue.arguments)
        by_name = arguments.get("x-dead-letter-exchange") in ("", TOPICS_EXCHANGE)
        if not by_name or "x-dead-letter-routing-key" in arguments:
            return False
        return not any(one.by_patterns for one in self.dead_letter_sources(queue))

    def remove_false_origins(self, source: Source, letter: pb.Record, topic_ids: set[bytes]) -> None:
        """Remove the headers with which a redrive from those topics would take the letter beyond the source's reach."""
        sources = self.dead_letter_sources(source) if isinstance(source, pb.AmqpQueue) else (source,)
        for at in reversed(range(len(letter.headers))):
            name = redriven_to(self._catalogue, letter.headers[at], topic_ids)
            if name and not all(self.may_reach(one, name, is_queue=False) for one in sources):
                del letter.headers[at]

    def _permitted(self, source: Source, needs: list[Need]) -> bool:
        read = _read_need(source)
        if isinstance(source, pb.AmqpQueue) and is_private(source):
            return permits(self._catalogue, source.maker, *needs) or (
                not source.maker and source.vhost != DEFAULT_VHOST
            )
        return self._carries(source.maker, [read, *needs], [read])

    def suspended(self) -> list[SuspendedRoute]:
        """The suspended routes. One without a fixed destination counts only if it can reach none."""
        self._drop_stale()
        if self._suspended is None:
            routes = self.stored() if self._catalogue.security.enabled else ()
            refusals = ((route, route.refusal_as(route.maker)) for route in routes)
            self._suspended = [SuspendedRoute(route, why) for route, why in refusals if why is not None]
        return self._suspended

    def stored(self) -> Iterator[StoredRoute]:
        """All routes, except the bindings that have no maker."""
        yield from self._of_exchanges()
        yield from self._of_queues()

    def _of_exchanges(self) -> Iterator[StoredRoute]:
        topology = self._catalogue.amqp
        for key, exchange in topology.exchanges.items():
            for binding in exchange.bindings.all:
                if maker := topology.maker_of(binding):
                    source = f"exchange {amqp_resource(*key)!r}"
                    refusal_as = partial(self._binding_refusal, binding)
                    yield StoredRoute("binding", source, binding.destination, maker, refusal_as)
            if (definition := exchange.definition).HasField("alternate"):
                yield self._to_exchange("alternate", self.alternate_source(definition), definition.alternate)

    def _of_queues(self) -> Iterator[StoredRoute]:
        catalogue = self._catalogue
        for declared in catalogue.amqp.queues.values():
            arguments = decode_table(declared.arguments) if b"x-dead-letter-exchange" in declared.arguments else {}
            if isinstance(exchange := arguments.get("x-dead-letter-exchange"), str):
                key = arguments.get("x-dead-letter-routing-key")
                for source in self.dead_letter_sources(declared):
                    yield self._to_exchange("dead_letter_exchange", source, exchange, key)
        for name, queue in catalogue.queues.items():
            if dead := queue.policy.dead_letters:
                refusal_as = partial(self._letter_refusal, queue)
                yield StoredRoute("dead_letter_queue", f"queue {name!r}", dead, queue.maker, refusal_as)

    def _to_exchange(self, kind: str, source: Source, exchange: str, key: object = None) -> StoredRoute:
        read = _read_need(source)
        destination = exchange
        needs = self._write_exchange(source.vhost, exchange)
        is_fixed = not routes_by_name(source.vhost, exchange)
        if isinstance(key, str) and not is_fixed:
            is_fixed = True
            destination = key
            needs = [topic_need(self._catalogue, "write", key)] if exchange else self._write_queue(source.vhost, key)

        def refusal_as(maker: str) -> pb.Error | None:
            made = _with_maker(source, maker)
            if not maker or (is_fixed and is_permanent(made)) or self._permitted(made, needs):
                return None
            return refusal(self._catalogue, maker, [read, *needs])

        named = f"{'queue' if read.amqp else 'exchange'} {read.name!r}"
        return StoredRoute(kind, named, destination, source.maker, refusal_as)

    def _binding_refusal(self, binding: Binding, maker: str) -> pb.Error | None:
        is_own = maker == self._catalogue.amqp.maker_of(binding)
        works = self.binding_is_active(binding) if is_own else self._binding_works(binding, maker)
        return None if works else refusal(self._catalogue, maker, self._binding_needs(binding))

    def _letter_refusal(self, queue: pb.Queue, maker: str) -> pb.Error | None:
        return dead_letter_refusal(self._catalogue, _with_maker(queue, maker))

    def findings(self) -> Iterator[pb.Finding]:
        """Findings about suspended routes."""
        for (kind, source, destination, maker, _), why in self.suspended():
            if kind == "binding":
                code = "BINDING_SUSPENDED"
                what = kind
                fix = "unbind it, or bind it again as another user"
            else:
                code = "ROUTE_SUSPENDED"
                fix = "remove the route, or set it up again as another user"
                what = "alternate route" if kind == "alternate" else "dead-letter route"
            reason = self._catalogue.security.with_display_name(why.message, maker)
            message = f"its {what} to {destination!r} is suspended: {reason}"
            yield finding(pb.WARNING, code, source, message, f"{fix}; or {why.hint}")


class WithoutDeletions(RoutePermissions):
    """Lets the routes of deleted users work, to tell what only a deletion keeps from its destination."""

    @override
    def _carries(self, maker: str, needs: list[Need], ends: list[Need]) -> bool:
        return is_gone(self._catalogue, maker) or super()._carries(maker, needs, ends)
