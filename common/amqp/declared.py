"""Queues and exchanges as they were declared, without what a policy adds."""

from copy import copy

from quorumlog.common.amqp.arguments import ALTERNATE
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import Table, decode_table


def queue_arguments(queue: pb.AmqpQueue) -> Table:
    """The arguments as declared. A queue declared below feature level 9 kept only those that have an effect."""
    return decode_table(queue.declared_arguments if queue.HasField("declared_arguments") else queue.arguments)


def queue_type(queue: pb.AmqpQueue) -> str:
    """One of "classic", "quorum" and "stream"."""
    return str(decode_table(queue.arguments).get("x-queue-type", "classic"))


def exchange_arguments(exchange: pb.AmqpExchange) -> Table:
    """The arguments as declared, including `alternate-exchange`, which is stored separately."""
    declared = exchange.HasField("alternate") and not exchange.alternate_from_policy
    return decode_table(exchange.arguments) | ({ALTERNATE: exchange.alternate} if declared else {})


def without_policy(exchange: pb.AmqpExchange) -> pb.AmqpExchange:
    """A copy of the exchange without what its policy adds."""
    bare = copy(exchange)
    if bare.alternate_from_policy:
        bare.ClearField("alternate")
    bare.policy, bare.alternate_from_policy = "", False
    return bare
