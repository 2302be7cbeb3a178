"""Policies, delayed exchanges, priorities and other behaviour of RabbitMQ 4, on a simulated cluster."""

import random
import re
from dataclasses import replace

import pytest

from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.metadata.amqp_topology import Topology
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.node.telemetry.names import Names
from quorumlog.node.telemetry.queues import survey_queues
from quorumlog.proto.amqp_fields import decode_table, encode_properties, encode_table
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp import NUMBERS, change, set_policy, with_queue
from tests.simulation.scenes import founded, leader, others

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

QUORUM = {"x-queue-type": "quorum"}


def declare_delayed(client, auto_delete=False):
    flags, arguments = (False, True, auto_delete, False, False), encode_table({"x-delayed-type": "direct"})
    return client.call(Method.EXCHANGE_DECLARE, "x", "x-delayed-message", *flags, arguments)


def delay(client, ms, *bodies):
    client.publish(*bodies, exchange=b"x", properties=encode_properties({"headers": encode_table({"x-delay": ms})}))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(8))
def test_after_any_changes_each_queue_has_its_best_policy(seed):
    world, rng, policies, declared = founded(seed), random.Random(seed), {}, {}
    client = AmqpClient(world, world.nodes[1]).open()
    catalogue = client.broker.catalogue
    for _ in range(60):
        name, step = rng.choice(["a", "ab", "b", "ba", "c"]), rng.random()
        if step < 0.25:
            arguments = declared.setdefault(name, rng.choice([{}, {"x-max-length": 5}]))
            assert client.declare(name, arguments=arguments).queue == name
        elif step < 0.6:
            policies.pop(name, None)
            assert not change(client, delete_policy=name)
        else:
            priority, pattern, length = rng.randrange(3), rng.choice(["a", "^b", "^(?!a).*"]), rng.randrange(10)
            policies[name] = -priority, name, pattern, length
            assert not set_policy(client, {"max-length": length}, name, pattern=pattern, priority=priority)
        for queue, arguments in declared.items():
            best = sorted(one for one in policies.values() if re.search(one[2], queue))[:1]
            wanted, stored = (
                min([*arguments.values(), *(one[3] for one in best)], default=None),
                catalogue.queues[queue].policy,
            )
            assert decode_table(catalogue.amqp.queues["/", queue].arguments).get("x-max-length") == wanted
            assert (stored.max_length if stored.HasField("max_length") else None) == wanted
        assert Topology(catalogue.amqp.stored()).describe() == catalogue.amqp.describe()


def test_the_queue_type_decides_which_policy_matches_and_whose_overflow_wins():
    _, client, _ = with_queue(arguments={"x-overflow": "drop-head"})
    client.declare("q", arguments={"x-overflow": "drop-head", **QUORUM})
    catalogue = client.broker.catalogue
    set_policy(client, {"max-length": 9, "overflow": "reject-publish"}, "low")
    assert [catalogue.queues[name].policy.drop_head for name in "tq"] == [True, False]
    for keys, apply_to, lengths in (
        ({"delivery-limit": 3}, "all", [9, 1]),
        ({"queue-mode": "lazy"}, "queues", [1, 9]),
        ({"dead-letter-strategy": "at-least-once"}, "classic_queues", [1, 9]),
    ):
        assert not set_policy(client, {"max-length": 1, **keys}, priority=1, apply_to=apply_to)
        assert [catalogue.queues[name].policy.max_length for name in "tq"] == lengths


@pytest.mark.sweep(quick=0)
def test_a_policy_raises_the_time_out_of_a_running_consumer_and_expires_an_idle_queue():
    world = founded()
    world.nodes[1].broker.config = replace(world.nodes[1].broker.config, amqp_consumer_timeout_seconds=2)
    client = AmqpClient(world, world.nodes[1]).open()
    client.declare()
    client.consume()
    client.publish(b"slow")
    set_policy(client, {"consumer-timeout": 60_000})
    world.run(4)
    assert (client.bodies(1), client.methods) == ([b"slow"], [])
    set_policy(client, {"expires": 500})
    assert "after 2000 ms" in client.next().reply_text
    world.run_until(lambda: not client.broker.catalogue.queues, 20, "the queue stays")


def test_a_consumer_sets_its_own_time_out_unless_a_policy_does():
    world = founded()
    world.nodes[1].broker.config = replace(world.nodes[1].broker.config, amqp_consumer_timeout_seconds=2)
    client = AmqpClient(world, world.nodes[1]).open()
    client.declare()
    for wrong in 0, -1, "60000", True:
        other, table = AmqpClient(world, world.nodes[1]).open(), encode_table({"x-consumer-timeout": wrong})
        assert other.call(Method.BASIC_CONSUME, "t", b"", False, False, False, False, table).reply_code == 406
    client.consume(arguments={"x-consumer-timeout": 60_000})
    client.publish(b"slow")
    world.run(4)
    assert (client.bodies(1), client.methods) == ([b"slow"], [])
    set_policy(client, {"consumer-timeout": 3000})
    assert "after 3000 ms" in client.next().reply_text


@pytest.mark.sweep(quick=1)
@pytest.mark.main_path
@pytest.mark.parametrize("crash_after", [0.5, 2.1])
def test_delayed_messages_survive_their_leader_and_take_the_bindings_of_their_time(crash_after):
    world, first, _ = with_queue()
    declare_delayed(first)
    doomed = leader(world, topic="amq.delayed.x")
    writer, reader = (AmqpClient(world, node).open() for node in others(world, doomed))
    reader.consume()
    writer.call(Method.CONFIRM_SELECT, False)
    for number, body in enumerate(NUMBERS):
        delay(writer, 2000 + 10 * number, body)
    world.run_until(lambda: len(writer.confirmed) == len(NUMBERS), 5, "no confirms")
    writer.call(Method.QUEUE_BIND, "t", "x", b"t", False, b"")
    world.run(crash_after)
    assert bool(reader.deliveries) == (crash_after > 2)
    doomed.crash()
    world.run_until(lambda: set(reader.bodies(0)) == set(NUMBERS), 30, "some are lost")
    assert crash_after > 2 or reader.bodies(0) == NUMBERS


