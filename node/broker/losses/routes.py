"""Compares the AMQP topology before and after a change, and finds the routes that break. Reads only cluster metadata.

A row names a queue or an exchange of AMQP as an ACL does, with its virtual host.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Any

from quorumlog.common.acls import amqp_resource
from quorumlog.common.amqp.arguments import DELAYED_PREFIX, HASH, STRATEGY
from quorumlog.common.amqp.bindings import Binding
from quorumlog.node.amqp.routing import find_definition
from quorumlog.node.broker.losses.rows import Loss
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST, TOPICS_EXCHANGE
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.queues.dead_letters import names_dead_letters
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import decode_table, to_bytes, to_text


def of_amqp_queue(queue: pb.AmqpQueue, kind: Loss.Kind.ValueType, count: int = 1) -> Loss:
    """What a queue that AMQP has declared would lose."""
    name = queue.stored_as or amqp_resource(queue.vhost, queue.name)
    return Loss(kind=kind, owner=Loss.QUEUE, name=name, count=count, is_transient=not queue.stored_as)


def of_exchange(vhost: str, name: str, kind: Loss.Kind.ValueType, count: int = 1) -> Loss:
    """What an exchange would lose."""
    return Loss(kind=kind, owner=Loss.EXCHANGE, name=amqp_resource(vhost, name), count=count)


@dataclass(frozen=True, slots=True, kw_only=True)
class Edit:
    """What a call itself does to the topology of one virtual host."""

    vhost: str
    put: pb.AmqpTopology = field(default_factory=pb.AmqpTopology)
    """The queues and exchanges that get other settings."""
    removed_queues: Collection[str] = ()
    removed_exchanges: Collection[str] = ()
    removed_bindings: Collection[Binding] = ()
    removed_topics: Collection[str] = ()


def deletion_of(catalogue: CatalogueState, stored_names: Collection[str], topics: Collection[str] = ()) -> list[Edit]:
    """The edits for deleting the work queues or streams of these names, and topics. One for each virtual host."""
    topology = catalogue.amqp
    names: dict[str, list[str]] = {DEFAULT_VHOST: []} if topics else {}
    for stored_as in stored_names:
        if (declared := topology.replicated.get(stored_as)) is not None:
            names.setdefault(declared.vhost, []).append(declared.name)
        elif (DEFAULT_VHOST, stored_as) not in topology.queues:
            names.setdefault(DEFAULT_VHOST, []).append(stored_as)
    return [Edit(vhost=vhost, removed_queues=queues, removed_topics=topics) for vhost, queues in names.items()]


class EditedVhost:
    """A virtual host as it would be after an edit. It copies nothing that stays the same."""

    def __init__(self, catalogue: CatalogueState, edit: Edit) -> None:
        self._catalogue = catalogue
        topology = catalogue.amqp
        vhost = edit.vhost
        self._topology = topology
        self._edit = edit
        self.vhost = vhost
        self._put_queues = {one.name: one for one in edit.put.queues}
        self._put_exchanges = {one.name: one for one in edit.put.exchanges}
        self._removed_queues = set(edit.removed_queues)
        delayed = {name.removeprefix(DELAYED_PREFIX) for name in edit.removed_queues if name.startswith(DELAYED_PREFIX)}
        exchanges = {name for name in (*edit.removed_exchanges, *delayed) if (vhost, name) in topology.exchanges}
        self._own_bindings = set(edit.removed_bindings)
        """Those that the call names: the given ones, those to its queues, and those from its exchanges."""
        for name in edit.removed_queues:
            self._own_bindings.update(topology.bindings_to(vhost, name, is_exchange=False))
        attached = [binding for name in exchanges for binding in topology.bindings_of_exchange(vhost, name)]
        self._own_bindings.update(binding for binding in attached if binding.source in exchanges)
        removal = topology.removal_of([*self._own_bindings, *attached])
        self._removed_bindings = removal.bindings
        self._auto_deleted = {name for _, name in removal.exchanges} - exchanges
        self.removed_exchanges = exchanges | self._auto_deleted
        """Those of the edit, and those that go with it."""
        self._reaching: dict[tuple[str, bytes | None], bool] = {}
        """Remembers the answers of `_reaches_queue`, since many queues share a dead-letter exchange."""

    def losses(self) -> Iterator[Loss]:
        """The bindings, exchanges and routes that go. The call's own bindings are marked as named."""
        counts = Counter((one.source, one in self._own_bindings) for one in self._removed_bindings)
        for (source, is_own), count in counts.items():
            row = of_exchange(self.vhost, source, Loss.BINDINGS, count)
            row.is_named = is_own
            yield row
        for name in self.removed_exchanges.difference(self._edit.removed_exchanges):
            row = of_exchange(self.vhost, name, Loss.DEFINITION)
            if name in self._auto_deleted:
                row.reason = ", which is auto-delete and loses its last binding"
            yield row
        before = EditedVhost(self._catalogue, Edit(vhost=self.vhost))
        yield from self._alternate_routes_lost(before)
        yield from self._dead_letter_routes_lost(before)

    def routes_dead_letters(self, queue: pb.AmqpQueue) -> bool:
        """Whether some of a queue's dead letters would reach a queue through its dead-letter exchange."""
        return None in self._routed_keys(self._arguments(queue), [None])

    def _alternate_routes_lost(self, before: EditedVhost) -> Iterator[Loss]:
        for (vhost, name), (exchange, _) in self._topology.exchanges.items():
            if vhost != self.vhost or not exchange.HasField("alternate") or name in self.removed_exchanges:
                continue
            old = exchange.alternate
            changed = self._put_exchanges.get(name, exchange)
            new = changed.alternate if changed.HasField("alternate") else None
            loses_exchange = before._has_exchange(old) and not self._has_exchange(new)
            if loses_exchange or (before._reaches_queue(old, None) and not self._reaches_queue(new, None)):
                row = of_exchange(vhost, name, Loss.ALTERNATE_ROUTE)
                row.reason = f" {old!r}, so that messages which match no binding are dropped or returned"
                yield row

    def _dead_letter_routes_lost(self, before: EditedVhost) -> Iterator[Loss]:
        for queue in self._topology.queues.values():
            has_route = queue.vhost == self.vhost and b"x-dead-letter-exchange" in queue.arguments
            if not has_route or queue.name in self._removed_queues:
                continue
            if (stored := self._catalogue.queues.get(queue.stored_as)) is not None and names_dead_letters(stored):
                continue  # its dead-letter queue takes precedence
            old = before._arguments(queue)
            new = self._arguments(queue)
            exchange = old.get("x-dead-letter-exchange")
            new_exchange = new.get("x-dead-letter-exchange")
            # A dead letter keeps the key with which it came: the queue's name, or that of one of its bindings.
            bindings = self._topology.bindings_to(self.vhost, queue.name, is_exchange=False)
            keys = {None, queue.name.encode(), *(binding.routing_key for binding in bindings)}
            loses_exchange = before._has_exchange(exchange) and not self._has_exchange(new_exchange)
            if loses_exchange or before._routed_keys(old, keys) - self._routed_keys(new, keys):
                row = of_amqp_queue(queue, Loss.DEAD_LETTER_ROUTE)
                waits = new_exchange is not None and new.get(STRATEGY) == "at-least-once"
                fate = "stay in it" if waits else "are dropped"
                row.reason = f" through exchange {exchange!r}, so that its rejected and expired messages {fate}"
                yield row

    def _arguments(self, queue: pb.AmqpQueue) -> dict[str, Any]:
        return decode_table(self._put_queues.get(queue.name, queue).arguments)

    def _routed_keys(self, arguments: dict[str, Any], keys: Collection[bytes | None]) -> set[bytes | None]:
        """Those of these keys with which a message that dies in a queue with these arguments reaches another."""
        exchange = arguments.get("x-dead-letter-exchange")
        fixed = arguments.get("x-dead-letter-routing-key")
        return {key for key in keys if self._reaches_queue(exchange, key if fixed is None else to_bytes(fixed))}

    def _has_exchange(self, name: str | None) -> bool:
        return (self.vhost, name) in self._topology.exchanges and name not in self.removed_exchanges

    def _reaches_queue(self, exchange: str | None, key: bytes | None) -> bool:
        """Whether a message with this routing key can get from an exchange to a queue. None stands for some key."""
        if exchange is None:
            return False
        if (exchange, key) not in self._reaching:
            self._reaching[exchange, key] = self._search(exchange, key)
        return self._reaching[exchange, key]

    def _search(self, first: str, key: bytes | None) -> bool:
        pending = [first]
        seen = set()
        while pending:
            name = pending.pop()
            if name in seen or not self._has_exchange(name):
                continue
            seen.add(name)
            if name in ("", TOPICS_EXCHANGE):
                if key is None or self._has_target(name, to_text(key)):
                    return True
                continue
            exchange, index = self._topology.exchanges[self.vhost, name]
            exchange = self._put_exchanges.get(name, exchange)
            matching = index.all if key is None or index.kind in ("headers", HASH) else index.match([key], {})
            is_matched = False
            for binding in matching:
                if binding in self._removed_bindings:
                    continue
                if not binding.to_exchange:
                    return True
                is_matched = True
                pending.append(binding.destination)
            if exchange.HasField("alternate") and (key is None or not is_matched):
                pending.append(exchange.alternate)
        return False

    def _has_target(self, exchange: str, name: str) -> bool:
        """For the two exchanges whose routing key names a queue or a topic."""
        if exchange == TOPICS_EXCHANGE:
            return name in self._catalogue.topics and name not in self._edit.removed_topics
        return name not in self._removed_queues and find_definition(self._catalogue, self.vhost, name) is not None
