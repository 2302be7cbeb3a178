"""Persistent sessions, QoS 2, shared subscriptions and permissions, under virtual time."""

import pytest
from paho.mqtt.packettypes import PacketTypes

from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.chaos.sim.clients.mqtt.packets import Will
from quorumlog.common.acls import Acl
from quorumlog.node.broker.mqtt import hub
from quorumlog.node.broker.mqtt.subscriber import Subscriber
from quorumlog.node.mqtt import state
from quorumlog.node.mqtt.packets import PUBACK, PUBCOMP, PUBREC, PUBREL, UNSUBACK
from quorumlog.node.mqtt.wire import Reason
from quorumlog.node.security.principals import TokenPrincipal
from quorumlog.node.util.drops import Drop
from quorumlog.proto import client_pb2 as pb
from tests.simulation.mqtt_client import (
    MqttClient,
    decode_properties,
    disconnect_body,
    encode_properties,
    publish_packet,
)
from tests.simulation.mqtt_scene import permit
from tests.simulation.scenes import others, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.parametrize("count", [3, 1500], ids=["listed", "scanned"])
def test_a_session_survives_its_node_the_keeper_and_a_restart_of_all(fleet, count):
    home = fleet.keeper
    writer = fleet.client(1).connect()
    service = MqttClient(home, version=3).connect("billing", clean=False).subscribe("meters/#")
    writer.publish("meters/1", b"finished")
    assert service.take_payloads() == [b"finished"]
    service.disconnect()
    writer.send("meters/1", b"not kept", qos=0)
    payloads = [b"%d" % number for number in range(count)]
    fleet.produce(*(pb.Record(key=key, value=one) for one in payloads[:-1] for key in (b"meters/1", b"other")))
    fleet.world.run(6)
    writer.publish("meters/1", payloads[-1])  # in no checkpoint
    for node in fleet.nodes:
        restart(fleet.world, node)
    fleet.world.run(3)
    home.crash()
    service = MqttClient(others(fleet.world, home)[0], version=3).connect("billing", clean=False)
    assert service.session_present
    assert service.take_payloads(3) == payloads


def test_a_returning_device_does_not_scan_what_the_keeper_is_about_to_match(fleet, monkeypatch):
    fleet.client(0).resume("a").subscribe("a").disconnect()
    clock = fleet.keeper.broker.clock
    matcher = fleet.keeper.broker.parts.mqtt.keeper.matcher  # it notes where in the log each session's messages are
    paused_until = clock.now() + 1
    match_more = matcher._match_more

    async def match_after_the_pause():
        await fleet.keeper.broker.context.tasks.sleep(max(0, paused_until - clock.now()))
        await match_more()

    monkeypatch.setattr(matcher, "_match_more", match_after_the_pause)
    reads = []
    take = Subscriber._take
    monkeypatch.setattr(Subscriber, "_take", lambda *given: reads.append(given) or take(*given))
    fleet.produce(*[pb.Record(key=b"other")] * 3000, pb.Record(key=b"a", value=b"owed"))
    assert fleet.client(0).resume("a").take_payloads() == [b"owed"]
    assert len(reads) == 1


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("by_force", [False, True])
def test_a_connection_that_is_taken_over_before_its_connack_leaves_nothing_behind(fleet, monkeypatch, by_force):
    if by_force:  # the first connection waits so long that the second asks to take the session by force
        monkeypatch.setattr(hub, "MATCH_WAIT_SECONDS", 2 * hub.FORCE_SECONDS)
    watcher = fleet.client(2).connect().subscribe("gone")
    fleet.client(0).resume("a").subscribe("a").disconnect()
    keeper = fleet.keeper.broker.parts.mqtt.keeper
    monkeypatch.setattr(keeper.matcher, "_match_more", lambda: keeper.context.tasks.sleep(1))  # so that claims wait
    fleet.produce(*[pb.Record(key=b"other")] * 3000)
    first = fleet.client(0, version=3)
    first.feed(client_packets.connect(b"a", properties=None, clean=False, will=Will(b"gone", b"offline")))
    fleet.world.run(0.2)
    assert fleet.client(1).resume("a").session_present
    assert first.closed
    assert not any(one.evicted for one in keeper.state.hubs.values())
    assert watcher.take_payloads(2) == []


