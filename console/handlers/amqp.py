"""AMQP's exchanges, bindings, policies and virtual hosts; declaring queues, and publishing."""

import json
from collections import Counter
from collections.abc import Collection
from dataclasses import asdict
from hashlib import sha256
from typing import Any, cast

from quorumlog.aio.managing.amqp import AmqpBinding, AmqpExchange, AmqpPolicy, AmqpQueue
from quorumlog.aio.managing.people import label_owners
from quorumlog.common.amqp.arguments import check_exchange_arguments, meaningful
from quorumlog.console.accounts import TIMEOUT, Account
from quorumlog.console.arguments import Arguments, Json
from quorumlog.console.errors import HttpError, invalid, not_found
from quorumlog.console.handlers.messages import record_from
from quorumlog.console.handlers.operating import deletion_json, guard_of, notice_json, preview_json, warnings_json
from quorumlog.proto.amqp_headers import to_json
from quorumlog.tools.operations import amqp as operations
from quorumlog.tools.operations.messages import sending


def plain(one: AmqpExchange | AmqpQueue | AmqpBinding | AmqpPolicy) -> Json:
    """Convert a value to the types that JSON has."""
    return cast("Json", json.loads(to_json(asdict(one)), parse_constant=str))


def _with_text_arguments(one: AmqpExchange | AmqpQueue | AmqpBinding) -> Json:
    return plain(one) | {"arguments": {name: str(value) for name, value in one.arguments.items()}}


def _binding_id(binding: AmqpBinding) -> str:
    return sha256(ascii(binding).encode()).hexdigest()[:32]


def binding_json(binding: AmqpBinding) -> Json:
    """Its `id` stands for all of it, because its arguments may be large or have no form in JSON."""
    return _with_text_arguments(binding) | {"id": _binding_id(binding), "owner": binding.owner}


async def describe(account: Account, arguments: Arguments, *, unused_built_in: bool = True) -> Json:
    """Return the topology, or that of one `vhost` or `exchange`."""
    topology = await account.client.amqp.describe(timeout=TIMEOUT)
    vhost = arguments.vhost()
    exchange = arguments.text("exchange", "") or None
    bound = Counter((one.vhost, one.source) for one in topology.bindings)
    existing = {(one.vhost, one.name) for one in topology.exchanges}
    exchanges = (
        _with_text_arguments(one)
        | {"bindings": bound[one.vhost, one.name], "built_in": _is_built_in(one)}
        | {"alternate_missing": bool(one.alternate) and (one.vhost, one.alternate) not in existing}
        for one in topology.exchanges
        if vhost in (None, one.vhost)
        and exchange in (None, one.name)
        and (unused_built_in or not _is_built_in(one) or bound[one.vhost, one.name])
    )
    bindings = (
        binding_json(one)
        for one in topology.bindings
        if vhost in (None, one.vhost)
        and exchange in (None, one.source, one.destination_type == "exchange" and one.destination)
    )
    bindings_page = arguments.page(bindings, "source", "destination", "routing_key", "vhost")
    await label_owners(account.cluster, bindings_page["items"], TIMEOUT)
    queues = (_with_text_arguments(one) for one in topology.queues if vhost in (None, one.vhost))
    policies = (plain(one) for one in topology.policies if vhost in (None, one.vhost))
    queue_counts = Counter(one.vhost for one in topology.queues)
    hosts = (
        {"name": one, "queues": queue_counts[one], "default_queue_type": topology.default_queue_types.get(one)}
        for one in topology.vhosts
    )
    return {
        "exchanges": arguments.page(exchanges, "name", "vhost"),
        "bindings": bindings_page,
        "queues": arguments.page(queues, "name", "vhost"),
        "policies": arguments.page(policies, "name", "pattern", "vhost"),
        "virtual_hosts": arguments.page(hosts, "name"),
        "vhosts": topology.vhosts,
    }


async def page(account: Account, arguments: Arguments) -> Json:
    """Leave out the built-in exchanges that have no bindings, unless they are asked for."""
    return await describe(account, arguments, unused_built_in=any(map(arguments.has, ("built_in", "exchange", "q"))))


def _is_built_in(exchange: AmqpExchange) -> bool:
    return exchange.name in ("", "ql.topics") or exchange.name.startswith("amq.")


