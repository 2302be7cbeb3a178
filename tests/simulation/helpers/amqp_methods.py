"""AMQP methods with named arguments. Each function returns what `AmqpClient.call` and `send` take by position."""

from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.proto.amqp_fields import encode_table

NO_WAIT = False
"""The value of the flag `no-wait`: the node is to answer."""
NORMAL_CLOSE = (200, b"", 0, 0)
"""The arguments of a close without an error: reply code and text, and the ids of a failed class and method."""


def exchange_declare(name, kind, *, durable=True, auto_delete=False, arguments=None):
    passive = False
    internal = False
    table = encode_table(arguments or {})
    return Method.EXCHANGE_DECLARE, name, kind, passive, durable, auto_delete, internal, NO_WAIT, table


def queue_declare(name, *, durable, exclusive, auto_delete, arguments=None):
    passive = False
    return Method.QUEUE_DECLARE, name, passive, durable, exclusive, auto_delete, NO_WAIT, encode_table(arguments or {})


def queue_bind(queue, exchange, key=b"", arguments=None):
    return Method.QUEUE_BIND, queue, exchange, key, NO_WAIT, encode_table(arguments or {})


def queue_delete(name):
    if_unused = False
    if_empty = False
    return Method.QUEUE_DELETE, name, if_unused, if_empty, NO_WAIT


def basic_qos(prefetch_count):
    prefetch_size = 0
    is_global = False
    return Method.BASIC_QOS, prefetch_size, prefetch_count, is_global


def basic_consume(queue, consumer_tag, *, no_ack=False, arguments=None):
    no_local = False
    exclusive = False
    table = encode_table(arguments or {})
    return Method.BASIC_CONSUME, queue, consumer_tag, no_local, no_ack, exclusive, NO_WAIT, table


def basic_publish(exchange, key, *, mandatory=False):
    immediate = False
    return Method.BASIC_PUBLISH, exchange, key, mandatory, immediate


def basic_ack(delivery_tag, *, multiple=False):
    return Method.BASIC_ACK, delivery_tag, multiple


def basic_reject(delivery_tag, *, requeue):
    return Method.BASIC_REJECT, delivery_tag, requeue
