"""Inspects and changes the AMQP topology."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Self

from quorumlog.aio.admin import DEFAULT_TIMEOUT
from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.rpc.channels import Connection
from quorumlog.common.amqp.declared import exchange_arguments, queue_arguments, queue_type
from quorumlog.core.message_ids import Forward, received_id
from quorumlog.core.producer.send_plan import as_bytes
from quorumlog.core.received_headers import is_of_delivery
from quorumlog.errors import InvalidRequest
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import (
    NUMERIC_PROPERTIES,
    PROPERTIES,
    decode_table,
    encode_properties,
    encode_table,
    to_bytes,
)
from quorumlog.proto.amqp_headers import KEY
from quorumlog.proto.queue_headers import ID
from quorumlog.util.durations import Timeout, limit

_Change = pb.ChangeAmqpTopologyRequest
_ATTEMPT_SECONDS = 35.0
"""A node gives up after 30 seconds. Asking another one earlier could publish or purge twice."""


class _Owned:
    """Keeps the owner out of the fields, which programs compare and export."""

    __slots__ = ("_owner",)

    @property
    def owner(self) -> str | None:
        """The user with whose permissions its route acts. Only callers that may list users are told."""
        return getattr(self, "_owner", None)

    def _owned_by(self, maker: str) -> Self:
        object.__setattr__(self, "_owner", maker or None)
        return self


@dataclass(frozen=True, slots=True)
class AmqpExchange(_Owned):
    """An exchange. `alternate` gets the messages that match none of its bindings."""

    vhost: str
    name: str
    type: str
    durable: bool
    auto_delete: bool
    internal: bool
    alternate: str | None
    arguments: dict[str, object] = field(default_factory=dict, hash=False)
    policy: str | None = None
    stored_as: str | None = None
    """The topic that holds the messages of a delayed exchange."""


@dataclass(frozen=True, slots=True)
class AmqpQueue(_Owned):
    """A declared queue: either replicated as the work queue or stream `stored_as`, or in the memory of `node`."""

    vhost: str
    name: str
    durable: bool
    auto_delete: bool
    exclusive: bool
    stored_as: str | None
    node: int | None
    arguments: dict[str, object]
    """The effective arguments, including those from the queue's policy."""
    declared_arguments: dict[str, object] = field(default_factory=dict)
    type: str = "classic"
    policy: str | None = None


@dataclass(frozen=True, slots=True)
class AmqpBinding(_Owned):
    """A binding. `destination_type` is "queue" or "exchange"."""

    vhost: str
    source: str
    destination: str
    destination_type: str
    routing_key: str
    arguments: dict[str, object]


@dataclass(frozen=True, slots=True)
class AmqpPolicy(_Owned):
    """Gives its `definition` to the queues and exchanges whose names match `pattern`."""

    vhost: str
    name: str
    pattern: str
    apply_to: str
    priority: int
    definition: dict[str, object]


@dataclass(frozen=True, slots=True)
class AmqpTopology:
    """Everything that AMQP clients route by, sorted by virtual host and name."""

    vhosts: list[str]
    exchanges: list[AmqpExchange]
    queues: list[AmqpQueue]
    bindings: list[AmqpBinding]
    policies: list[AmqpPolicy] = field(default_factory=list)
    default_queue_types: dict[str, str] = field(default_factory=dict)
    vhost_descriptions: dict[str, str] = field(default_factory=dict)
    """Descriptions, for the virtual hosts that have one."""
    vhost_tags: dict[str, list[str]] = field(default_factory=dict)
    """Tags, for the virtual hosts that have any."""


