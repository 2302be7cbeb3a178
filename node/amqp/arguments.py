"""Turns the arguments of a declaration into what is stored, and into the dispatcher's policy."""

from typing import Any, Final

from quorumlog.common.amqp.arguments import (
    ALTERNATE,
    LIMIT_KEYS,
    QUORUM_DELIVERY_LIMIT,
    STORED_BYTES_MAX,
    STRATEGY,
    STREAM,
    check_exchange_arguments,
    check_queue_arguments,
    meaningful,
)
from quorumlog.common.amqp.declared import queue_arguments, queue_type
from quorumlog.node.amqp.errors import refusing_invalid
from quorumlog.node.util.ignored import log_ignored
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import Table, decode_table, encode_table, split_table

_DEFAULTS: Final = (("x-queue-type", "classic"), (STRATEGY, "at-most-once"))


def in_effect(arguments: Table, policy: Table) -> bytes:
    """Encode the arguments in effect like `AmqpQueue.arguments`, adding the limits that only a policy can set."""
    known = (item for item in meaningful(arguments).items() if item not in _DEFAULTS)
    return encode_table(dict(sorted(known)) | {f"x-{key}": policy[key] for key in LIMIT_KEYS if key in policy})


def set_queue_arguments(queue: pb.AmqpQueue, table: bytes, default_type: str = "classic") -> None:
    """Check and set the arguments of a declaration, which may name no type. Raises AmqpError."""
    with refusing_invalid():
        known = check_queue_arguments(decode_table(table))
    stored = _stored("queue argument", table, known)
    queue.declared_arguments = encode_table(stored)
    queue.arguments = in_effect({"x-queue-type": default_type} | known, {})
    queue.stream = known.get("x-queue-type") == STREAM


def set_exchange_arguments(exchange: pb.AmqpExchange, table: bytes) -> None:
    """Check and set the arguments of an exchange declaration, like `set_queue_arguments`."""
    with refusing_invalid():
        known = check_exchange_arguments(exchange.type, decode_table(table))
    stored = _stored("exchange argument", table, known)
    if ALTERNATE in known:
        exchange.alternate = str(known[ALTERNATE])
        del stored[ALTERNATE]
    exchange.arguments = encode_table(stored)


def _stored(kind: str, table: bytes, known: Table) -> Table:
    fields = split_table(table)
    for name in sorted(fields.keys() - known.keys()):
        log_ignored(kind, name)
    return {name: fields[name] for name in sorted(fields if len(table) <= STORED_BYTES_MAX else known)}


def log_unapplied(wanted: pb.AmqpQueue, current: pb.AmqpQueue) -> None:
    """Log the arguments of an accepted declaration that the queue does not have."""
    if wanted.arguments != current.arguments:
        present = decode_table(current.arguments) | queue_arguments(current)
        for name, value in decode_table(wanted.arguments).items():
            if present.get(name) != value:
                log_ignored(
                    "queue argument", name, f"queue {current.name!r} keeps the settings that it was created with"
                )


def policy_of(queue: pb.AmqpQueue) -> pb.QueuePolicy:
    """The dispatcher's policy. Leases of AMQP consumers last as long as their channel."""
    arguments: dict[str, Any] = decode_table(queue.arguments)
    limit = arguments.get("x-delivery-limit", QUORUM_DELIVERY_LIMIT if queue_type(queue) == "quorum" else -1)
    return pb.QueuePolicy(
        max_attempts=max(0, limit + 1),
        dead_letters="",
        ttl_ms=arguments.get("x-message-ttl"),
        max_length=arguments.get("x-max-length"),
        max_bytes=arguments.get("x-max-length-bytes"),
        drop_head=arguments.get("x-overflow", "drop-head") == "drop-head",
        max_priority=arguments.get("x-max-priority", 0),
        rate=arguments.get("x-rate", ""),
        max_running=arguments.get("x-max-running"),
        fair_by_key="x-fair-by" in arguments,
        max_running_per_key=arguments.get("x-max-running-per-key", 0),
    )