def _where(arguments: Arguments) -> dict[str, Any]:
    return {"vhost": arguments.text("vhost", "/"), "timeout": TIMEOUT}


async def declare_exchange(account: Account, arguments: Arguments) -> Json:
    """Declare an exchange."""
    kind = arguments.text("type", "direct")
    table = arguments.mapping("arguments")
    created = await account.client.amqp.declare_exchange(
        arguments.text("name"),
        kind,
        durable=not arguments.has("durable") or arguments.flag("durable"),
        auto_delete=arguments.flag("auto_delete"),
        internal=arguments.flag("internal"),
        arguments=table,
        **_where(arguments),
    )
    return {"created": created, **_unused(table, check_exchange_arguments(kind, table), "exchange")}


async def delete_exchange(account: Account, arguments: Arguments) -> Json:
    """Delete an exchange with its bindings."""
    guard = guard_of(arguments)
    result = await operations.delete_exchange(
        account.client, guard, arguments.text("vhost", "/"), arguments.text("name")
    )
    return deletion_json(guard, result)


async def declare_queue(account: Account, arguments: Arguments) -> Json:
    """Declare a durable queue."""
    name = arguments.text("name")
    table = arguments.mapping("arguments")
    if arguments.has("type"):
        table = table | {"x-queue-type": arguments.text("type")}
    created = await account.client.amqp.declare_queue(
        name, auto_delete=arguments.flag("auto_delete"), arguments=table, **_where(arguments)
    )
    return {"created": created, **_unused(table, meaningful(table), "queue")}


def _unused(given: Json, known: Collection[str], kind: str) -> Json:
    """RabbitMQ accepts any argument, so a misspelt one is declared too."""
    warnings = [f"The argument {name} has no effect on this {kind}." for name in given if name not in known]
    return {"warnings": warnings} if warnings else {}


async def bind(account: Account, arguments: Arguments) -> Json:
    """Add a binding."""
    created = await account.client.amqp.bind(
        arguments.text("source"),
        arguments.text("destination"),
        arguments.text("routing_key", ""),
        destination_type=arguments.choice("destination_type", ("queue", "exchange")),
        arguments=arguments.mapping("arguments"),
        **_where(arguments),
    )
    return {"created": created}


async def unbind(account: Account, arguments: Arguments, binding: str) -> Json:
    """Remove the binding with this id."""
    guard = guard_of(arguments)
    for one in (await account.client.amqp.describe(timeout=TIMEOUT)).bindings:
        if _binding_id(one) == binding:
            result = await operations.unbind(account.client, guard, one)
            if guard.dry_run:
                return {"deleted": False, "binding": binding_json(one)} | preview_json(guard, result)
            if not result.value:
                raise invalid("the binding was not removed", "if it is still listed, unbind it with an AMQP client")
            return {"deleted": True}
    raise not_found("there is no such binding", "it may have been removed already")


async def create_vhost(account: Account, arguments: Arguments) -> Json:
    """Create a virtual host, unless it exists."""
    name = arguments.text("name")
    kind = arguments.text("default_queue_type", "") or None
    await account.client.amqp.create_vhost(name, default_queue_type=kind, timeout=TIMEOUT)
    return {"name": name}


async def delete_vhost(account: Account, arguments: Arguments) -> Json:
    """Delete a virtual host that has no queues."""
    guard = guard_of(arguments)
    result = await operations.delete_vhost(account.client, guard, arguments.text("name"))
    return deletion_json(guard, result)


async def publish(account: Account, arguments: Arguments) -> Json:
    """Publish a persistent message. One that reaches no queue is an error."""
    value = {name: one for name, one in arguments.given.items() if name.startswith("value")}
    body = record_from(Arguments(value, "value value_base64")).value or b""
    properties = {"delivery_mode": 2, **arguments.mapping("properties")}
    if headers := arguments.mapping("headers"):
        properties["headers"] = headers
    exchange = arguments.text("exchange", "")
    key = arguments.text("routing_key", "")
    vhost = arguments.text("vhost", "/")
    result = await sending.publish(account.client, guard_of(arguments), vhost, exchange, key, body, properties)
    if not result.value:
        raise HttpError(409, "UNROUTABLE", "the message has reached no queue", "check the routing key and the bindings")
    return {"routed": True} | warnings_json(result) | notice_json(result)
