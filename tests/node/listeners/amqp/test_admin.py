"""The topology through gRPC, policies, and the exchange types that RabbitMQ has as plugins."""

import json
import random
from collections import Counter

import pytest
from pika import BasicProperties as Props

import quorumlog
from tests.harness.programs import InProcessProgram
from tests.harness.waiting import WAIT, until
from tests.node.listeners.amqp.site import Site, counts, holds, numbers, refused, send, take

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def amqp(cluster):
    return cluster.native.amqp


def named(items, name):
    (found,) = [one for one in items if one.name == name]
    return found


@pytest.mark.sweep(quick=0)
def test_describe_says_that_only_other_workers_get_the_backoff(cluster, site):
    def has_note(name):
        lines = InProcessProgram(cluster.bootstrap).lines("queue", "describe", name)
        return any(line.startswith("note ") for line in lines)

    channel = site.channel()
    queue = site.name(site.queues)
    channel.queue_declare(queue, durable=True, arguments={"x-queue-type": "quorum"})
    cluster.native.queues.alter(queue, backoff="1h")
    channel.basic_publish("", queue, b"job")
    for _ in range(2):
        channel.basic_nack(until(lambda: channel.basic_get(queue)[0], "a delivery").delivery_tag)
    with cluster.native.worker(queue) as worker:
        worker.get(timeout=WAIT).nack().result(WAIT)
    assert cluster.native.queues.describe(queue).delayed == 1
    plain = f"{queue}-plain"
    cluster.native.queues.create(plain)
    assert has_note(queue)
    assert not has_note(plain)
    tag = channel.basic_consume(plain, lambda *_: None)
    until(lambda: has_note(plain), "the note for a queue with an AMQP consumer")
    channel.basic_cancel(tag)
    cluster.native.queues.delete(plain)


def test_grpc_and_amqp_clients_share_one_topology(site, amqp):
    channel, queue, exchange = site.channel(), site.name(site.queues), site.name(site.exchanges)
    arguments = {"x-queue-type": "classic", "x-max-length": 5, "note": [1.5]}
    assert [amqp.declare_queue(queue, arguments=arguments) for _ in "12"] == [True, False]
    assert [amqp.declare_exchange(exchange, "headers", arguments={"a": 1}) for _ in "12"] == [True, False]
    channel.queue_declare(queue, durable=True, arguments={"x-max-length": 5, "x-consumer-timeout": 1})
    channel.queue_bind(queue, exchange, "", wanted := {"n": 1, "region": "eu"})
    assert not amqp.bind(exchange, queue, arguments=wanted)
    found = named(amqp.describe().queues, queue)
    assert (found.declared_arguments, found.arguments) == (arguments, {"x-max-length": 5})
    assert named(amqp.describe().exchanges, exchange).arguments == {"a": 1}
    for n in 1, 1, 2:
        properties = {"headers": {"n": n, "region": b"eu"}, "message_id": "m"}
        assert amqp.publish(exchange, "", b"x", properties=properties) == (n == 1)
    assert (take(channel, queue)[1].message_id, amqp.purge_queue(queue)) == ("m", 1)
    for code, call in (
        (406, lambda: amqp.declare_queue(queue, arguments=arguments | {"x-queue-mode": "lazy"})),
        (406, lambda: amqp.declare_queue("n" * 256)),
        (403, lambda: amqp.declare_queue("amq.delayed.x")),
        (404, lambda: amqp.declare_queue("q", vhost="missing")),
        (404, lambda: amqp.publish("missing", "", b"")),
        (406, lambda: amqp.declare_exchange("x", "x-delayed-message")),
        (406, lambda: amqp.set_policy("p", "(", {"expires": 1})),
        (406, lambda: amqp.set_policy("p", "x", {"ha-mode": "all"})),
        (406, lambda: amqp.set_policy("p", "x", {"max-length": "1"})),
    ):
        with pytest.raises(quorumlog.AmqpRefused) as refusal:
            call()
        assert refusal.value.reply_code == code
    for existed in True, False:
        assert amqp.unbind(exchange, queue, arguments=wanted) == existed
        assert amqp.delete_queue(queue) == amqp.delete_exchange(exchange) == existed


def test_a_virtual_host_has_a_default_queue_type(site, amqp):
    amqp.create_vhost(vhost := site.prefix, default_queue_type="quorum")
    channel = site.connect(virtual_host=vhost).channel()
    for arguments in None, {"x-queue-type": "quorum"}, None:
        channel.queue_declare("a", durable=True, arguments=arguments)
    channel.queue_declare("b", exclusive=True)
    assert [one.type for one in amqp.describe().queues if one.vhost == vhost] == ["quorum", "classic"]


