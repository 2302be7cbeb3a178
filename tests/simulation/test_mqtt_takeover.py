"""What a session's next connection inherits from the last: its packet ids, and whether its will is due."""

import pytest

from quorumlog.chaos.sim.checks.listeners import failing_on_internal_errors
from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.chaos.sim.clients.mqtt.packets import Will
from quorumlog.node.broker.mqtt.hub import Hub
from quorumlog.node.broker.mqtt.keeper import HUB_SILENT_SECONDS
from quorumlog.node.mqtt import flights
from quorumlog.node.mqtt.packets import DISCONNECT, PUBACK
from quorumlog.proto import client_pb2 as pb
from tests.simulation.mqtt_client import MqttClient
from tests.simulation.mqtt_scene import Fleet
from tests.simulation.scenes import CALM, IDLE, others

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

WILL = Will(b"state", b"offline")


def ids_of(client, seconds=1):
    """By payload: the packet ids of the messages that come."""
    client.take_payloads(seconds)
    return {one.payload: one.packet_id for one in client.last_taken}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("end", ["drop", "crash"])
def test_a_late_ack_settles_only_its_own_shared_message(fleet, end):
    home, other = others(fleet.world, fleet.keeper)
    first = MqttClient(home, acks=False).resume("worker").subscribe("$share/g/jobs")
    sender = MqttClient(other).connect()
    sender.publish("jobs", b"first")
    fleet.world.run_until(lambda: bool(first.messages), 10, "no message")
    before = ids_of(first, 0)  # too soon for the session to have stored the id
    first.drop() if end == "drop" else home.crash()
    sender.publish("jobs", b"second")
    second = MqttClient(other, acks=False).resume("worker")
    fleet.world.run_until(lambda: len(second.messages) == 2, 15, "a message is missing")
    after = ids_of(second)
    assert after[b"first"] == before[b"first"] != after[b"second"]
    second.feed(client_packets.ack(PUBACK, before[b"first"]))
    second.take_payloads(1)
    second.drop()
    assert MqttClient(other).resume("worker").take_payloads(2) == [b"second"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("name", ["$share/g/jobs", "jobs"])
def test_the_id_of_a_message_that_does_not_come_again_stays_in_use_until_its_ack(fleet, monkeypatch, name):
    monkeypatch.setattr(flights, "usual_id", lambda _: 7)  # as for messages that are 65,535 offsets apart
    first = fleet.client(0, acks=False).resume("worker").subscribe(name)
    sender = fleet.client(1).connect()
    sender.publish("jobs", b"expires", MessageExpiryInterval=2)
    assert ids_of(first, 3) == {b"expires": 7}
    first.drop()
    fleet.client(1).resume("worker").take_payloads()
    last = fleet.client(2, acks=False).resume("worker")
    sender.publish("jobs", b"next")
    assert ids_of(last)[b"next"] != 7
    last.feed(client_packets.ack(PUBACK, 7))
    sender.publish("jobs", b"after the ack")
    assert ids_of(last) == {b"after the ack": 7}


@pytest.mark.parametrize("says_goodbye", [True, False])
def test_a_paused_node_is_asked_whether_a_will_is_due(fleet, says_goodbye):
    far, near = others(fleet.world, fleet.keeper)
    watcher = MqttClient(near).connect().subscribe("state")
    old = MqttClient(far).connect("device", will=WILL)
    far.pause()
    if says_goodbye:
        far.enter(old.disconnect)
    fleet.world.after(2.5, far.resume)
    MqttClient(near).connect("device").publish("state", b"online")
    assert watcher.take_payloads(5) == ([b"online"] if says_goodbye else [b"offline", b"online"])


@pytest.mark.parametrize("pace", [IDLE, CALM], ids=["default ticks", "short ticks"])
def test_the_session_of_a_killed_node_is_taken_without_waiting_for_it(pace):
    fleet = Fleet(pace=pace)
    far, near = others(fleet.world, fleet.keeper)
    with failing_on_internal_errors(fleet.world):
        MqttClient(far).connect("device", will=WILL)
        far.exit("killed")
        began = fleet.world.clock.now()
        MqttClient(near).connect("device")
    assert fleet.world.clock.now() - began < HUB_SILENT_SECONDS / 2  # an election may come first


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("waits_for", ["CONNACK", "SUBACK"])
def test_a_connection_that_waits_for_a_lagging_node_gives_way_without_a_will(fleet, monkeypatch, waits_for):
    watcher = fleet.client(2).connect().subscribe("state")
    fleet.client(0).resume("device").disconnect()
    old = fleet.client(0, version=3)
    connect = client_packets.connect(b"device", properties=None, clean=False, will=WILL)
    if waits_for == "SUBACK":
        old.feed(connect)
        fleet.world.run(0.5)
    lagging = fleet.nodes[0].broker.parts.mqtt.hub
    offer = Hub._offer

    async def offer_slowly(hub, records):
        await hub.context.tasks.sleep(0.5 if hub is lagging else 0)
        await offer(hub, records)

    monkeypatch.setattr(Hub, "_offer", offer_slowly)
    for _ in range(12):  # each is a read of its own
        fleet.produce(pb.Record(key=b"other", value=bytes(300_000)))
    subscribe_and_leave = client_packets.subscribe(b"a", 1, None) + client_packets.packet(DISCONNECT << 4, b"")
    old.feed(connect if waits_for == "CONNACK" else subscribe_and_leave)
    fleet.world.run(0.2)
    began = fleet.world.clock.now()
    assert fleet.client(1).resume("device").session_present
    assert fleet.world.clock.now() - began < 3
    assert watcher.take_payloads(10) == []
