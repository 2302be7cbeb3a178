"""What a declaration must have in common with the queue or exchange that exists."""

from typing import Final

from quorumlog.common.amqp.arguments import ALTERNATE, QUEUE_ARGUMENTS, STRATEGY
from quorumlog.common.amqp.declared import exchange_arguments, queue_arguments, queue_type
from quorumlog.node.amqp.errors import refused
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import Table

_COMMON: Final = frozenset(
    (
        *("x-message-ttl", "x-expires", "x-max-length", "x-max-length-bytes", "x-overflow", "x-queue-leader-locator"),
        *("x-dead-letter-exchange", "x-dead-letter-routing-key", "x-single-active-consumer"),
    )
)
_COMPARED: Final = {
    "classic": _COMMON | {"x-max-priority", "x-queue-mode", "x-queue-version", "x-queue-master-locator"},
    "quorum": _COMMON
    | {"x-delivery-limit", STRATEGY, "x-quorum-initial-group-size", "x-max-in-memory-length", "x-max-in-memory-bytes"},
    "stream": frozenset(("x-max-age", "x-max-length-bytes", "x-queue-leader-locator"))
    | {"x-stream-max-segment-size-bytes", "x-initial-cluster-size"},
}
"""The arguments that must match in a redeclaration, by queue type, as in RabbitMQ 4."""


def check_same_queue(wanted: pb.AmqpQueue, current: pb.AmqpQueue) -> None:
    """Raise AmqpError unless a declaration agrees with the one that made the queue."""
    names = _COMPARED[queue_type(current)]
    if current.partly_stored or not all(one.HasField("declared_arguments") for one in (wanted, current)):
        names &= QUEUE_ARGUMENTS - {STRATEGY}  # queues declared up to release 0.2 have stored no others

    def compared(queue: pb.AmqpQueue) -> Table:
        arguments = {name: value for name, value in queue_arguments(queue).items() if name in names}
        return {
            "durable": queue.durable,
            "auto_delete": queue.auto_delete,
            **arguments,
            "x-queue-type": queue_type(queue),
        }

    _check_same(f"queue {wanted.name!r} in vhost {wanted.vhost!r}", compared(wanted), compared(current))


def is_same_exchange(wanted: pb.AmqpExchange, current: pb.AmqpExchange) -> bool:
    """Whether a declaration agrees with the one that made the exchange."""
    return _compared(wanted) == _compared(current)


def check_same_exchange(wanted: pb.AmqpExchange, current: pb.AmqpExchange) -> None:
    """Raise AmqpError unless `is_same_exchange`."""
    _check_same(f"exchange {wanted.name!r} in vhost {wanted.vhost!r}", _compared(wanted), _compared(current))


def _compared(exchange: pb.AmqpExchange) -> Table:
    flags = {name: getattr(exchange, name) for name in ("type", "durable", "auto_delete", "internal")}
    return {**flags, ALTERNATE: exchange_arguments(exchange).get(ALTERNATE)}


def _check_same(what: str, received: Table, current: Table) -> None:
    for name in received | current:
        if (new := received.get(name)) != (old := current.get(name)):
            raise refused(f"inequivalent arg {name!r} for {what}: received {new!r} but current is {old!r}")