@pytest.mark.sweep(quick=0)
def test_the_wills_of_a_restarted_node_come_as_soon_as_those_of_a_dead_one(fleet):
    home, other = others(fleet.world, fleet.keeper)
    watcher = MqttClient(other).connect().subscribe("gone")
    MqttClient(home).connect(will=Will(b"gone", b"will"))
    restart(fleet.world, home)
    fleet.world.run(1.5)
    MqttClient(home).connect()
    assert watcher.take_payloads(5) == [b"will"]


def test_only_unacknowledged_messages_come_again_with_their_packet_ids(fleet):
    first = fleet.client(0, acks=False).resume("a").subscribe("a")
    fleet.client(1).connect().publish("a", b"1", b"2", b"3", MessageExpiryInterval=100)
    first.take_payloads(10)
    first.feed(client_packets.ack(PUBACK, first.last_taken[1].packet_id))
    second = fleet.client(2).resume("a")
    assert second.take_payloads() == [b"1", b"3"]
    unanswered = first.last_taken[::2]
    assert [(one.packet_id, one.dup) for one in second.last_taken] == [(one.packet_id, True) for one in unanswered]
    assert decode_properties(second.last_taken[0].properties) == {"MessageExpiryInterval": 90}  # 10 seconds have passed
    assert not fleet.client(2).connect("a").session_present


@pytest.mark.main_path
def test_a_resent_qos_2_message_is_stored_once_on_any_node(fleet):
    reader = fleet.client(0).connect().subscribe("a", 2)
    for node in range(3):
        meter = fleet.client(node).resume("meter")
        is_resend = node > 0
        meter.feed(publish_packet(b"a", b"once", qos=2, packet_id=7, flags=client_packets.DUP if is_resend else 0))
        meter.next(PUBREC)
    meter.feed(client_packets.ack(PUBREL, 7))
    meter.next(PUBCOMP)
    fleet.client(0).resume("meter").feed(publish_packet(b"a", b"next", qos=2, packet_id=7))
    assert reader.take_payloads() == [b"once", b"next"]


def test_a_qos_2_delivery_is_finished_after_its_node_has_died(fleet):
    home, other = others(fleet.world, fleet.keeper)
    first = MqttClient(home, acks=False).resume("a").subscribe("a", 2)
    MqttClient(other).connect().publish("a", b"taken", b"open", qos=2, MessageExpiryInterval=2)
    first.take_payloads()
    taken, unanswered = (one.packet_id for one in first.last_taken)
    first.feed(client_packets.ack(PUBREC, taken))
    first.next(PUBREL)
    home.crash()
    fleet.world.run(3)
    second = MqttClient(other, acks=False).resume("a")
    assert int.from_bytes(second.next(PUBREL)) == taken
    assert second.take_payloads() == [b"open"]  # although it has expired
    assert second.last_taken[0].packet_id == unanswered


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("node", [0, 1], ids=["cached", "never-read"])
def test_what_retention_takes_is_counted_and_its_packet_id_is_released(fleet, node):
    first = fleet.client(0, acks=False).resume("a").subscribe("a", 2)
    writer = fleet.client(0).connect()
    writer.publish("a", b"begun", qos=2)
    first.take_payloads()
    first.drop()
    writer.publish("other", b"x")
    writer.publish("a", b"missed")
    fleet.set_retention(1)
    fleet.world.run_until(lambda: fleet.replica.log_start_offset == 3, 30, "no trim")
    fleet.world.run(3)
    second = fleet.client(node, acks=False).resume("a")
    assert int.from_bytes(second.next(PUBREL)) == first.last_taken[0].packet_id
    assert second.take_payloads() == []
    assert fleet.nodes[node].broker.context.drops[Drop.MQTT_MISSED] == 2
    assert "MQTT_MESSAGES_MISSED" in fleet.findings()


