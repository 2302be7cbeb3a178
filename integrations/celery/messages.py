"""Turns what Celery publishes into the records that the AMQP port would store for it."""

from collections.abc import Iterable
from typing import Any, NamedTuple

import amqp
from kombu import Queue
from kombu.compression import compress
from kombu.entity import maybe_delivery_mode
from kombu.serialization import dumps

from celery import Celery
from quorumlog.common.amqp.bindings import Binding, BindingIndex
from quorumlog.core.producer.batch import Headers
from quorumlog.core.producer.options import option_headers
from quorumlog.errors import InvalidRequest
from quorumlog.proto.amqp_fields import encode_table, short_string
from quorumlog.proto.amqp_headers import ENVELOPE, ENVELOPE_BYTES_MAX, KEY, record_key
from quorumlog.proto.names import stored_name
from quorumlog.proto.queue_headers import TAG, TTL

_DELAY_PREFIX = "celery_delayed_"
_TOP_DELAY_LEVEL = 27


class Message(NamedTuple):
    """A row for the outbox."""

    topic: str
    value: bytes | str
    key: bytes | None
    headers: Headers


def messages_of(
    app: Celery,
    vhost: str,
    body: object,
    *,
    exchange: str,
    routing_key: str | None,
    declare: Iterable[object] | None,
    serializer: str,
    compression: str | None,
    headers: dict[str, Any],
    **properties: Any,
) -> list[Message]:
    """Return one message for each target queue. The keywords are those of kombu's `publish`. Raises InvalidRequest."""
    routing_key = routing_key or ""
    if max(len(exchange.encode()), len(routing_key.encode())) > 255:
        raise InvalidRequest("the queue name, exchange or routing key is too long", hint="use at most 255 bytes")
    known = {one.name: one for one in (*app.amqp.queues.values(), *(declare or ())) if isinstance(one, Queue)}
    queues = _route(known, exchange, routing_key, headers)

    properties["content_type"], properties["content_encoding"], value = dumps(body, serializer=serializer)
    if compression:
        value, headers["compression"] = compress(value, compression)
    options = option_headers(properties.setdefault("priority", 0) or None, None, headers.get(TAG))
    if (seconds := properties.get("expiration")) is not None:
        properties["expiration"] = str(int(seconds * 1000))
        options += ((TTL, properties["expiration"].encode()),)
    properties["delivery_mode"] = maybe_delivery_mode(properties["delivery_mode"])
    encoded = amqp.Message(application_headers=headers, **properties)._serialize_properties()
    if len(encoded) > (limit := ENVELOPE_BYTES_MAX // 2):
        raise InvalidRequest(f"the task's headers have more than {limit} bytes", hint="pass the data as an argument")
    envelope = ENVELOPE, short_string(exchange.encode()) + short_string(routing_key.encode()) + encoded
    key = record_key(headers.get(KEY))
    return [Message(stored_name(vhost, name), value, key, (envelope, *options)) for name in queues]


def _route(known: dict[str, Queue], exchange: str, key: str, headers: dict[str, Any]) -> list[str]:
    """Return the names of the target queues. The cluster may be down, so only the app's bindings count."""
    if "CC" in headers or "BCC" in headers:
        raise InvalidRequest("the headers CC and BCC cannot follow a transaction", hint="enqueue a task for each key")
    if exchange == f"{_DELAY_PREFIX}{_TOP_DELAY_LEVEL}":
        # A countdown on quorum queues. The key starts with the seconds in binary, and the highest bit names the queue.
        return [f"{_DELAY_PREFIX}{_TOP_DELAY_LEVEL - key.split('.').index('1')}"]
    names = [name for name, queue in known.items() if _is_bound(queue, exchange, key, headers)] if exchange else [key]
    if not any(names):
        message = f"no queue of the app is bound to exchange {exchange!r} with routing key {key!r}"
        raise InvalidRequest(message, hint="add the queue and its binding to task_queues, or pass queue=")
    for name in names:
        if name in known and (known[name].auto_delete or known[name].exclusive):
            message = f"queue {known[name].alias or name!r} ends with its worker, so it cannot follow a transaction"
            raise InvalidRequest(message, hint="enqueue a task on a lasting queue, and let it send this one")
    return names


def _is_bound(queue: Queue, exchange: str, key: str, headers: dict[str, Any]) -> bool:
    bindings = [(one.exchange, one.routing_key, one.arguments) for one in queue.bindings]
    for source, pattern, arguments in (*bindings, (queue.exchange, queue.routing_key, queue.binding_arguments)):
        if source is None or source.name != exchange:
            continue
        if source.type not in ("direct", "topic", "fanout", "headers"):
            message = f"exchange {exchange!r} has the type {source.type}, which cannot follow a transaction"
            raise InvalidRequest(message, hint="use a direct, topic, fanout or headers exchange")
        index = BindingIndex(source.type)
        index.add(Binding("", exchange, queue.name, False, (pattern or "").encode(), encode_table(arguments or {})))
        if any(index.match([key.encode()], headers)):
            return True
    return False
