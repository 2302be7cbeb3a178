"""Fair queues on a simulated cluster: where their settings go, and what AMQP consumers hold of them."""

from datetime import UTC, datetime, timedelta

import pytest

from quorumlog.chaos.sim.clients.amqp.client import publish_frames
from quorumlog.node.amqp.fair_prefetch import AHEAD_MIN, MODEST_PREFETCH_MAX
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_properties, encode_table
from quorumlog.proto.names import ROCKETMQ_GROUP, group_queue_name
from tests.simulation.helpers.amqp import change, set_policy, with_queue
from tests.simulation.helpers.amqp_methods import basic_ack, basic_consume
from tests.simulation.helpers.queues import call, stats
from tests.simulation.scenes import leader, restart, with_topic

pytestmark = [pytest.mark.simulated, pytest.mark.slow]


def alter(world, name="t", **policy):
    request = pb.AlterQueueRequest(name=name, policy=policy, fields=list(policy))
    return call(world, world.nodes[1], "change_queue", request).error


def settings(world):
    policy = leader(world).broker.catalogue.queues["t"].policy
    return policy.fair_by_key, policy.max_running_per_key


def publish(client, key, count, expiration=None, **headers):
    others = {"expiration": expiration} if expiration else {}
    properties = encode_properties({"headers": encode_table({"ql-key": key, **headers}), **others})
    client.feed(*publish_frames(str(key).encode(), properties=properties) * count)
    client.world.run(0.1)


def work_in_order(client, first, count, seconds):
    """Ack these deliveries one by one, each after `seconds`. Returns the most that the client has held."""
    held = []
    for tag in range(first, first + count):
        client.bodies(tag)
        client.world.run(seconds)
        held.append(len(client.deliveries) - tag + 1)
        client.send(*basic_ack(tag))
    return max(held)


@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_the_settings_of_a_declared_queue_outlast_declarations_policies_and_restarts(kind):
    world, client, _ = with_queue(arguments=(arguments := {"x-queue-type": kind}))
    assert alter(world, max_running_per_key=2).code == pb.INVALID_CONFIG
    assert not alter(world, fair_by_key=True, max_running_per_key=2).code
    assert "max_running_per_key=None" in alter(world, fair_by_key=False).hint
    assert client.declare(arguments=arguments).queue == "t"
    assert not set_policy(client, {"max-length": 5})
    assert not change(client, delete_policy="p")
    for node in world.nodes.values():
        restart(world, node)
    assert settings(world) == (True, 2)


def test_a_policy_makes_replicated_queues_fair():
    world, client, _ = with_queue()
    for wrong in {"fair-by": True}, {"max-running-per-key": 2}, {"fair-by": "key", "max-running-per-key": 0}:
        assert set_policy(client, wrong)
    assert not set_policy(client, {"fair-by": "key", "max-running-per-key": 2})
    assert settings(world) == (True, 2)
    client.declare("replies", exclusive=True)
    assert client.call(*basic_consume("replies", b"r", no_ack=True)).name == "Basic.ConsumeOk"
    assert not set_policy(client, {"fair-by": "key"})
    assert not alter(world, max_running_per_key=3).code
    assert change(client, delete_policy="p")  # the limit would be left without fairness
    assert not alter(world, max_running_per_key=0).code
    assert not change(client, delete_policy="p")
    assert settings(world) == (False, 0)
    for node in world.nodes.values():
        node.broker.catalogue.feature_level = FeatureLevel.RELEASE_0_8
    assert alter(world, fair_by_key=True).code == pb.UNSUPPORTED_VERSION
    assert set_policy(client, {"fair-by": "key"}, pattern="^later$")


@pytest.mark.parametrize(
    ("group_type", "is_ordered", "code"),
    [("share", True, 0), ("share", False, pb.INVALID_CONFIG), (ROCKETMQ_GROUP, True, pb.INVALID_CONFIG)],
)
def test_of_the_queues_of_groups_only_that_of_consume_streams_can_be_fair(group_type, is_ordered, code):
    world, _ = with_topic()
    name = group_queue_name(group_type, "g", "t")
    policy = pb.QueuePolicy(follows_retention=True, ordered_by_key=is_ordered, dead_letters="")
    request = pb.CreateQueueRequest(name=name, topic="t", group="g", group_type=group_type, policy=policy)
    assert not call(world, world.nodes[1], "change_queue", request).error.code
    assert alter(world, name, fair_by_key=True).code == code