class Amqp:
    """The AMQP side of the cluster; `client.amqp`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    async def describe(self, *, timeout: Timeout = DEFAULT_TIMEOUT) -> AmqpTopology:
        """Return all virtual hosts, exchanges, queues, bindings and policies."""

        async def call(connection: Connection, seconds: float) -> pb.DescribeAmqpResponse:
            return await connection.queues.DescribeAmqp(pb.DescribeAmqpRequest(), timeout=seconds)

        found = (await self._cluster.ask_anyone(call, Deadline(limit("timeout", timeout)).left())).topology
        exchanges = [_exchange(one)._owned_by(one.maker) for one in found.exchanges]
        queues = [queue_from(one)._owned_by(one.maker) for one in found.queues]
        bindings = [_binding(one)._owned_by(one.maker) for one in found.bindings]
        policies = [_policy(one)._owned_by(one.maker) for one in found.policies]
        types = dict.fromkeys(found.vhosts, "classic") | dict.fromkeys(found.quorum_vhosts, "quorum")
        descriptions = {one.vhost: one.description for one in found.vhost_metadata if one.description}
        tags = {one.vhost: list(one.tags.names) for one in found.vhost_metadata if one.tags.names}
        return AmqpTopology(list(found.vhosts), exchanges, queues, bindings, policies, types, descriptions, tags)

    async def create_vhost(
        self,
        name: str,
        *,
        default_queue_type: str | None = None,
        description: str | None = None,
        tags: Sequence[str] | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> None:
        """Create a virtual host, unless it exists, and change the settings that are not None.

        Args:
            default_queue_type: "classic" or "quorum".
            description, tags: notes for operators, of at most 4 KiB together.
        """
        if isinstance(tags, str):
            raise InvalidRequest("tags must be a list of strings", hint=f"pass [{tags!r:.60}]")
        request = pb.ChangeVirtualHostRequest(name=name, default_queue_type=default_queue_type or "")
        if description is not None:
            request.metadata.description = description
        if tags is not None:
            request.metadata.tags.CopyFrom(pb.AmqpVhostMetadata.Tags(names=tags))
        await self._change(request, timeout)

    async def delete_vhost(self, name: str, *, timeout: Timeout = DEFAULT_TIMEOUT) -> None:
        """Delete a virtual host and its exchanges, if it exists. It must have no queues."""
        await self._change(pb.ChangeVirtualHostRequest(name=name, delete=True), timeout)

    async def declare_exchange(
        self,
        name: str,
        type: str = "direct",  # noqa: A002 # as in AmqpExchange
        *,
        durable: bool = True,
        auto_delete: bool = False,
        internal: bool = False,
        arguments: Mapping[str, object] | None = None,
        vhost: str = "/",
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> bool:
        """Create an exchange, or check that the existing one agrees. Return whether it is new.

        Args:
            type: such as "direct", "fanout", "topic" or "headers".
            durable, auto_delete, internal, arguments: as in AMQP's `exchange.declare`.
            vhost: the virtual host.
        """
        exchange = pb.AmqpExchange(name=name, type=type, durable=durable, auto_delete=auto_delete, internal=internal)
        exchange.arguments = encoded_table(arguments)
        return not (await self._apply(_Change(vhost=vhost, declare_exchange=exchange), timeout)).existed

    async def delete_exchange(
        self, name: str, *, if_unused: bool = False, vhost: str = "/", timeout: Timeout = DEFAULT_TIMEOUT
    ) -> bool:
        """Delete an exchange with its bindings and delayed messages. Return whether it existed.

        Args:
            if_unused: refuse if it has bindings.
            vhost: the virtual host.
        """
        return (await self._apply(_Change(vhost=vhost, delete_exchange=name, if_unused=if_unused), timeout)).existed

    async def declare_queue(
        self,
        name: str,
        *,
        durable: bool = True,
        auto_delete: bool = False,
        arguments: Mapping[str, object] | None = None,
        vhost: str = "/",
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> bool:
        """Create a queue, or check that the existing one agrees. Return whether it is new.

        Args:
            durable, auto_delete: as in AMQP's `queue.declare`.
            arguments: such as `{"x-max-length": 100}`.
            vhost: the virtual host.
        """
        queue = pb.AmqpQueue(name=name, durable=durable, auto_delete=auto_delete, arguments=encoded_table(arguments))
        return not (await self._apply(_Change(vhost=vhost, declare_queue=queue), timeout)).existed

    async def delete_queue(
        self,
        name: str,
        *,
        if_unused: bool = False,
        if_empty: bool = False,
        vhost: str = "/",
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> bool:
        """Delete a queue with its messages. Return whether it existed.

        Args:
            if_unused: refuse if it has consumers.
            if_empty: refuse if it has messages.
            vhost: the virtual host.
        """
        request = _Change(vhost=vhost, delete_queue=name, if_unused=if_unused, if_empty=if_empty)
        return (await self._apply(request, timeout)).existed

    async def purge_queue(self, name: str, *, vhost: str = "/", timeout: Timeout = DEFAULT_TIMEOUT) -> int:
        """Drop a queue's ready messages, and return their number."""
        return (await self._apply(_Change(vhost=vhost, purge_queue=name), timeout)).purged

    async def bind(
        self,
        source: str,
        destination: str,
        routing_key: str = "",
        *,
        destination_type: str = "queue",
        arguments: Mapping[str, object] | None = None,
        vhost: str = "/",
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> bool:
        """Bind a "queue" or an "exchange" to the exchange `source`. Return whether the binding is new.

        Args:
            destination: the name of the queue or exchange that gets the messages.
            routing_key: the key to match; a pattern for a topic exchange.
            destination_type: "queue" or "exchange".
            arguments: for a headers exchange, `x-match` and the headers to match.
        """
        binding = binding_request(source, destination, routing_key, destination_type, arguments)
        return not (await self._apply(_Change(vhost=vhost, bind=binding), timeout)).existed

    async def unbind(
        self,
        source: str,
        destination: str,
        routing_key: str = "",
        *,
        destination_type: str = "queue",
        arguments: Mapping[str, object] | None = None,
        vhost: str = "/",
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> bool:
        """Remove the binding that `bind` made with the same arguments. Return whether it existed."""
        binding = binding_request(source, destination, routing_key, destination_type, arguments)
        return (await self._apply(_Change(vhost=vhost, unbind=binding), timeout)).existed

    async def set_policy(
        self,
        name: str,
        pattern: str,
        definition: Mapping[str, object],
        *,
        apply_to: str = "all",
        priority: int = 0,
        vhost: str = "/",
        replaces: AmqpPolicy | None = None,
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> bool:
        """Add or replace a policy, which changes existing queues too. Return whether it is new.

        Args:
            pattern: a regular expression for names.
            definition: such as `{"max-length": 100}`.
            apply_to: "all", "queues", "classic_queues", "quorum_queues", "streams" or "exchanges".
            priority: of several matching policies, the highest applies.
            vhost: the virtual host.
            replaces: a policy from `describe`, to edit or rename it. Refused if that one has changed since.
        """
        request = policy_request(name, pattern, definition, apply_to, priority, vhost)
        if (old := replaces) is not None:
            as_set = policy_request(old.name, old.pattern, old.definition, old.apply_to, old.priority, vhost)
            request.replaces.CopyFrom(as_set.set_policy)
        return not (await self._apply(request, timeout)).existed

    async def delete_policy(self, name: str, *, vhost: str = "/", timeout: Timeout = DEFAULT_TIMEOUT) -> bool:
        """Delete a policy. Return whether it existed."""
        return (await self._apply(_Change(vhost=vhost, delete_policy=name), timeout)).existed

    async def publish(
        self,
        exchange: str,
        routing_key: str,
        body: bytes,
        *,
        properties: Mapping[str, object] | None = None,
        vhost: str = "/",
        timeout: Timeout = DEFAULT_TIMEOUT,
    ) -> bool:
        """Publish a message at least once, and return whether it had a route. `properties` have pika's names."""
        properties = dict(properties or {})
        forwarding: AbstractContextManager[object] = nullcontext()
        if isinstance(given := properties.get("headers"), Mapping):
            properties["headers"] = headers = {
                name: value for name, value in given.items() if not is_of_delivery(name, value)
            }
            if (source := received_id(headers.get(ID))) is not None:
                key = headers.get(KEY)
                key_data = as_bytes("key", key) if isinstance(key, str | bytes) else None
                forwarding = Forward(source, f"{vhost}/{exchange}/{routing_key}", key_data)
                headers[ID] = forwarding.id
        request = pb.PublishAmqpRequest(
            vhost=vhost,
            exchange=exchange,
            routing_key=to_bytes(routing_key),
            properties=_properties(properties),
            body=body,
        )
        with forwarding:
            return (await self._apply(request, timeout)).routed

    async def _apply(self, request: _Change | pb.PublishAmqpRequest, timeout: Timeout) -> pb.AmqpResult:
        async def call(connection: Connection, seconds: float) -> pb.AmqpResult:
            if isinstance(request, _Change):
                return await connection.queues.ChangeAmqpTopology(request, timeout=seconds)
            return await connection.queues.PublishAmqp(request, timeout=seconds)

        left = Deadline(limit("timeout", timeout)).left()
        if isinstance(request, _Change) and not request.HasField("purge_queue"):
            return await self._cluster.ask_anyone(call, left)
        return await self._cluster.ask_anyone(call, left, _ATTEMPT_SECONDS)

    async def _change(self, request: pb.ChangeVirtualHostRequest, timeout: Timeout) -> None:
        async def call(connection: Connection, seconds: float) -> pb.ChangeVirtualHostResponse:
            return await connection.queues.ChangeVirtualHost(request, timeout=seconds)

        await self._cluster.ask_anyone(call, Deadline(limit("timeout", timeout)).left())


def policy_request(
    name: str, pattern: str, definition: Mapping[str, object], apply_to: str, priority: int, vhost: str
) -> pb.ChangeAmqpTopologyRequest:
    """Return the request that sets a policy."""
    table = encoded_table(definition)
    policy = pb.AmqpPolicy(name=name, pattern=pattern, apply_to=apply_to, priority=priority, definition=table)
    return _Change(vhost=vhost, set_policy=policy)


def _exchange(one: pb.AmqpExchange) -> AmqpExchange:
    alternate = one.alternate if one.HasField("alternate") else None
    flags, added = (one.durable, one.auto_delete, one.internal), (one.policy or None, one.stored_as or None)
    return AmqpExchange(one.vhost, one.name, one.type, *flags, alternate, exchange_arguments(one), *added)


def queue_from(one: pb.AmqpQueue) -> AmqpQueue:
    """Convert a node's description."""
    arguments = decode_table(one.arguments), queue_arguments(one)
    flags, place = (one.durable, one.auto_delete, bool(one.connection_id)), (one.stored_as or None, one.node_id or None)
    return AmqpQueue(one.vhost, one.name, *flags, *place, *arguments, queue_type(one), one.policy or None)


def _binding(one: pb.AmqpBinding) -> AmqpBinding:
    kind, key = "exchange" if one.to_exchange else "queue", one.routing_key.decode(errors="backslashreplace")
    return AmqpBinding(one.vhost, one.source, one.destination, kind, key, decode_table(one.arguments))


def _policy(one: pb.AmqpPolicy) -> AmqpPolicy:
    return AmqpPolicy(one.vhost, one.name, one.pattern, one.apply_to, one.priority, decode_table(one.definition))


def binding_request(
    source: str, destination: str, key: str, kind: str, arguments: Mapping[str, object] | None
) -> pb.AmqpBinding:
    """Return a binding as it is sent. Raises InvalidRequest."""
    if kind not in ("queue", "exchange"):
        raise InvalidRequest(f"unknown destination_type {kind!r}", hint='use "queue" or "exchange"')
    return pb.AmqpBinding(
        source=source,
        destination=destination,
        to_exchange=kind == "exchange",
        routing_key=to_bytes(key),
        arguments=encoded_table(arguments),
    )


def encoded_table(table: Mapping[str, object] | None) -> bytes:
    """Return a table as it is sent. Raises InvalidRequest."""
    try:
        return encode_table(table or {})
    except (AttributeError, OverflowError, RecursionError, TypeError, UnicodeError) as error:
        hint = "use a dict with names of up to 255 bytes, and text, bytes, 64-bit numbers, lists or dicts as values"
        raise InvalidRequest(f"an AMQP table cannot hold this: {error}", hint=hint) from None


def _properties(given: Mapping[str, object]) -> bytes:
    encoded = {}
    for key, value in given.items():
        if (name := key.replace("_", "-")) not in PROPERTIES:
            raise InvalidRequest(f"unknown property {key!r}", hint=f"use {', '.join(PROPERTIES).replace('-', '_')}")
        if value is not None:
            encoded[name] = _property(name, value)
    return encode_properties(encoded)


def _property(name: str, value: object) -> bytes:
    if name == "headers":
        if isinstance(value, Mapping):
            return encoded_table(value)
        wanted = "a dict"
    elif size := NUMERIC_PROPERTIES.get(name):
        if isinstance(value, int) and 0 <= value < 256**size:
            return value.to_bytes(size)
        wanted = f"an integer from 0 to {256**size - 1}"
    elif isinstance(value, str) and len(to_bytes(value)) <= 255:
        return to_bytes(value)
    else:
        wanted = "a string of at most 255 bytes"
    raise InvalidRequest(f"invalid property {name}: {value!r:.60}", hint=f"give {wanted}")
