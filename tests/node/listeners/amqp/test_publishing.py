"""Routing and publishing through pika and aio-pika. The expected values are those of RabbitMQ 4.2."""

import asyncio
import datetime as dt
import decimal
import random

import aio_pika
import pytest
from pika import BasicProperties as Props
from pika import exceptions as errors

from tests.node.listeners.amqp.site import QUIET, exactly, holds, listen, numbers, private, pump, refused, send, take

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.main_path
def test_hello_world(site):
    """Declare, publish without confirms, close at once: nothing may be lost."""
    site.queues.append("hello")
    site.channel().queue_delete("hello")
    for _ in range(6):
        connection = site.connect()
        channel = connection.channel()
        channel.queue_declare(queue="hello")
        channel.basic_publish(exchange="", routing_key="hello", body="Hello World!")
        connection.close()
    channel = site.channel()
    got = listen(channel, "hello", auto_ack=True)
    assert exactly(channel, got, 6) == [b"Hello World!"] * 6
    method = got[0][0]
    assert (method.exchange, method.routing_key, method.redelivered, method.delivery_tag) == ("", "hello", False, 1)


@pytest.mark.main_path
def test_work_queue(site):
    """With prefetch 1 a busy worker is passed over."""
    channel, busy, quick = site.channel(), site.channel(), site.channel()
    queue = site.queue(channel)
    busy.basic_qos(prefetch_count=1)
    held = listen(busy, queue)
    send(channel, queue, *numbers(10))
    exactly(busy, held, 1)
    done = []
    quick.basic_qos(prefetch_count=1)
    quick.basic_consume(queue, lambda _, method, __, body: (done.append(body), quick.basic_ack(method.delivery_tag)))
    pump(quick, lambda: len(done) == 9, "nine jobs")
    assert ([held[0][2]], done) == (numbers(1), numbers(10, 1))
    assert channel.queue_declare(queue, passive=True).method.consumer_count == 2


@pytest.mark.main_path
def test_fanout(site):
    channel = site.channel()
    exchange = site.exchange(channel, "fanout")
    channel.basic_publish(exchange, "", b"before anybody listens")
    readers = [(reader, private(reader)) for reader in (site.channel(), site.channel())]
    for reader, queue in readers:
        assert queue[:8] == "amq.gen-"
        reader.queue_bind(queue, exchange)
    for body in numbers(3):
        channel.basic_publish(exchange, "ignored", body)
    for reader, queue in readers:
        holds(reader, queue, numbers(3))


@pytest.mark.main_path
def test_direct(site):
    channel = site.channel()
    exchange, errors_only, everything = site.exchange(channel, "direct"), private(channel), site.queue(channel)
    for queue, key in (errors_only, "error"), (everything, "error"), (everything, "info"), (everything, "info"):
        channel.queue_bind(queue, exchange, key)
    for key in "info", "error", "debug":
        channel.basic_publish(exchange, key, key)
    channel.queue_unbind(everything, exchange, "info")
    channel.basic_publish(exchange, "info", b"unbound")
    holds(channel, errors_only, [b"error"])
    holds(channel, everything, [b"info", b"error"])


@pytest.mark.main_path
def test_topic(site):
    channel = site.channel()
    exchange = site.exchange(channel, "topic")
    keys = ["", "a", "a.b", "a.b.c", "a..c", "b.b", "a.x.y.c"]
    wanted = {
        "#": keys,
        "*": ["a"],
        "": [""],
        "a.#": ["a", "a.b", "a.b.c", "a..c", "a.x.y.c"],
        "a.*.c": ["a.b.c", "a..c"],
        "#.b.#": ["a.b", "a.b.c", "b.b"],
        "a.#.#.c": ["a.b.c", "a..c", "a.x.y.c"],
    }
    queues = {pattern: private(channel) for pattern in wanted}
    for pattern, queue in queues.items():
        channel.queue_bind(queue, exchange, pattern)
    for key in keys:
        channel.basic_publish(exchange, key, key)
    for pattern, queue in queues.items():
        holds(channel, queue, [key.encode() for key in wanted[pattern]])


def serve_and_call(site, client, reply_to):
    server = site.channel()
    queue = site.queue(server)
    requests, replies = listen(server, queue, auto_ack=True), listen(client, reply_to, auto_ack=True)
    send(client, queue, b"ping", reply_to=reply_to, correlation_id="c-1")
    exactly(server, requests, 1)
    asked = requests[0][1]
    server.basic_publish("", asked.reply_to, b"pong", Props(correlation_id=asked.correlation_id))
    assert (exactly(client, replies, 1), replies[0][1].correlation_id) == ([b"pong"], "c-1")
    return asked.reply_to


@pytest.mark.main_path
def test_rpc(site):
    client = site.channel()
    serve_and_call(site, client, private(client))


def test_direct_reply_to(site):
    assert serve_and_call(site, site.channel(), "amq.rabbitmq.reply-to")[:22] == "amq.rabbitmq.reply-to."
    refused(site.connect(), 406, lambda channel: send(channel, "any", b"", reply_to="amq.rabbitmq.reply-to"))