@pytest.mark.parametrize(("prefetch", "is_fair_first"), [(5000, True), (0, False)])
def test_a_late_key_overtakes_whatever_prefetch_a_consumer_asks_for(prefetch, is_fair_first):
    world, writer, reader = with_queue()
    alter(world, fair_by_key=is_fair_first)
    reader.consume(prefetch=prefetch)
    world.run(0.1)
    alter(world, fair_by_key=True)
    publish(writer, 1, 300)
    assert work_in_order(reader, 1, 10, 0.1) < 2 * AHEAD_MIN
    publish(writer, 2, 3)
    work_in_order(reader, 11, 2 * AHEAD_MIN, 0.1)
    assert reader.bodies(0)[: 10 + 2 * AHEAD_MIN].count(b"2") == 3
    assert not any(redelivered for _, redelivered, _ in reader.deliveries)
    alter(world, fair_by_key=False)
    world.run(1)
    assert len(reader.deliveries) == 303


def test_a_consumer_that_acks_in_batches_waits_only_for_its_first():
    world, writer, reader = with_queue()
    alter(world, fair_by_key=True)
    publish(writer, "a", 150)
    reader.consume()
    reader.bodies(50)
    for last in 50, 100:
        reader.send(*basic_ack(last, multiple=True))
        world.run(0.3)
        assert len(reader.deliveries) >= last + 50


@pytest.mark.parametrize(("prefetch", "held", "warning_count"), [(0, MODEST_PREFETCH_MAX, 1), (250, 250, 0)])
def test_a_consumer_that_acks_nothing_gets_no_more_than_a_modest_limit_or_its_own(prefetch, held, warning_count):
    world, writer, reader = with_queue()
    alter(world, fair_by_key=True)
    publish(writer, "a", 300)
    reader.consume(prefetch=prefetch)
    world.run(15)
    assert len(reader.deliveries) == held
    assert sum("basic.qos" in warning for warning in reader.warnings) == warning_count


def test_a_consumer_without_acks_gets_the_keys_in_turn_and_is_refused_only_by_a_limit_on_keys():
    world, writer, reader = with_queue()
    alter(world, fair_by_key=True)
    publish(writer, "a", 200)
    publish(writer, "b", 3)
    assert reader.call(*basic_consume("t", b"c", no_ack=True)).name == "Basic.ConsumeOk"
    assert reader.bodies(203)[:10].count(b"b") == 3
    world.run(1)
    assert (stats(world).leased, stats(world).ready, reader.warnings) == (0, 0, [])
    alter(world, max_running_per_key=1)
    publish(writer, "a", 3)
    reader.bodies(206)
    assert sum("max_running_per_key" in warning for warning in reader.warnings) == 1
    assert writer.call(*basic_consume("t", b"c", no_ack=True)).reply_code == 406


def test_celery_tasks_wait_for_their_time_in_the_queue_and_not_within_the_limit_of_their_key():
    world, writer, reader = with_queue()
    alter(world, fair_by_key=True, max_running_per_key=1)
    reader.connection._client.product = "py-amqp"
    due = datetime.fromtimestamp(reader.broker.clock.wall_ms() / 1000 + 4, UTC)
    publish(writer, "a", 2, task="later", eta=due.isoformat())
    expires = due + timedelta(seconds=56)
    publish(writer, "a", 1, expiration=b"60000", task="later", eta=due.isoformat(), expires=expires.isoformat())
    publish(writer, "b", 1, task="odd", eta="soon")
    publish(writer, "c", 1, expiration=b"4000", task="at its end", eta=due.isoformat(), expires=due.isoformat())
    publish(writer, "a", 1, task="now", eta=None)
    reader.consume(prefetch=4)
    world.run(2)
    assert (sorted(reader.bodies(0)), stats(world).delayed) == ([b"a", b"b", b"c"], 3)
    reader.send(Method.BASIC_ACK, 3, True)
    reader.bodies(4)
    assert abs(reader.broker.clock.wall_ms() / 1000 - due.timestamp()) < 1
    work_in_order(reader, 4, 3, 0.01)
    assert not any(redelivered for _, redelivered, _ in reader.deliveries)
