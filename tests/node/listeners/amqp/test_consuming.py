"""Consuming, queue arguments and errors through pika. The expected values are those of RabbitMQ 4.2."""

import datetime as dt
import socket
import time

import pika
import pytest
from pika import exceptions as errors

from tests.node.listeners.amqp.dead_letters import death, with_dead_letters
from tests.node.listeners.amqp.site import (
    PATIENCE,
    counts,
    exactly,
    holds,
    listen,
    numbers,
    private,
    pump,
    refused,
    send,
    take,
    vanishes,
)

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.mark.main_path
def test_nack_and_reject(site):
    """What is requeued comes again in its old place, marked; what is not is gone."""
    channel = site.channel()
    queue = site.queue(channel)
    send(channel, queue, *numbers(5))
    tags = [take(channel, queue, auto_ack=False)[0].delivery_tag for _ in range(4)]
    assert tags == [1, 2, 3, 4]
    channel.basic_reject(3, requeue=False)
    channel.basic_ack(4)
    channel.basic_nack(2, multiple=True, requeue=True)
    counts(channel, queue, 3)
    got = [take(channel, queue) for _ in range(3)]
    assert [(body, method.redelivered) for method, _, body in got] == [(b"0", True), (b"1", True), (b"4", False)]


@pytest.mark.main_path
def test_dropped_connection(site):
    """A worker dies without a word: what it had acknowledged stays done, the rest comes again."""
    channel = site.channel()
    queue = site.queue(channel)
    send(channel, queue, *numbers(3))
    worker = site.channel()
    exactly(worker, listen(worker, queue), 3)
    worker.basic_ack(2)
    worker.connection._impl._transport._sock.shutdown(socket.SHUT_RDWR)
    got = listen(channel, queue)
    assert (exactly(channel, got, 2), [method.redelivered for method, _, _ in got]) == ([b"0", b"2"], [True, True])


@pytest.mark.main_path
def test_prefetch(site):
    """The limit is each consumer's own, and an acknowledgement makes room."""
    channel = site.channel()
    one, two = site.queue(channel), site.queue(channel)
    send(channel, one, *numbers(10))
    send(channel, two, *numbers(10))
    channel.basic_qos(prefetch_count=3)
    first = listen(channel, one)
    exactly(channel, first, 3)
    exactly(channel, listen(channel, two), 3)
    channel.basic_ack(2, multiple=True)
    assert exactly(channel, first, 5) == numbers(5)
    counts(channel, one, 5)


def test_prefetch_global(site):
    """A limit for the whole channel, raised while a consumer runs."""
    channel = site.channel()
    one, two = site.queue(channel), site.queue(channel)
    send(channel, one, *numbers(5))
    send(channel, two, *numbers(5))
    channel.basic_qos(prefetch_count=3, global_qos=True)
    got = []
    for queue in one, two:
        channel.basic_consume(queue, lambda _, *message: got.append(message))
    exactly(channel, got, 3)
    channel.basic_qos(prefetch_count=7, global_qos=True)
    exactly(channel, got, 7)


def test_recover_purge_delete(site):
    """Purge spares what is unacknowledged; recover brings that back; delete tells what it took."""
    channel = site.channel()
    queue = site.queue(channel)
    send(channel, queue, *numbers(4))
    assert take(channel, queue, auto_ack=False)[0].message_count == 3
    assert channel.queue_purge(queue).method.message_count == 3
    channel.basic_recover(requeue=True)
    counts(channel, queue, 1)
    refused(channel.connection, 406, lambda new: new.queue_delete(queue, if_empty=True))
    assert channel.queue_delete(queue).method.message_count == 1
    assert channel.queue_delete(queue).method.message_count == 0
    assert channel.queue_declare(queue, durable=True).method.message_count == 0


def test_single_active_consumer(site):
    channel, first, second = site.channel(), site.channel(), site.channel()
    queue = site.queue(channel, {"x-single-active-consumer": True})
    active, waiting = listen(first, queue, auto_ack=True), listen(second, queue, auto_ack=True)
    send(channel, queue, *numbers(4))
    assert (exactly(first, active, 4), exactly(second, waiting, 0)) == (numbers(4), [])
    first.close()
    send(channel, queue, b"next")
    assert exactly(second, waiting, 1) == [b"next"]


def test_short_lived_queues(site):
    """Exclusive goes with its connection, auto-delete with its last consumer or binding, x-expires when unused."""
    owner, other = site.channel(), site.connect()
    exclusive, exchange = private(owner), site.exchange(owner, "fanout", auto_delete=True)
    owner.queue_bind(exclusive, exchange)
    automatic = owner.queue_declare(site.name(site.queues), durable=True, auto_delete=True).method.queue
    listen(owner, automatic)
    expiring = site.queue(owner, {"x-expires": 500})
    owner.connection.close()
    time.sleep(0.6)  # looking at it would count as use
    for queue in exclusive, automatic, expiring:
        vanishes(other, lambda channel, queue=queue: channel.queue_declare(queue, passive=True))
    vanishes(other, lambda channel: channel.exchange_declare(exchange, passive=True))