def test_headers_exchange(site):
    channel = site.channel()
    exchange, both, either = site.exchange(channel, "headers"), private(channel), private(channel)
    channel.queue_bind(both, exchange, arguments={"x-match": "all", "kind": "pdf", "size": 1})
    channel.queue_bind(either, exchange, arguments={"x-match": "any", "kind": "pdf", "size": 1})
    for body, headers in enumerate(({"kind": "pdf", "size": 1, "more": 2}, {"kind": "pdf"}, {"size": "1"}, None)):
        channel.basic_publish(exchange, "", str(body), Props(headers=headers))
    holds(channel, both, [b"0"])
    holds(channel, either, [b"0", b"1"])


def test_confirms_pipelined(site):
    """A thousand in flight through aio-pika: all confirmed, all delivered in order."""

    async def run():
        async with await aio_pika.connect(site.url()) as connection:
            channel = await connection.channel()
            queue = await channel.declare_queue(site.name(site.queues), durable=True)
            sent = (channel.default_exchange.publish(aio_pika.Message(body), queue.name) for body in numbers(1000))
            assert {answer.name for answer in await asyncio.gather(*sent)} == {"Basic.Ack"}
            await channel.set_qos(prefetch_count=100)
            got = []
            async with queue.iterator() as messages:
                async for message in messages:
                    async with message.process():
                        got.append(message.body)
                    if len(got) == 1000:
                        break
            assert got == numbers(1000)

    asyncio.run(run())


def test_mandatory_return(site):
    """The return comes before the confirm; without `mandatory` there is only the confirm."""
    channel = site.channel()
    channel.basic_publish("amq.direct", site.prefix, b"dropped")
    try:
        channel.basic_publish("amq.direct", site.prefix, b"back", Props(message_id="m"), mandatory=True)
    except errors.UnroutableError as error:
        back = error.messages[0]
        assert (back.method.reply_code, back.method.reply_text) == (312, "NO_ROUTE")
        assert (back.method.routing_key, back.properties.message_id, back.body) == (site.prefix, "m", b"back")
        return
    raise AssertionError("nothing was returned")


def test_transactions(site):
    channel, other = site.channel(confirm=False), site.channel()
    queue = site.queue(other)
    channel.tx_select()
    send(channel, queue, b"rolled back")
    channel.tx_rollback()
    send(channel, queue, b"committed")
    channel.connection.sleep(QUIET)
    holds(other, queue, [])
    channel.tx_commit()
    channel.basic_ack(take(channel, queue, auto_ack=False)[0].delivery_tag)
    channel.tx_rollback()
    channel.close()
    holds(other, queue, [b"committed"])
    refused(other.connection, 406, lambda new: (new.confirm_delivery(), new.tx_select()))


@pytest.mark.sweep(quick=0)
def test_body_sizes(site):
    """Empty, around the frame boundary and 8 MiB, to a reader with smaller frames than the writer's."""
    channel, reader = site.channel(), site.connect(frame_max=8192).channel()
    queue = site.queue(channel)
    for size in 0, 1, 8184, 8185, 131064, 131065, 8 << 20:
        body = random.Random(size).randbytes(size)
        send(channel, queue, body)
        assert take(reader, queue)[2] == body


def test_properties_and_tables(site):
    channel = site.channel()
    queue = site.queue(channel)
    table = {
        "text": "\u961f\u5217", "empty": "", "bytes": b"\x00\xff", "yes": True, "no": False, "none": None, "int": -7,
        "long": 2**40, "decimal": decimal.Decimal("3.14"), "array": [1, "two", [3], {"four": 4}], "table": {"a": {}},
        "time": dt.datetime(2020, 1, 2, 3, 4, 5, tzinfo=dt.UTC),
    }  # fmt: skip
    sent = {
        "content_type": "text/plain",
        "content_encoding": "utf-8",
        "headers": table,
        "delivery_mode": 2,
        "priority": 3,
        "correlation_id": "c",
        "reply_to": "r",
        "expiration": "600000",
        "message_id": "m",
        "timestamp": 1577934245,
        "type": "t",
        "user_id": "guest",
        "app_id": "a",
        "cluster_id": "x",
    }
    channel.basic_publish("", queue, b"full", Props(**sent))
    channel.basic_publish("", queue, b"bare")
    full, bare = take(channel, queue)[1], take(channel, queue)[1]
    for name, value in sent.items():
        assert getattr(full, name) == value
        assert getattr(bare, name) is None


def test_aio_pika_robust_rpc(site):
    """Also the table types that pika does not write: floats, and integers of each width."""
    from aio_pika.patterns import JsonRPC

    async def add(*, a, b):
        return a + b

    async def run():
        async with await aio_pika.connect_robust(site.url()) as connection:
            channel = await connection.channel()
            calls, name = await JsonRPC.create(channel), site.name(site.queues)
            await calls.register(name, add, durable=True, auto_delete=True)
            assert await asyncio.gather(*(calls.call(name, {"a": n, "b": 1}) for n in range(20))) == list(range(1, 21))
            queue = await channel.declare_queue(exclusive=True)
            headers = {"float": 1.5, **{str(n): n for n in (-1, 200, -200, 40000, -40000, 2**31, -(2**62))}}
            await channel.default_exchange.publish(aio_pika.Message(b"", headers=headers), queue.name)
            assert (await queue.get(no_ack=True)).headers == headers

    asyncio.run(run())