def test_sessions_messages_and_delayed_wills_expire_in_time(fleet):
    watcher = fleet.client(0).connect().subscribe("gone")
    will = Will(b"gone", b"will", properties=encode_properties(PacketTypes.WILLMESSAGE, WillDelayInterval=3))
    fleet.client(1).resume("a", will=will).subscribe("a").drop()
    watcher.publish("a", b"brief", MessageExpiryInterval=1)
    assert watcher.take_payloads(2) == []
    back = fleet.client(2).resume("a", will=will, SessionExpiryInterval=6)
    assert back.session_present
    assert back.take_payloads(4) == []  # the message has expired
    assert watcher.take_payloads() == []  # the return has cancelled the will
    back.drop()
    assert watcher.take_payloads(2) == []
    assert watcher.take_payloads(2) == [b"will"]
    fleet.world.run(3)
    assert b"\0a" not in fleet.replica.partition.mqtt.by_key


def test_full_sessions_refuse_new_clients_but_let_known_ones_return(fleet):
    fleet.client(0).resume("known").subscribe("a").disconnect()
    fleet.keeper.broker.parts.mqtt.keeper._size_bytes_max = 1400  # room for little more than that session
    assert fleet.client(1).try_connect("new") == Reason.QUOTA_EXCEEDED
    known = fleet.client(1).resume("known")
    assert known.try_subscribe("a") == 1  # granted with QoS 1, because the session has it already
    assert known.try_subscribe("b") == Reason.QUOTA_EXCEEDED
    assert "MQTT_SESSIONS_FULL" in fleet.findings()


def shared_queues(fleet):
    return [name for name in fleet.keeper.broker.catalogue.queues if name.startswith("mqtt.share.")]


def test_members_share_messages_and_take_over_those_of_a_dead_one(fleet):
    dead, *workers = (fleet.client(node, acks=node > 0).connect() for node in range(3))
    for one in dead, *workers:
        assert one.try_subscribe("$share/g/jobs/+", 2) == 1  # a shared subscription has at most QoS 1
    writer = fleet.client(0).connect()
    payloads = [b"%03d" % number for number in range(60)]
    fleet.world.run(0.5)
    for payload in payloads:
        writer.publish("jobs/1", payload)
    writer.publish("elsewhere", b"not for them")
    assert dead.take_payloads()
    dead.drop()
    shares = [one.take_payloads(1) for one in workers]
    assert all(shares)
    assert sorted(shares[0] + shares[1]) == payloads


def test_a_shared_subscription_lasts_as_long_as_a_session_has_it(fleet):
    writer = fleet.client(0).connect()
    fleet.client(1).resume("worker").subscribe("$share/g/a").drop()
    writer.publish("a", b"waited")
    fleet.world.run(5)
    worker = fleet.client(2).resume("worker")
    assert worker.take_payloads() == [b"waited"]
    worker.feed(client_packets.unsubscribe(b"$share/g/a", properties=b""))
    worker.next(UNSUBACK)
    writer.publish("a", b"for nobody")
    assert worker.subscribe("$share/g/a").take_payloads(5) == []
    assert len(shared_queues(fleet)) == 1
    worker.disconnect(disconnect_body(session_expiry_seconds=0))
    fleet.world.run(5)
    assert shared_queues(fleet) == []


OWN_TOPICS = Acl("*", "all", "mqtt-topic", "devices/{user}/#")


