"""No acknowledged message is dropped, no subscriber goes silent, and no ordinary program meets a limit."""

import pytest

from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.node.api.mqtt import delivering
from quorumlog.node.mqtt import flights
from quorumlog.node.mqtt.filter_memory import FREE_FILTERS
from quorumlog.node.mqtt.packets import PUBACK, PUBCOMP, PUBREC, PUBREL
from quorumlog.node.mqtt.wire import Reason
from quorumlog.proto import client_pb2 as pb
from tests.harness.profiling import python_calls
from tests.simulation.mqtt_client import MqttClient, publish_packet
from tests.simulation.mqtt_scene import subscribe_all, subscribe_packet
from tests.simulation.scenes import others

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def numbers(count):
    return [b"%d" % number for number in range(count)]


def produce(fleet, topic, payloads):
    fleet.produce(*(pb.Record(key=topic, value=one) for one in payloads))


def acknowledge(client, messages):
    client.feed(*(client_packets.ack(PUBACK, one.packet_id) for one in messages))


@pytest.mark.sweep(quick=0)
def test_a_session_has_5000_filters_on_any_node(fleet):
    names = [b"house/%d" % number for number in range(5000)]
    fleet.client(0).connect().publish("house/4999", b"retained", retain=True)
    house = fleet.client(1, version=3).connect("house", clean=False)
    assert subscribe_all(house, names) == [1] * 5000
    assert house.take_payloads(2) == [b"retained"]
    house.disconnect()
    produce(fleet, b"house/4000", [b"away"])
    assert fleet.client(2, version=3).connect("house", clean=False).take_payloads(2) == [b"away"]


@pytest.mark.sweep(quick=0)
def test_subscribing_and_storing_cost_the_same_with_many_filters(fleet):
    house = fleet.client(1, version=3).connect("house", clean=False)

    def count_calls(name):
        """How many calls of MQTT's functions it takes to subscribe to `name` and then take a snapshot."""
        fleet.world.run(1)
        fleet.replica.partition.mqtt.stored()
        with python_calls() as entries:
            house.subscribe(name)
            fleet.replica.partition.mqtt.stored()
        return sum(one.callcount for one in entries if "mqtt" in one.code.co_filename)

    with_none = count_calls("first")
    subscribe_all(house, numbers(2000))
    assert count_calls("last") < 2 * with_none


def test_filters_stay_within_memory_and_lock_nobody_out(fleet):
    greedy, second, last = (fleet.client(0, version=3).connect() for _ in range(3))
    memory = fleet.nodes[0].broker.parts.mqtt.hub.filter_memory
    memory.size_bytes_max = 400_000
    names = [b"%04d" % number for number in range(2000)]
    granted = [subscribe_all(one, names).count(1) for one in (greedy, second)]
    assert granted[0] > granted[1] > FREE_FILTERS
    assert memory.size_bytes <= memory.size_bytes_max
    assert subscribe_all(last, names).count(1) == FREE_FILTERS
    for one in greedy, second, last:
        one.drop()
    fleet.world.run(0.5)
    assert memory.size_bytes == memory.count == 0


# A window is how many unacknowledged messages a client gets. It is 1000 unless the client asks for another.
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("version", "asked", "window"), [(3, None, 1000), (5, None, 1000), (5, 1500, 1500)])
def test_a_client_that_acknowledges_in_batches_gets_full_ones(fleet, version, asked, window):
    properties = {"ReceiveMaximum": asked} if asked else {}
    reader = fleet.client(0, version=version, acks=False).connect(**properties)
    reader.subscribe("a")
    payloads = numbers(2000)
    produce(fleet, b"a", payloads)
    assert reader.take_payloads() == payloads[:window]
    assert reader.account.held_bytes >= window * flights.FLIGHT_BYTES
    acknowledge(reader, reader.last_taken)
    assert reader.take_payloads() == payloads[window:]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("acked", "batches"),
    [
        (1000, [32, 128, 512, 1000, 1000]),  # it acknowledges all at once: its window grows, up to the connection's
        (8, [32, 8, 8, 8, 8]),  # it acknowledges a few at a time: its window stays 32
    ],
)
def test_a_member_of_a_shared_subscription_gets_more_only_if_it_works_in_batches(fleet, acked, batches):
    member = fleet.client(0, version=3, acks=False).connect().subscribe("$share/g/a")
    held = []
    produce(fleet, b"a", numbers(3000))
    for size in batches:
        assert len(member.take_payloads(1)) == size
        held += member.last_taken
        acknowledge(member, held[:acked])
        del held[:acked]


# 65,535 is the protocol's default, which libraries send on their own. So it counts as not asking.
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("asked", "window"), [(5, 5), (1000, 1000), (65_535, 32)])
def test_a_member_that_names_a_receive_maximum_gets_as_many_at_once(fleet, asked, window):
    member = fleet.client(0, acks=False).connect(ReceiveMaximum=asked).subscribe("$share/g/a")
    payloads = numbers(window + 100)
    produce(fleet, b"a", payloads)
    assert member.take_payloads(1) == payloads[:window]
    assert sorted(fleet.client(1).connect().subscribe("$share/g/a").take_payloads(3), key=int) == payloads[window:]


def test_windows_narrow_when_memory_is_short(fleet, monkeypatch):
    monkeypatch.setattr(delivering, "OWED_POOL_SHARE", -1)  # always short
    reader = fleet.client(0, acks=False).connect().subscribe("a")
    produce(fleet, b"a", numbers(300))
    assert len(reader.take_payloads()) == flights.NARROW_WINDOW


