"""No acknowledged message is dropped, no subscriber goes silent, and no ordinary program meets a limit."""

import cProfile

import pytest

from quorumlog.chaos.sim.clients.mqtt import packets as sent
from quorumlog.node.api.mqtt import delivering
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.mqtt import flights
from quorumlog.node.mqtt.packets import PUBACK, PUBCOMP, PUBREC, PUBREL
from quorumlog.node.mqtt.wire import Reason, sized
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_pb2 as mq
from tests.simulation.mqtt_client import MqttClient
from tests.simulation.mqtt_scene import subscribe_all
from tests.simulation.scenes import others

pytestmark = pytest.mark.slow


def numbers(count):
    return [b"%d" % number for number in range(count)]


def produce(fleet, topic, payloads):
    fleet.produce(*(pb.Record(key=topic, value=one) for one in payloads))


def acknowledge(client, messages):
    client.feed(*(sent.ack(PUBACK, one.packet_id) for one in messages))


def test_a_session_has_5000_filters_on_any_node(fleet):
    names = [b"house/%d" % number for number in range(5000)]
    fleet.client(0).connect().publish("house/4999", b"retained", retain=True)
    house = fleet.client(1, version=3).connect("house", clean=False)
    assert subscribe_all(house, names) == [1] * 5000
    assert house.got(2) == [b"retained"]
    house.disconnect()
    produce(fleet, b"house/4000", [b"away"])
    assert fleet.client(2, version=3).connect("house", clean=False).got(2) == [b"away"]


def test_subscribing_and_storing_cost_the_same_with_many_filters(fleet):
    house = fleet.client(1, version=3).connect("house", clean=False)

    def count_calls(name):
        fleet.world.run(1)
        fleet.replica.partition.mqtt.stored()
        with cProfile.Profile() as profile:
            house.subscribe(name)
            fleet.replica.partition.mqtt.stored()
        return sum(one.callcount for one in profile.getstats() if "mqtt" in getattr(one.code, "co_filename", ""))

    with_none = count_calls("first")
    subscribe_all(house, numbers(2000))
    assert count_calls("last") < 2 * with_none


def test_filters_stay_within_memory_and_lock_nobody_out(fleet):
    greedy, second, last = (fleet.client(0, version=3).connect() for _ in range(3))
    memory = fleet.nodes[0].broker.parts.mqtt.hub.filter_memory
    memory.size_bytes_max = 400_000
    names = [b"%04d" % number for number in range(2000)]
    granted = [subscribe_all(one, names).count(1) for one in (greedy, second)]
    assert granted[0] > granted[1] > 100
    assert memory.size_bytes <= memory.size_bytes_max
    assert subscribe_all(last, names).count(1) == 100
    for one in greedy, second, last:
        one.drop()
    fleet.world.run(0.5)
    assert memory.size_bytes == memory.count == 0


@pytest.mark.parametrize(("version", "asked", "window"), [(3, None, 1000), (5, None, 1000), (5, 1500, 1500)])
def test_a_client_that_acknowledges_in_batches_gets_full_ones(fleet, version, asked, window):
    reader = fleet.client(0, version=version, acks=False).connect(**{"ReceiveMaximum": asked} if asked else {})
    reader.subscribe("a")
    produce(fleet, b"a", payloads := numbers(2000))
    assert reader.got() == payloads[:window]
    assert reader.account.held_bytes >= window * flights.FLIGHT_BYTES
    acknowledge(reader, reader.last)
    assert reader.got() == payloads[window:]


@pytest.mark.parametrize(("acked", "batches"), [(1000, [32, 128, 512, 1000, 1000]), (8, [32, 8, 8, 8, 8])])
def test_a_member_of_a_shared_subscription_gets_more_only_if_it_works_in_batches(fleet, acked, batches):
    member, held = fleet.client(0, version=3, acks=False).connect().subscribe("$share/g/a"), []
    produce(fleet, b"a", numbers(3000))
    for size in batches:
        assert len(member.got(1)) == size
        held += member.last
        acknowledge(member, held[:acked])
        del held[:acked]


@pytest.mark.parametrize(("asked", "window"), [(5, 5), (1000, 1000), (65_535, 32)])
def test_a_member_that_names_a_receive_maximum_gets_as_many_at_once(fleet, asked, window):
    member = fleet.client(0, acks=False).connect(ReceiveMaximum=asked).subscribe("$share/g/a")
    produce(fleet, b"a", payloads := numbers(window + 100))
    assert member.got(1) == payloads[:window]
    assert sorted(fleet.client(1).connect().subscribe("$share/g/a").got(3), key=int) == payloads[window:]


def test_windows_narrow_when_memory_is_short(fleet, monkeypatch):
    monkeypatch.setattr(delivering, "OWED_POOL_SHARE", -1)
    reader = fleet.client(0, acks=False).connect().subscribe("a")
    produce(fleet, b"a", numbers(300))
    assert len(reader.got()) == flights.NARROW_WINDOW


