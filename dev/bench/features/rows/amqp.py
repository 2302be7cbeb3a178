"""AMQP's port, with pika."""

from itertools import cycle, islice

import pika

from dev.bench.compare.job import HOST
from dev.bench.features.messages import TENANTS, large_messages, messages, tenant_messages
from dev.bench.features.row import row


def channel_of(site):
    context = site.ssl_context()
    options = context and pika.SSLOptions(context, HOST)
    parameters = pika.ConnectionParameters(HOST, site.cluster.ports_for("amqp")[0], ssl_options=options)
    return site.stack.enter_context(pika.BlockingConnection(parameters)).channel()


def declare(site, channel, **arguments):
    name = channel.queue_declare(site.name(), durable=True, arguments=arguments).method.queue
    site.stack.callback(channel.queue_delete, name)
    return name


def send(channel, sent, exchange, routing_key):
    """Only the last message waits for its confirm, because pika's blocking channel would wait for each."""
    for message in sent:
        if message is sent[-1]:
            channel.confirm_delivery()
        properties = pika.BasicProperties(delivery_mode=2, message_id=message.key, headers=message.headers)
        channel.basic_publish(exchange, routing_key(message), message.value, properties)


def publish(site, size, kind="direct", bindings=(("", None),), routing_key=lambda _: "", queues=1, made=messages):
    """`bindings` are keys and arguments, which the queues get in turn. The cost is that of one stored copy."""
    channel = channel_of(site)
    exchange = site.name()
    channel.exchange_declare(exchange, kind, durable=True)
    names = [declare(site, channel) for _ in range(queues)]
    for name, (key, arguments) in zip(cycle(names), bindings):
        channel.queue_bind(name, exchange, key, arguments)
    sent = made(size)
    copies = size * (queues if kind == "fanout" else 1)
    with site.meter(copies):
        send(channel, sent, exchange, routing_key)
    site.check_stored(copies, *names)


def by_headers(site, size, bindings):
    """Every message matches one binding."""
    wanted = [{"content-type": "application/json"}, *({"tenant": f"other-{number}"} for number in range(bindings - 1))]
    publish(site, size, "headers", [("", {"x-match": "all", **one}) for one in wanted])


def consume(site, size, made=messages, *, stream=False, fair=False):
    channel = channel_of(site)
    queue = declare(site, channel, **({"x-queue-type": "stream"} if stream else {}))
    if fair:
        site.client.queues.alter(queue, fair_by="key")
    send(channel, made(size), "", lambda _: queue)
    with site.meter(size):
        if stream:
            channel.basic_qos(prefetch_count=100)  # a stream refuses consumers without a limit
        for method, _, _ in islice(channel.consume(queue, arguments={"x-stream-offset": 0} if stream else None), size):
            channel.basic_ack(method.delivery_tag)
        channel.cancel()
    if not stream:
        site.check_acked(queue, size)


def with_key_header(count):
    return [one._replace(headers={**one.headers, "ql-key": one.key}) for one in tenant_messages(count)]


def confirm_each(site, size):
    channel = channel_of(site)
    queue = declare(site, channel)
    channel.confirm_delivery()
    with site.meter(size):
        for message in messages(size):
            channel.basic_publish("", queue, message.value, pika.BasicProperties(delivery_mode=2))
    site.check_stored(size, queue)


def topic_key(message):
    return f"orders.{message.headers['tenant']}.{message.key}"


BY_TENANT = [(f"orders.{tenant}.*", None) for tenant in TENANTS]
ROWS = [
    row("amqp.publish", "send", 1000, publish),
    row("amqp.publish-100kB", "send 100kB", 50, publish, made=large_messages),
    row("amqp.confirm-each", "wait", 15, confirm_each),
    row("amqp.topic-exchange", "send", 1000, publish, kind="topic", bindings=BY_TENANT, routing_key=topic_key),
    row("amqp.headers-1-binding", "send", 1000, by_headers, bindings=1),
    row("amqp.headers-1000-bindings", "send", 1000, by_headers, bindings=1000),
    row("amqp.fanout-to-10", "send", 300, publish, kind="fanout", bindings=[("", None)] * 10, queues=10),
    row(
        "amqp.hash-over-10",
        "send",
        1000,
        publish,
        kind="x-consistent-hash",
        bindings=[("1", None)] * 10,
        routing_key=lambda message: message.key,
        queues=10,
    ),
    row("amqp.consume", "job", 1000, consume),
    row("amqp.consume-fair", "job", 1000, consume, made=with_key_header, fair=True),
    row("amqp.consume-stream", "job", 1000, consume, stream=True),
    row("amqp.consume-100kB", "consume 100kB", 50, consume, made=large_messages),
]
