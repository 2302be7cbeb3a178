"""Bindings. In a path, `kind` is q or e, and a binding is named by its `properties_key`."""

from dataclasses import asdict
from hashlib import sha256
from typing import Final
from urllib.parse import quote, quote_plus

from starlette.responses import Response

from quorumlog.aio.managing.amqp import AmqpBinding
from quorumlog.console.accounts import TIMEOUT
from quorumlog.console.arguments import Json
from quorumlog.console.rabbitmq.call import ManagementCall, deleted, exchange_name, first, not_found
from quorumlog.proto.amqp_headers import to_json

_KINDS: Final = {"q": "queue", "e": "exchange"}


async def list_bindings(call: ManagementCall, vhost: str | None = None) -> list[Json]:
    """All bindings, or those of a virtual host."""
    return await _matching(call, vhost)


async def of_queue(call: ManagementCall, vhost: str, name: str) -> list[Json]:
    """The bindings to a queue."""
    if not (rows := await _matching(call, vhost, destination_type="queue", destination=name)):
        first(await call.queues(name, vhost))
    return rows


async def from_exchange(call: ManagementCall, vhost: str, name: str) -> list[Json]:
    """The bindings whose source is an exchange."""
    return await _matching(call, vhost, source=exchange_name(name))


async def to_exchange(call: ManagementCall, vhost: str, name: str) -> list[Json]:
    """The bindings to an exchange."""
    return await _matching(call, vhost, destination_type="exchange", destination=name)


async def between(call: ManagementCall, vhost: str, source: str, kind: str, destination: str) -> list[Json]:
    """The bindings between two ends."""
    return await _matching(
        call, vhost, source=exchange_name(source), destination_type=_type(kind), destination=destination
    )


async def get_binding(call: ManagementCall, vhost: str, source: str, kind: str, destination: str, key: str) -> Json:
    """One binding. Scripts often give a routing key as it is, in place of its encoded form."""
    rows = await between(call, vhost, source, kind, destination)
    return first(one for wanted in (key, _properties_key(key, {})) for one in rows if one["properties_key"] == wanted)


async def bind(call: ManagementCall, vhost: str, source: str, kind: str, destination: str) -> Response:
    """Add a binding."""
    body = await call.body()
    key = body.text("routing_key", "")
    arguments = body.mapping("arguments")
    await call.client.amqp.bind(
        exchange_name(source),
        destination,
        key,
        destination_type=_type(kind),
        arguments=arguments,
        vhost=vhost,
        timeout=TIMEOUT,
    )
    location = "/".join(quote(one, safe="") for one in (destination, _properties_key(key, arguments)))
    return Response(status_code=201, headers={"Location": location})


async def unbind(call: ManagementCall, vhost: str, source: str, kind: str, destination: str, key: str) -> None:
    """Remove a binding."""
    found = await get_binding(call, vhost, source, kind, destination, key)
    ends = found["source"], destination, found["routing_key"]
    deleted(
        await call.client.amqp.unbind(
            *ends, destination_type=_type(kind), arguments=found["arguments"], vhost=vhost, timeout=TIMEOUT
        )
    )


async def _matching(call: ManagementCall, vhost: str | None, **fields: str) -> list[Json]:
    topology = await call.topology(vhost)
    implicit = (AmqpBinding(one.vhost, "", one.name, "queue", one.name, {}) for one in topology.queues)
    return [
        asdict(one) | {"properties_key": _properties_key(one.routing_key, one.arguments)}
        for one in (*implicit, *topology.bindings)
        if vhost in (None, one.vhost) and all(getattr(one, name) == value for name, value in fields.items())
    ]


def _type(kind: str) -> str:
    if kind not in _KINDS:
        raise not_found()
    return _KINDS[kind]


def _properties_key(routing_key: str, arguments: Json) -> str:
    key = quote_plus(routing_key).replace("~", "%7E")
    if not arguments:
        return key or "~"
    return f"{key}~{sha256(to_json(_ordered(arguments)).encode()).hexdigest()[:16]}"


def _ordered(value: object) -> object:
    if isinstance(value, dict):
        return {name: _ordered(value[name]) for name in sorted(value)}
    return list(map(_ordered, value)) if isinstance(value, list) else value