def test_a_missing_puback_holds_up_nothing_and_only_its_message_comes_again(fleet, monkeypatch):
    monkeypatch.setattr(flights, "PACKET_IDS", 2500)  # so that its id comes round again
    home, other = others(fleet.world, fleet.keeper)
    first = MqttClient(home, acks=False).resume("a").subscribe("a")
    produce(fleet, b"a", [b"failed"])
    first.got()
    (failed,), first.acks = first.last, True
    produce(fleet, b"a", payloads := numbers(3000))
    assert first.got(2) == payloads
    assert failed.packet_id not in {one.packet_id for one in first.last}
    assert len(fleet.replica.partition.mqtt.by_key[b"\0a"].progress) < 20
    home.crash()
    second = MqttClient(other).resume("a")
    produce(fleet, b"a", [b"next"])
    assert second.got(2) == [b"failed", b"next"]
    assert second.last[0].packet_id == failed.packet_id


@pytest.mark.parametrize("qos", [1, 2])
def test_retained_messages_go_on_after_the_death_of_a_node(fleet, qos):
    home, other = others(fleet.world, fleet.keeper)
    writer = MqttClient(fleet.keeper).connect()
    for topic in "b/2", "a/4", "a/2", "b/1", "a/3", "a/1":
        writer.publish(topic, topic.encode(), qos=2, retain=True)
    first = MqttClient(home, acks=False).resume("a", ReceiveMaximum=2).subscribe("a/#", qos).subscribe("b/+", qos)
    assert first.got() == [b"a/1", b"a/2"]
    unanswered, finished = first.last
    first.feed(sent.ack(PUBACK if qos == 1 else PUBREC, finished.packet_id))
    if qos == 2:
        first.feed(sent.ack(PUBCOMP, int.from_bytes(first.next(PUBREL))))
    assert first.got(1) == [b"a/3"]
    home.crash()
    writer.publish("b/1", b"newer", qos=2, retain=True)
    second = MqttClient(other).resume("a")
    got = second.got(2)
    assert [one for one in got if one != b"newer"] == [b"a/1", b"a/3", b"a/4", b"b/2"]
    assert got[-1] == b"newer"
    assert (second.last[0].packet_id, second.last[0].dup, second.last[0].retain) == (unanswered.packet_id, True, True)
    second.disconnect()
    assert MqttClient(other).resume("a").got() == []


def test_long_topics_of_unacknowledged_retained_messages_do_not_swell_a_session(fleet):
    writer = fleet.client(0).connect()
    for payload in numbers(4):
        writer.publish("a" * 40_000 + payload.decode(), payload, retain=True)
    reader = fleet.client(1, acks=False).resume("a").subscribe("#")
    assert reader.got() == [b"0", b"1"]
    acknowledge(reader, reader.last)
    assert reader.got() == [b"2", b"3"]


def test_a_retained_message_that_was_replaced_meanwhile_frees_its_packet_id(fleet):
    writer = fleet.client(0).connect()
    writer.publish("a", b"old", qos=2, retain=True)
    first = fleet.client(1, acks=False).resume("a").subscribe("a", 2)
    first.got()
    first.drop()
    writer.publish("a", b"new", qos=2, retain=True)
    second = fleet.client(2, acks=False).resume("a")
    assert second.got() == [b"new"]
    assert int.from_bytes(second.next(PUBREL)) == first.last[0].packet_id


def send_without_pubrel(fleet, node, topic, payload):
    device = fleet.client(node).resume("till")
    device.feed(sent.publish(topic, payload, 2, 1, b""))
    device.next(PUBREC)


def test_a_rebooted_device_may_use_a_packet_id_for_another_message(fleet):
    reader = fleet.client(0).connect().subscribe("#", 2)
    for node, message in enumerate([(b"a", b"1"), (b"a", b"2"), (b"a", b"2"), (b"b", b"2")]):
        send_without_pubrel(fleet, node % 3, *message)
    reader.got()
    assert [(one.topic, one.payload) for one in reader.last] == [(b"a", b"1"), (b"a", b"2"), (b"b", b"2")]


def test_level_12_stores_nothing_new_and_its_packet_ids_stay_repeats(fleet, monkeypatch):
    for node in fleet.nodes:
        monkeypatch.setattr(node.broker.catalogue, "feature_level", FeatureLevel.RELEASE_0_6)
    reader = fleet.client(0).connect().subscribe("a", 2)
    reader.publish("state", b"x", retain=True)
    fleet.client(1, acks=False).resume("till").subscribe("state").got()
    send_without_pubrel(fleet, 1, b"a", b"first")
    stored = fleet.replica.partition.mqtt.by_key[b"\0till"].stored()
    assert (stored.checksums, stored.filters[0].walk, mq.Progress.FromString(stored.progress)) == ([], 0, mq.Progress())
    monkeypatch.undo()
    send_without_pubrel(fleet, 2, b"a", b"first")
    assert reader.got() == [b"first"]


def test_subscribing_for_ever_without_reading_ends_the_connection(fleet):
    client = fleet.client(0).connect()
    client.writable = False
    client.feed(sent.packet(0x82, b"\0\1\0" + (sized(b"#") + b"\1") * 1500))
    assert client.ended() == Reason.QUOTA_EXCEEDED
