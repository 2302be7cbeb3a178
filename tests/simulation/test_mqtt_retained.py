"""Retained messages at their limit, across keepers, and on a mirror, under virtual time."""

import pytest

from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.node.api.mirror import MirrorApi
from quorumlog.node.api.mqtt import delivering
from quorumlog.node.metadata.mqtt_topics import NEW_CONFIGS
from quorumlog.node.mqtt.wire import Reason
from quorumlog.node.util.drops import Drop
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.internal_pb2 import TopicMirror, UpdateMirror
from quorumlog.proto.rows import rows_to_batch
from tests.simulation.helpers.mirror import change
from tests.simulation.mqtt_client import MqttClient
from tests.simulation.mqtt_scene import Fleet, limit_retained_memory, retained_record
from tests.simulation.scenes import leader, replica_of, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def test_large_payloads_stay_on_disk_and_outlive_the_log(fleet, monkeypatch):
    limit_retained_memory(monkeypatch, 50_000)
    writer = fleet.client(1).connect()
    payloads = [bytes([number]) * 40_000 for number in range(10)]
    for number, payload in enumerate(payloads):
        assert writer.publish(f"maps/{number}", payload, retain=True) == Reason.SUCCESS
    fleet.world.run(0.2)
    assert fleet.nodes[1].broker.parts.mqtt.hub.retained.total.size_bytes < 25_000
    # All payloads together may take eight times the memory limit, which these ten have reached.
    assert writer.publish("maps/more", payloads[0], retain=True) == Reason.QUOTA_EXCEEDED
    assert fleet.client(1).connect().subscribe("maps/+").take_payloads() == payloads
    fleet.set_retention(1)
    fleet.world.run_until(lambda: fleet.replica.log_start_offset == 10, 30, "no trim")
    fleet.world.run(3)
    for node in 1, 2:  # node 2 has had no client yet, so it loads them only now
        assert fleet.client(node).connect().subscribe("maps/+").take_payloads(2) == payloads


def test_a_full_node_keeps_replacements_and_counts_what_it_leaves_out(fleet, monkeypatch):
    limit_retained_memory(monkeypatch, 1000)
    reader = fleet.client(1).connect()
    originals = [retained_record(b"s/%d" % number, b"old") for number in range(5)]
    fleet.produce(*originals, retained_record(b"s/0", bytes(5000)))
    assert reader.subscribe("s/0").take_payloads() == [bytes(5000)]
    kept = len(reader.subscribe("s/+").take_payloads())
    left_out = fleet.nodes[1].broker.context.drops[Drop.MQTT_NOT_RETAINED]
    assert kept + left_out == 5
    assert "MQTT_RETAINED_FULL" in fleet.findings()


def test_expired_messages_make_room_although_nobody_subscribes(fleet, monkeypatch):
    limit_retained_memory(monkeypatch, 500)
    writer = fleet.client(1).connect()
    writer.publish("$brief", b"x", retain=True, MessageExpiryInterval=1)
    fleet.world.run(0.2)
    assert writer.publish("next", b"x", retain=True) == Reason.QUOTA_EXCEEDED
    fleet.world.run(2)
    assert writer.publish("next", b"x", retain=True) == Reason.SUCCESS


@pytest.mark.parametrize("is_short_of_memory", [False, True])
def test_no_older_message_follows_the_retained_one_of_a_new_subscription(fleet, monkeypatch, is_short_of_memory):
    # The device falls behind: either it does not read while memory is short, or it is offline.
    writer = fleet.client(0).connect()
    payloads = [b"%d" % number for number in range(20)]
    device = fleet.client(1).resume("device").subscribe("state")
    if is_short_of_memory:
        monkeypatch.setattr(delivering, "OWED_POOL_SHARE", 0)
        device.writable = False
    else:
        device.disconnect()
    for payload in payloads:
        writer.publish("state", payload, retain=True)
    if not is_short_of_memory:
        device = fleet.client(2)
        device.writable = False
        device.resume("device")
    device.subscribe("state")  # as most programs do after each CONNACK
    writer.publish("state", b"not retained")
    fleet.world.run(0.2)
    device.writable = True
    device.connection.on_writable()
    device.node.pump()
    assert device.take_payloads(2) == [*payloads, payloads[-1], b"not retained"]