def test_one_rule_keeps_each_device_to_its_own_topics(fleet):
    assert fleet.client(0, host="192.0.2.1").try_connect("") == Reason.NOT_AUTHORIZED
    anonymous = fleet.client(0).connect()
    nobody_reads_keys = Acl("*", "read", "mqtt-topic", "+/+/key", deny=True)
    permit(fleet, OWN_TOPICS, Acl("office", "read", "topic", "mqtt"), nobody_reads_keys)
    assert anonymous.ended() == Reason.NOT_AUTHORIZED
    assert fleet.client(0).try_connect("", login=(b"ann", b"wrong")) == Reason.BAD_USER_NAME_OR_PASSWORD
    office = fleet.client(0, user="office").connect().subscribe("#")
    ann = fleet.client(1, user="ann").connect()
    for name in "#", "devices/+/state", "devices/bob/#", "$share/g/devices/ann/#":
        assert ann.try_subscribe(name) == Reason.NOT_AUTHORIZED, name
    ann.subscribe("devices/ann/+")
    assert ann.publish("devices/bob/state", b"forged") == Reason.NOT_AUTHORIZED
    assert ann.publish("devices/ann/key", b"secret") == ann.publish("devices/ann/state", b"on") == Reason.SUCCESS
    assert office.take_payloads() == ann.take_payloads() == [b"on"]
    assert fleet.client(1, user="ann").try_connect("", will=Will(b"devices/bob/x", b"")) == Reason.NOT_AUTHORIZED
    for name in "+", "#", "ann/state":  # users whose names would widen the rule
        assert fleet.client(1, user=name).try_connect("") == Reason.NOT_AUTHORIZED
    old = fleet.client(1, user="ann", version=3).connect()
    old.send("devices/bob/state")
    assert old.closed
    assert "--mqtt-topic" in old.close_reason


def test_a_session_belongs_to_its_user(fleet):
    permit(fleet, OWN_TOPICS)
    ann = fleet.client(0, user="ann").resume("same").subscribe("devices/ann/#")
    assert not fleet.client(0, user="bob").resume("same").session_present
    assert ann.publish("devices/ann/x", b"still here") == Reason.SUCCESS
    assert ann.take_payloads() == [b"still here"]


def test_a_lost_permission_stops_deliveries_backlogs_and_the_will(fleet):
    permit(fleet, OWN_TOPICS, Acl("office", "all", "mqtt-topic", "*"), Acl("ann", "read", "mqtt-topic", "news"))
    office = fleet.client(0, user="office").connect().subscribe("devices/+/gone")
    live = fleet.client(1, user="ann").connect().subscribe("devices/ann/#")
    fleet.client(1, user="ann").resume("away").subscribe("devices/ann/#").disconnect()
    with_will = fleet.client(2, user="ann").connect(will=Will(b"devices/ann/gone", b"will"))
    office.publish("devices/ann/x", b"before")
    assert live.take_payloads() == [b"before"]
    permit(fleet, Acl("ann", "all", "mqtt-topic", "devices/#", deny=True))
    office.publish("devices/ann/x", b"after")
    assert with_will.ended() == Reason.NOT_AUTHORIZED
    assert live.take_payloads() == []
    assert fleet.client(2, user="ann").resume("away").take_payloads() == []
    assert office.take_payloads() == []


def test_a_delayed_will_needs_its_permission_when_it_is_due(fleet):
    rights = [Acl(name, "write", "mqtt-topic", "gone") for name in ("ann", "bob", "oidc-group:devices")]
    permit(fleet, *rights, Acl("office", "read", "mqtt-topic", "gone"))
    office = fleet.client(0, user="office").connect().subscribe("gone")
    delay = encode_properties(PacketTypes.WILLMESSAGE, WillDelayInterval=3)
    for user in "ann", "bob", TokenPrincipal("oidc:d1", ["devices"]):
        fleet.client(1, user=user).resume("a", will=Will(b"gone", user.encode(), properties=delay)).drop()
    permit(fleet, Acl("bob", "write", "mqtt-topic", "#", deny=True))
    assert office.take_payloads(4) == [b"ann", b"oidc:d1"]
    assert fleet.keeper.broker.context.drops[Drop.MQTT_WILL_DENIED] == 1


@pytest.mark.sweep(quick=0)
def test_one_user_cannot_begin_all_shared_subscriptions(fleet, monkeypatch):
    monkeypatch.setattr(state, "SHARES_MAX", 20)
    ann, bob = (fleet.client(0, user=name).connect() for name in ("ann", "bob"))
    for number in range(18):  # one user may begin 90% of them
        ann.subscribe(f"$share/{number}/a")
    assert ann.try_subscribe("$share/two/a") == Reason.QUOTA_EXCEEDED
    bob.subscribe("$share/two/a")
    ann.subscribe("$share/two/a")  # joining one that exists is allowed
