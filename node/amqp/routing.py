"""Finds queues by name, and routes a message through exchanges to its targets."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import cached_property
from hashlib import sha256
from typing import Any, Final

from quorumlog.common.amqp.arguments import DELAYED, DELAYED_PREFIX, HASH
from quorumlog.common.amqp.bindings import Binding, choose_by_hash
from quorumlog.node.amqp.message import AmqpMessage
from quorumlog.node.amqp.route_permissions import RoutePermissions, Source, WithoutDeletions, is_permanent
from quorumlog.node.metadata.amqp_topology import DEFAULT_VHOST, TOPICS_EXCHANGE, Exchange
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import Table, decode_table, to_bytes, to_text

REPLY_TO: Final = "amq.rabbitmq.reply-to"
"""The pseudo-queue of direct reply-to. An address appends `.NODE.TOKEN.VHOST_TAG`."""


def vhost_tag(vhost: str) -> str:
    """Ties a direct reply-to address to its virtual host."""
    return sha256(to_bytes(vhost)).hexdigest()[:16]


@dataclass(slots=True, eq=False)
class RouteTarget:
    """Where a message can go: a topic, or else a direct reply-to address on a node."""

    name: str
    topic_id: bytes = b""
    partitions: int = 1
    node_id: int = 0


@dataclass(slots=True, eq=False)
class Queue(RouteTarget):
    """A replicated queue with its topic, or a transient one with its node."""

    definition: pb.AmqpQueue = field(default_factory=pb.AmqpQueue)
    arguments: dict[str, Any] = field(default_factory=dict)

    def source(self, partition: int = 0) -> pb.QueuePartition:
        """How a request names it."""
        return pb.QueuePartition(
            queue=self.definition.stored_as, queue_id=self.definition.queue_id, partition=partition
        )


@dataclass(slots=True, eq=False)
class Delay(RouteTarget):
    """The topic on whose timers a delayed exchange keeps a message."""

    delay_ms: int = 0
    onward: list[RouteTarget] = field(default_factory=list)
    """While permissions are on: where the message would go if it were due now."""


def find_definition(catalogue: CatalogueState, vhost: str, name: str) -> pb.AmqpQueue | None:
    """A queue that was created through gRPC appears as a durable queue of the default virtual host.

    An implicit dead-letter queue does not, because RabbitMQ has none.
    """
    if (declared := catalogue.amqp.queues.get((vhost, name))) is not None:
        return None if name.startswith(DELAYED_PREFIX) else declared
    if vhost != DEFAULT_VHOST or name not in catalogue.queues or name in catalogue.amqp.replicated:
        return None
    return None if name in catalogue.letter_sources else native_definition(catalogue.queues[name])


def native_definition(queue: pb.Queue) -> pb.AmqpQueue:
    """Describe a queue that was not declared over AMQP."""
    name = queue.name
    return pb.AmqpQueue(vhost=DEFAULT_VHOST, name=name, durable=True, queue_id=queue.queue_id, stored_as=name)


class Routes:
    """Reads this node's catalogue."""

    def __init__(self, catalogue: CatalogueState, permissions: RoutePermissions | None = None) -> None:
        self._catalogue = catalogue
        self.permissions = permissions or RoutePermissions(catalogue)
        self._queues: dict[tuple[str, str], Queue] = {}
        self._versions = 0, 0

    @cached_property
    def without_deletions(self) -> Routes:
        """Where messages would go if no user had been deleted. An accepted message waits if only that stops it."""
        return Routes(self._catalogue, WithoutDeletions(self._catalogue))

    def queue(self, vhost: str, name: str) -> Queue | None:
        """The queue of that name."""
        catalogue = self._catalogue
        if self._versions != (versions := (catalogue.catalogue_version, catalogue.amqp.version)):
            self._versions = versions
            self._queues = {}
        queue = self._queues.get((vhost, name))
        if queue is None and (found := find_definition(catalogue, vhost, name)) is not None:
            queue = Queue(name, node_id=found.node_id, definition=found, arguments=decode_table(found.arguments))
            if found.stored_as:
                topic = catalogue.topics[found.stored_as if found.stream else catalogue.queues[found.stored_as].topic]
                queue.topic_id = topic.topic_id
                queue.partitions = len(topic.partitions)
            self._queues[vhost, name] = queue
        return queue

    def current(self, definition: pb.AmqpQueue) -> Queue | None:
        """Look the same queue up again; None if it was deleted."""
        queue = self.queue(definition.vhost, definition.name)
        return queue if queue is not None and queue.definition.queue_id == definition.queue_id else None

    def route(self, vhost: str, exchange_name: str, message: AmqpMessage, keys: list[bytes]) -> list[RouteTarget]:
        """Each target once, also if exchanges are bound in a cycle."""
        if not exchange_name and len(keys) == 1 and (queue := self.queue(vhost, to_text(keys[0]))):
            return [queue]
        return self._route(vhost, exchange_name, message, keys, ())

    def route_dead_letter(self, queue: Queue, message: AmqpMessage, keys: list[bytes]) -> list[RouteTarget]:
        """Like `route`, within the permissions of the queue's maker: a producer can choose a message's keys."""
        source = queue.definition
        exchange_name = to_text(message.exchange)
        if not self._catalogue.security.enabled:
            return self.route(source.vhost, exchange_name, message, keys)
        sources = self.permissions.dead_letter_sources(source)
        if not all(self.permissions.may_use_exchange(one, exchange_name) for one in sources):
            return []
        if (fixed := queue.arguments.get("x-dead-letter-routing-key")) is not None:
            keys = [to_bytes(fixed)]
            if all(map(is_permanent, sources)) and exchange_name in ("", TOPICS_EXCHANGE):
                return self.route(source.vhost, exchange_name, message, keys)
        if limited := tuple(one for one in sources if one.by_patterns):
            onward = self.named_outside_amqp(source.vhost, exchange_name, message, keys, sources)
            if not all(self._may_reach(limited, one) for one in onward):
                return []
        return self._route(source.vhost, exchange_name, message, keys, sources)

    def named_outside_amqp(
        self, vhost: str, exchange_name: str, message: AmqpMessage, keys: list[bytes], origin: tuple[Source, ...] = ()
    ) -> list[RouteTarget]:
        """The work queues and topics that these keys would select by name, at once or after the message has died.

        A stored message does not remember who chose its keys, so that user has to be checked beforehand.
        """
        if vhost != DEFAULT_VHOST or not any(self._is_outside_amqp(to_text(key)) for key in keys):
            return []
        by_name: list[RouteTarget] = []
        pending = [(exchange_name, origin)]
        seen = set()
        while pending:
            name, sources = pending.pop()
            for target in self._route(vhost, name, message, keys, sources, due=True, by_name=by_name):
                if not isinstance(target, Queue) or target.name in seen:
                    continue
                seen.add(target.name)
                onward = target.arguments.get("x-dead-letter-exchange")
                if onward is not None and "x-dead-letter-routing-key" not in target.arguments:
                    pending.append((onward, self.permissions.dead_letter_sources(target.definition)))
        return [one for one in by_name if self._is_outside_amqp(one.name)]

    def _is_outside_amqp(self, name: str) -> bool:
        catalogue = self._catalogue
        return name not in catalogue.amqp.replicated and (name in catalogue.topics or name in catalogue.queues)

    def route_due(self, exchange: pb.AmqpExchange, message: AmqpMessage, keys: list[bytes]) -> list[RouteTarget]:
        """Route a message that has waited in a delayed exchange, within the permissions of that exchange's maker."""
        return self._route(exchange.vhost, exchange.name, message, keys, (exchange,), due=True)

    def _route(
        self,
        vhost: str,
        exchange_name: str,
        message: AmqpMessage,
        keys: list[bytes],
        origin: tuple[Source, ...],
        *,
        due: bool = False,
        by_name: list[RouteTarget] | None = None,
    ) -> list[RouteTarget]:
        """`by_name` collects the targets that a key has named, as opposed to a binding."""
        names: dict[str, None] = {}
        targets: list[RouteTarget] = []
        headers: Table = {}
        checked = self._catalogue.security.enabled
        permissions = self.permissions
        pending = [(exchange_name, origin)]
        seen = set()
        while pending:
            name, sources = pending.pop()
            if name in seen or (exchange := self._catalogue.amqp.exchanges.get((vhost, name))) is None:
                continue
            if name in ("", TOPICS_EXCHANGE):
                named = self._topics(keys) if name else self._queues_named(vhost, keys)
                targets += (permitted := [one for one in named if not checked or self._may_reach(sources, one)])
                if by_name is not None:
                    by_name += permitted
                if len(permitted) == len(named):  # otherwise another path may have more permissions
                    seen.add(name)
                continue
            seen.add(name)
            if exchange.definition.type == DELAYED or exchange.bindings.kind in ("headers", HASH):
                message.routed_by_properties = True
            if exchange.definition.type == DELAYED and not due and message.delay_ms():
                targets += self._delay(exchange.definition, message, keys, origin)
                continue
            if not headers and exchange.bindings.kind == "headers":
                headers = decode_table(message.properties.get("headers", b""))
            matched = False
            for binding in self._matches(exchange, message, keys, headers):
                matched = True
                if binding.to_exchange:
                    pending.append((binding.destination, origin))
                else:
                    names[binding.destination] = None
            if matched or not (definition := exchange.definition).HasField("alternate"):
                continue
            source = permissions.alternate_source(definition)
            if not checked or permissions.may_use_exchange(source, definition.alternate):
                pending.append((definition.alternate, (*origin, source)))
        targets += [target for name in names if (target := self.queue(vhost, name))]
        # Queues that are attached to one topic share its records.
        return targets if len(targets) < 2 else list({one.topic_id or one.name: one for one in targets}.values())

    def _matches(
        self, exchange: Exchange, message: AmqpMessage, keys: list[bytes], headers: Table
    ) -> Iterable[Binding]:
        hashed = exchange.bindings.kind == HASH
        found = exchange.bindings.all if hashed else exchange.bindings.match(keys, headers)
        if self._catalogue.security.enabled:
            found = filter(self.permissions.binding_is_active, found)
        return (
            choose_by_hash(found, message.hashed_value(decode_table(exchange.definition.arguments)))
            if hashed
            else found
        )

    def _delay(
        self, exchange: pb.AmqpExchange, message: AmqpMessage, keys: list[bytes], origin: tuple[Source, ...]
    ) -> list[RouteTarget]:
        catalogue = self._catalogue
        key = (exchange.vhost, exchange.name)
        holder = catalogue.amqp.delay_queues[key]
        delay = Delay(holder.name, catalogue.queues[holder.stored_as].topic_id, delay_ms=message.delay_ms())
        if catalogue.security.enabled:  # a timer does not remember where its message came from
            delay.onward = self._route(*key, message, keys, (), due=True)
            if origin and len(self._route(*key, message, keys, origin, due=True)) < len(delay.onward):
                return []
        return [delay]

    def _may_reach(self, sources: tuple[Source, ...], target: RouteTarget) -> bool:
        is_queue = isinstance(target, Queue)
        is_reply = not (is_queue or target.topic_id)
        return is_reply or all(self.permissions.may_reach(one, target.name, is_queue=is_queue) for one in sources)

    def _queues_named(self, vhost: str, keys: list[bytes]) -> list[RouteTarget]:
        names = map(to_text, dict.fromkeys(keys))
        return [target for name in names if (target := self.queue(vhost, name) or self._reply_address(vhost, name))]

    def _topics(self, keys: list[bytes]) -> list[RouteTarget]:
        topics = (self._catalogue.topic(to_text(key)) for key in dict.fromkeys(keys))
        return [RouteTarget(one.name, one.topic_id, len(one.partitions)) for one in topics if one and not one.internal]

    def _reply_address(self, vhost: str, name: str) -> RouteTarget | None:
        tag = name.removeprefix(f"{REPLY_TO}.").split(".")[2:]
        if self._catalogue.security.enabled and tag != [vhost_tag(vhost)]:
            return None
        nodes = (node_id for node_id in self._catalogue.nodes if name.startswith(f"{REPLY_TO}.{node_id}."))
        return next((RouteTarget(name, node_id=node_id) for node_id in nodes), None) if name.isascii() else None