def test_a_due_message_waits_for_a_full_queue_and_the_store_goes_with_its_exchange():
    world, writer, reader = with_queue(arguments={"x-max-length": 1, "x-overflow": "reject-publish"})
    declare_delayed(writer, auto_delete=True)
    writer.call(Method.QUEUE_BIND, "t", "x", b"t", False, b"")
    delay(writer, 10, *NUMBERS[:3])
    world.run(1.5)
    reader.consume()
    assert sorted(reader.bodies(3)) == NUMBERS[:3]
    writer.call(Method.QUEUE_UNBIND, "t", "x", b"t", b"")
    world.run_until(lambda: list(writer.broker.catalogue.queues) == ["t"], 10, "the delay queue stays")


def test_due_messages_overflow_into_the_dead_letter_exchange():
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "t"}
    _, writer, reader = with_queue()
    writer.declare("full", arguments={"x-max-length": 1, "x-overflow": "reject-publish-dlx", **route})
    declare_delayed(writer)
    writer.call(Method.QUEUE_BIND, "full", "x", b"t", False, b"")
    delay(writer, 10, *NUMBERS[:3])
    reader.consume()
    assert reader.bodies(2) == NUMBERS[1:3]


@pytest.mark.sweep(quick=0)
def test_a_blocked_delayed_exchange_is_not_reported_as_dead_letters_or_an_unused_queue(monkeypatch):
    monkeypatch.setattr("quorumlog.node.queues.eviction.DYING_MAX", 1)
    monkeypatch.setattr("quorumlog.node.broker.queues.findings.OLD_MS", 0)
    world, writer, _ = with_queue(arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
    declare_delayed(writer)
    writer.call(Method.QUEUE_BIND, "t", "x", b"t", False, b"")
    delay(writer, 10, *NUMBERS[:3])
    world.run(3)
    broker = leader(world, topic=(name := "amq.delayed.x")).broker
    (finding,) = [one for one in broker.parts.reporting.status().findings if name in one.subject]
    assert "delayed exchange" in finding.message
    survey_queues(broker, Names(200), sample := Sample())
    assert [sample.numbers[Metric.QUEUE_MESSAGES][name, state] for state in ("ready", "dead")] == [3, 0]
    assert sample.numbers[Metric.QUEUE_OUTCOMES] == {(name, "due"): 1}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("by_get", [False, True])
def test_a_quorum_queue_delivers_two_urgent_messages_for_each_normal_one(by_get):
    world, writer, reader = with_queue(arguments=QUORUM)
    for priority in 0, 4, 1, 2, 3, 5, 9, 200, 6, 7, 8, 10:
        writer.publish(b"%d" % priority, properties=encode_properties({"priority": bytes([priority])}))
    world.run(1.5)
    for _ in range(12 * by_get):
        reader.send(Method.BASIC_GET, "t", True)
    reader.consume()
    assert list(map(int, reader.bodies(12))) == [5, 9, 0, 200, 6, 4, 7, 8, 1, 10, 2, 3]


def test_a_consumer_gets_only_what_higher_priorities_have_no_room_for():
    world, low, high = with_queue()
    low.consume(arguments={"x-priority": -1})
    high.consume(prefetch=3)
    world.run(0.2)
    low.publish(*NUMBERS[:5])
    assert (high.bodies(3), low.bodies(2)) == (NUMBERS[:3], NUMBERS[3:5])


def test_a_higher_priority_becomes_the_single_active_consumer_after_the_last_ack():
    world, low, high = with_queue(arguments={"x-single-active-consumer": True, **QUORUM})
    low.consume()
    low.publish(b"first")
    low.bodies(1)
    high.consume(arguments={"x-priority": 5})
    low.publish(b"second")
    world.run(0.5)
    assert not high.deliveries
    low.send(Method.BASIC_ACK, 1, False)
    assert (high.bodies(1), low.bodies(1)) == ([b"second"], [b"first"])


def test_in_a_classic_queue_priority_chooses_only_the_successor_of_the_active_consumer():
    world, low, high = with_queue(arguments={"x-single-active-consumer": True})
    for priority, client in enumerate((low, AmqpClient(world, low.node).open(), high)):
        client.consume(arguments={"x-priority": priority})
    low.publish(b"job")
    assert low.bodies(1) == [b"job"]
    low.call(Method.CHANNEL_CLOSE, 200, b"", 0, 0)
    assert high.bodies(1) == [b"job"]


def test_answers_have_rabbitmqs_order_and_name_the_failing_method():
    world, client, _ = with_queue()
    client.consume()
    assert client.call(Method.CONNECTION_UPDATE_SECRET, b"new", b"why").name == "Connection.UpdateSecretOk"
    assert client.call(Method.QUEUE_DELETE, "t", False, False, False).name == "Queue.DeleteOk"
    assert client.next().name == "Basic.Cancel"
    (lost := AmqpClient(world, client.node)).log_in()
    lost.send(Method.CONNECTION_TUNE_OK, 0, 0, 0)
    closes = (
        client.call(Method.BASIC_PUBLISH, b"", b"t", False, True),
        lost.call(Method.CONNECTION_OPEN, "no", b"", False),
    )
    assert [(one.reply_code, one.class_id, one.method_id) for one in closes] == [(540, 60, 40), (530, 10, 40)]