def test_a_late_copy_of_a_deposed_keeper_replaces_no_newer_one(fleet, monkeypatch):
    old = fleet.keeper
    held = []  # the arguments of its writes to `mqtt.retained`, which are held back
    monkeypatch.setattr(old.broker.parts.internal_producer, "send", lambda *given, **named: held.append((given, named)))
    fleet.produce(retained_record(b"state", b"old"))
    fleet.world.run_until(lambda: bool(held), 5, "no copy")
    old.crash()
    fleet.world.run(5)
    fleet.produce(retained_record(b"state", b"new"))
    fleet.world.run(2)
    # The old keeper's write arrives only now.
    given, named = held[0]
    topic_id, partition, records = given[:3]
    results = []
    producer = fleet.keeper.broker.parts.internal_producer
    fleet.keeper.enter(lambda: producer.send(topic_id, partition, records, results.append, **named))
    fleet.world.run_until(lambda: bool(results), 5, "no answer")
    restart(fleet.world, old)
    fleet.world.run(3)
    assert MqttClient(old).connect().subscribe("state").take_payloads() == [b"new"]


def test_what_other_producers_retain_before_the_first_client_is_kept():
    fleet = Fleet(first_client=False)
    create_topic(fleet.world, "mqtt", 1, NEW_CONFIGS["mqtt"], replicas=3)
    fleet.world.run(2)
    fleet.produce(retained_record(b"config", b"early"))
    fleet.world.run(6)
    assert fleet.client(0).connect().subscribe("config").take_payloads() == [b"early"]


@pytest.mark.sweep(quick=0)
def test_a_mirror_serves_clients_once_both_topics_are_promoted():
    fleet = Fleet(first_client=False)
    world = fleet.world
    logs = {"mqtt.retained": [(b"a", b"trimmed"), (b"b", b"old")], "mqtt": [(b"b", b"new")]}

    def mirror(name, **step):
        node = leader(world, topic=name)
        request = mp.MirrorLogRequest(group_id=replica_of(node, topic=name).group_id, **step)
        assert not fleet.call(MirrorApi(node.api).log, request).error.code

    for name, messages in logs.items():
        topic = pb.CreateTopicRequest(name=name, partitions=1, configs=NEW_CONFIGS[name])
        change(world, create=mp.CreateMirroredTopic(topic=topic, mirror=TopicMirror(name="old")))
        batch = rows_to_batch(pb.Rows(records=[retained_record(*one) for one in messages]), 100)
        batch.base_offset = 7  # the source's retention has deleted what came before
        mirror(name, append=mp.SourceRange(batches=[batch], log_start_offset=7, end_offset=7 + len(messages)))
    for name in "mqtt", "mqtt.retained":
        client = fleet.client(0)
        assert client.try_connect("") == Reason.SERVER_UNAVAILABLE
        assert "promote" in client.close_reason
        mirror(name, promote=True)
        topic_id = fleet.keeper.broker.catalogue.topics[name].topic_id
        change(world, update=UpdateMirror(topics=[{"topic_id": topic_id, "promoted_partitions": 1}]))
    device = fleet.client(0).resume("device").subscribe("#")
    assert sorted(device.take_payloads()) == [b"new", b"trimmed"]
    device.disconnect()
    fleet.produce(pb.Record(key=b"c", value=b"later"))
    world.run(6)
    assert fleet.client(1).resume("device").take_payloads() == [b"later"]
    assert sorted(fleet.client(2).connect().subscribe("#").take_payloads()) == [b"new", b"trimmed"]