@pytest.mark.parametrize("exclusive", [False, True])
def test_a_policy_changes_an_existing_queue_until_it_is_deleted(site, amqp, exclusive):
    channel, queue = site.channel(), site.name(site.queues)
    dead, declared = site.queue(channel), {"exclusive": exclusive, "arguments": {"x-max-length": 4}}
    channel.queue_declare(queue, **declared)
    send(channel, queue, *numbers(3))
    amqp.set_policy(queue, queue, {"max-length": 1, "dead-letter-exchange": "", "dead-letter-routing-key": dead})
    holds(channel, dead, numbers(2))
    channel.queue_declare(queue, **declared)
    assert amqp.delete_policy(queue)
    send(channel, queue, *numbers(7, 3))
    counts(channel, queue, 4)
    holds(channel, dead, [])


def test_policies_on_the_command_line(site, cluster):
    def cli(*words):
        return InProcessProgram(cluster.bootstrap).run("amqp", *words).stdout

    channel = site.channel()
    queue, exchange = site.queue(channel), site.exchange(channel, "direct")
    channel.queue_bind(queue, "amq.fanout")
    words = "spare", site.prefix, '{"alternate-exchange": "amq.fanout"}', "--apply-to=exchanges", "--output=json"
    assert json.loads(cli("set-policy", *words)) == {"set": "spare", "queues": [], "exchanges": [exchange]}
    assert "amq.fanout" in cli("policies")
    channel.exchange_declare(exchange, "direct")
    channel.basic_publish(exchange, "", b"kept")
    code = json.loads(cli("delete-policy", "spare", "--dry-run", "--output=json"))["confirm"]
    cli("delete-policy", "spare", "--confirm", code)
    channel.basic_publish(exchange, "", b"dropped")
    holds(channel, queue, [b"kept"])


@pytest.mark.parametrize("arguments", [{}, {"hash-header": "h"}, {"hash-property": "message_id"}])
def test_a_hash_exchange_keeps_each_value_in_one_queue(site, arguments):
    channel = site.channel()
    exchange = site.exchange(channel, "x-consistent-hash", arguments=arguments)
    for queue in (queues := [f"hashed-{n}-{''.join(arguments)}" for n in "ab"]):
        channel.queue_declare(queue, exclusive=True)
        channel.queue_bind(queue, exchange, "1")
    for value in "abcdefghijkl" * 2:
        properties = Props(headers={"h": value}) if "hash-header" in arguments else Props(message_id=value)
        channel.basic_publish(exchange, "" if arguments else value, value, properties)
    first, second = (Counter(iter(lambda one=one: channel.basic_get(one, True)[2], None)) for one in queues)
    assert ({*first.values()}, {*second.values()}, len(first) + len(second)) == ({2}, {2}, 12)
    refused(channel.connection, 406, lambda new: new.queue_bind(queues[0], exchange, "0"))


def test_a_delayed_exchange_takes_each_form_of_delay(site, amqp, cluster):
    channel = site.channel()
    exchange = site.exchange(channel, "x-delayed-message", arguments={"x-delayed-type": "topic"})
    channel.queue_bind(queue := site.queue(channel), exchange, "a.*")
    channel.basic_publish(exchange, "a.b", b"much later", Props(headers={"x-delay": 2**32 - 1}))
    for given, seen in (20, -20), ("20", -20), (20.5, -20), (-5, -5), ("soon", "soon"), (2**32, 2**32):
        amqp.publish(exchange, "a.b", b"", properties={"headers": {"x-delay": given}})
        method, properties, _ = take(channel, queue)
        assert (method.exchange, method.routing_key, properties.headers) == (exchange, "a.b", {"x-delay": seen})
    holder = named(amqp.describe().exchanges, exchange).stored_as
    refused(channel.connection, 404, lambda new: new.basic_get(holder))
    channel.exchange_delete(exchange)
    assert holder not in [one.name for one in cluster.native.queues.list()]


@pytest.mark.sweep(quick=0)  # on a busy machine, copying it makes three nodes miss each other's heartbeats
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_body_of_16_mib_is_delayed_delivered_and_dead_lettered(make_cluster, request, nodes):
    site = Site.of(make_cluster(nodes, bare=False).up())
    request.addfinalizer(site.clean)
    channel, body = site.channel(), random.Random(1).randbytes(16 << 20)
    dead = channel.queue_declare("", exclusive=True).method.queue
    queue = site.queue(channel, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead})
    exchange = site.exchange(channel, "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    channel.queue_bind(queue, exchange)
    channel.basic_publish(exchange, "", body, Props(headers={"x-delay": 1, "pad": "p" * 60_000}))
    channel.basic_reject(take(channel, queue, auto_ack=False)[0].delivery_tag, requeue=False)
    assert hash(take(channel, dead)[2]) == hash(body)
    refused(channel.connection, 406, lambda new: new.basic_publish("", queue, body + b"!"))