@pytest.mark.main_path
def test_dead_letter(site):
    channel = site.channel()
    queue, dead = with_dead_letters(site, channel, {})
    send(channel, queue, b"bad", headers={"mine": 1})
    channel.basic_reject(take(channel, queue, auto_ack=False)[0].delivery_tag, requeue=False)
    method, properties, body = take(channel, dead)
    assert (body, method.routing_key, death(properties)) == (b"bad", dead, ("rejected", queue, 1))
    headers, first = properties.headers, properties.headers["x-death"][0]
    assert (first["exchange"], first["routing-keys"], type(first["time"])) == ("", [queue], dt.datetime)
    assert (headers["mine"], headers["x-first-death-reason"], headers["x-first-death-queue"]) == (1, "rejected", queue)
    holds(channel, queue, [])


def test_time_to_live(site):
    """The queue's or the message's, whichever is less, with no consumer to set it off."""
    channel = site.channel()
    queue, dead = with_dead_letters(site, channel, {"x-message-ttl": 500})
    send(channel, queue, b"own", expiration="100")
    send(channel, queue, b"queue's")
    _, properties, body = take(channel, dead)
    assert (body, death(properties), properties.expiration) == (b"own", ("expired", queue, 1), None)
    assert properties.headers["x-death"][0]["original-expiration"] == "100"
    assert take(channel, dead)[2] == b"queue's"
    holds(channel, queue, [])


def test_delivery_limit(site):
    """A limit of 2 allows three deliveries."""
    channel = site.channel()
    queue, dead = with_dead_letters(site, channel, {"x-queue-type": "quorum", "x-delivery-limit": 2})
    send(channel, queue, b"poison")
    for earlier in range(3):
        method, properties, _ = take(channel, queue, auto_ack=False)
        assert (properties.headers or {}).get("x-delivery-count", 0) == earlier
        channel.basic_reject(method.delivery_tag, requeue=True)
    assert death(take(channel, dead)[1]) == ("delivery_limit", queue, 1)


def test_priority(site):
    """Highest first, in order within a level; above the maximum is the maximum, none is 0."""
    channel = site.channel()
    queue = site.queue(channel, {"x-max-priority": 5})
    for body, level in (b"a", None), (b"b", 1), (b"c", 5), (b"d", 200), (b"e", 1), (b"f", 0):
        send(channel, queue, body, priority=level)
    holds(channel, queue, [b"c", b"d", b"b", b"e", b"a", b"f"])


def test_error_404(site):
    connection, missing = site.connect(), site.prefix
    refused(connection, 404, lambda channel: channel.queue_declare(missing, passive=True))
    refused(connection, 404, lambda channel: channel.exchange_declare(missing, passive=True))
    refused(connection, 404, lambda channel: listen(channel, missing))
    refused(connection, 404, lambda channel: channel.basic_get(missing))
    refused(connection, 404, lambda channel: channel.queue_bind(private(channel), missing, "k"))
    refused(connection, 404, lambda channel: channel.basic_publish(missing, "k", b""))


def test_error_406(site):
    channel = site.channel()
    queue, exchange = site.queue(channel, {"x-message-ttl": 60000}), site.exchange(channel, "direct")
    channel.queue_declare(queue, durable=True, arguments={"x-message-ttl": 60000, "unknown": 1})
    for deed in (
        lambda new: new.queue_declare(queue, durable=True),
        lambda new: new.queue_declare(queue, durable=True, auto_delete=True, arguments={"x-message-ttl": 60000}),
        lambda new: new.exchange_declare(exchange, "fanout"),
        lambda new: site.queue(new, {"x-message-ttl": -1}),
        lambda new: new.basic_ack(99),
        lambda new: send(new, queue, b"", expiration="soon"),
        lambda new: send(new, queue, b"", user_id="somebody else"),
    ):
        refused(channel.connection, 406, deed)


def test_handshake(site):
    """The capabilities that clients ask for; a wrong password is 403, an unknown virtual host 530."""
    connection = site.connect()
    for name in "basic_nack", "consumer_cancel_notify", "exchange_exchange_bindings", "publisher_confirms":
        assert getattr(connection, name + "_supported")
    for code, options in (
        (403, {"credentials": pika.PlainCredentials("guest", "wrong")}),
        (530, {"virtual_host": site.prefix}),
    ):
        with pytest.raises(errors.AMQPConnectionError, match=str(code)):
            site.connect(**options)
    with socket.create_connection(site.address(), PATIENCE) as raw:
        raw.sendall(b"AMQP\x00\x00\x08\x07")
        answer = raw.recv(8, socket.MSG_WAITALL)  # the header of some version that it does speak
        assert (answer[:4], len(answer)) == (b"AMQP", 8)


def test_heartbeats(site):
    """An idle client that beats stays; one that falls silent is dropped, and its message goes to another."""
    queue = site.queue(sender := site.channel())  # first, since pika beats only on the connection that is in use
    send(sender, queue, b"held")
    channel, silent = site.connect(heartbeat=1).channel(), site.connect(heartbeat=1).channel()
    take(silent, queue, auto_ack=False)
    got = listen(channel, queue)
    pump(channel, lambda: got, "the silent client to be dropped")
    assert (got[0][2], got[0][0].redelivered) == (b"held", True)
    counts(channel, queue, 0)