def test_a_missing_puback_holds_up_nothing_and_only_its_message_comes_again(fleet, monkeypatch):
    monkeypatch.setattr(flights, "PACKET_IDS", 2500)  # so that its id comes round again
    home, other = others(fleet.world, fleet.keeper)
    first = MqttClient(home, acks=False).resume("a").subscribe("a")
    produce(fleet, b"a", [b"failed"])
    first.take_payloads()
    (failed,) = first.last_taken
    first.acks = True
    payloads = numbers(3000)
    produce(fleet, b"a", payloads)
    assert first.take_payloads(2) == payloads
    assert failed.packet_id not in {one.packet_id for one in first.last_taken}
    assert len(fleet.replica.partition.mqtt.by_key[b"\0a"].progress) < 20  # bytes: one range, not 3000 offsets
    home.crash()
    second = MqttClient(other).resume("a")
    produce(fleet, b"a", [b"next"])
    assert second.take_payloads(2) == [b"failed", b"next"]
    assert second.last_taken[0].packet_id == failed.packet_id


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("qos", [1, 2])
def test_retained_messages_go_on_after_the_death_of_a_node(fleet, qos):
    home, other = others(fleet.world, fleet.keeper)
    writer = MqttClient(fleet.keeper).connect()
    for topic in "b/2", "a/4", "a/2", "b/1", "a/3", "a/1":
        writer.publish(topic, topic.encode(), qos=2, retain=True)
    first = MqttClient(home, acks=False).resume("a", ReceiveMaximum=2).subscribe("a/#", qos).subscribe("b/+", qos)
    assert first.take_payloads() == [b"a/1", b"a/2"]
    unanswered, finished = first.last_taken
    first.feed(client_packets.ack(PUBACK if qos == 1 else PUBREC, finished.packet_id))
    if qos == 2:
        first.feed(client_packets.ack(PUBCOMP, int.from_bytes(first.next(PUBREL))))
    assert first.take_payloads(1) == [b"a/3"]
    home.crash()
    writer.publish("b/1", b"newer", qos=2, retain=True)
    second = MqttClient(other).resume("a")
    got = second.take_payloads(2)
    assert [one for one in got if one != b"newer"] == [b"a/1", b"a/3", b"a/4", b"b/2"]
    assert got[-1] == b"newer"
    resent = second.last_taken[0]
    assert (resent.packet_id, resent.dup, resent.retain) == (unanswered.packet_id, True, True)
    second.disconnect()
    assert MqttClient(other).resume("a").take_payloads() == []


def test_long_topics_of_unacknowledged_retained_messages_do_not_swell_a_session(fleet):
    writer = fleet.client(0).connect()
    for payload in numbers(4):  # two of these topics exceed RETAINED_TOPICS_BYTES_MAX
        writer.publish("a" * 40_000 + payload.decode(), payload, retain=True)
    reader = fleet.client(1, acks=False).resume("a").subscribe("#")
    assert reader.take_payloads() == [b"0", b"1"]
    acknowledge(reader, reader.last_taken)
    assert reader.take_payloads() == [b"2", b"3"]


def test_a_retained_message_that_was_replaced_meanwhile_frees_its_packet_id(fleet):
    writer = fleet.client(0).connect()
    writer.publish("a", b"old", qos=2, retain=True)
    first = fleet.client(1, acks=False).resume("a").subscribe("a", 2)
    first.take_payloads()
    first.drop()
    writer.publish("a", b"new", qos=2, retain=True)
    second = fleet.client(2, acks=False).resume("a")
    assert second.take_payloads() == [b"new"]
    assert int.from_bytes(second.next(PUBREL)) == first.last_taken[0].packet_id


def send_without_pubrel(fleet, node, topic, payload):
    """Resume the session "till", and send a message with QoS 2 and always the same packet id."""
    device = fleet.client(node).resume("till")
    device.feed(publish_packet(topic, payload, qos=2, packet_id=1))
    device.next(PUBREC)


def test_a_rebooted_device_may_use_a_packet_id_for_another_message(fleet):
    reader = fleet.client(0).connect().subscribe("#", 2)
    send_without_pubrel(fleet, 0, b"a", b"1")
    send_without_pubrel(fleet, 1, b"a", b"2")  # another payload
    send_without_pubrel(fleet, 2, b"a", b"2")  # a true repeat
    send_without_pubrel(fleet, 0, b"b", b"2")  # another topic
    reader.take_payloads()
    assert [(one.topic, one.payload) for one in reader.last_taken] == [(b"a", b"1"), (b"a", b"2"), (b"b", b"2")]


def test_a_packet_id_that_was_stored_without_a_checksum_marks_a_repeat(fleet):
    reader = fleet.client(0).connect().subscribe("a", 2)
    send_without_pubrel(fleet, 1, b"a", b"first")
    fleet.world.run(0.5)
    for node in fleet.nodes:  # as level 12 stored it
        node.broker.multi.replicas[fleet.replica.group_id].partition.mqtt.by_key[b"\0till"].received[1] = 0
    send_without_pubrel(fleet, 2, b"a", b"first")
    assert reader.take_payloads() == [b"first"]


@pytest.mark.sweep(quick=0)
def test_subscribing_for_ever_without_reading_ends_the_connection(fleet):
    client = fleet.client(0).connect()
    client.writable = False
    client.feed(subscribe_packet([b"#"] * 1500, has_properties=True))
    assert client.ended() == Reason.QUOTA_EXCEEDED
