"""Corners of MQTT under virtual time. Where the specification leaves a choice, the answers are mosquitto's."""

import pytest
from paho.mqtt.packettypes import PacketTypes

from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.chaos.sim.clients.mqtt.packets import Will
from quorumlog.common.acls import Acl
from quorumlog.node.listeners.mqtt import connection
from quorumlog.node.mqtt.packets import CONNACK, CONNECT, NO_LOCAL, PINGREQ, PUBACK, PUBCOMP, PUBREC, PUBREL, UNSUBACK
from quorumlog.node.mqtt.wire import V5, V31, V311, Property, Reason, encode_property, sized
from quorumlog.node.security.mqtt_rights import rights_of
from quorumlog.node.security.policy import Policy
from quorumlog.node.security.principals import DevicePrincipal
from quorumlog.node.util import ignored
from quorumlog.node.util.drops import Drop
from quorumlog.proto import client_pb2 as pb
from tests.simulation.mqtt_client import encode_properties, publish_packet
from tests.simulation.mqtt_scene import permit

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

BRIDGE = 0x80  # mosquitto adds this to the protocol level, to say that it is a broker

# Flags of CONNECT.
WILL_QOS_1 = 0x08
HAS_PASSWORD = 0x40
HAS_USER = 0x80

# Bodies of CONNACK in MQTT 3.
ACCEPTED = b"\0\0"
UNSUPPORTED_VERSION = b"\0\1"


def test_an_expiry_of_0_and_an_empty_response_topic_count_as_absent(fleet):
    reader = fleet.client(0).connect().subscribe("a")
    properties = encode_property(Property.MESSAGE_EXPIRY, 0) + encode_property(Property.RESPONSE_TOPIC, b"")
    fleet.client(1).connect().feed(publish_packet(b"a", b"x", properties=properties))
    assert reader.take_payloads() == [b"x"]
    assert reader.last_taken[0].properties == b""


@pytest.mark.parametrize("code", [b"", bytes([Reason.QUOTA_EXCEEDED])])  # success has no code
def test_each_repeat_of_an_unanswered_qos_2_message_gets_its_answer(fleet, code):
    reader = fleet.client(0).connect().subscribe("a")
    writer = fleet.client(1).connect()
    fleet.keeper.broker.gate.disk_full = "the disk is full" if code else None
    original = publish_packet(b"a", b"x", qos=2, packet_id=7)
    repeat = publish_packet(b"a", b"x", qos=2, packet_id=7, flags=client_packets.DUP)
    writer.feed(original, repeat)
    assert [writer.next(PUBREC)[:3] for _ in range(2)] == [(7).to_bytes(2) + code] * 2
    assert reader.take_payloads() == ([] if code else [b"x"])


def test_pubrec_for_an_unknown_message_gets_pubrel(fleet):
    client = fleet.client(0, acks=False).connect()
    client.feed(client_packets.ack(PUBREC, 9))
    assert client.next(PUBREL)[:3] == (9).to_bytes(2) + bytes([Reason.PACKET_IDENTIFIER_NOT_FOUND])


def test_clients_cannot_publish_under_the_brokers_own_names(fleet):
    client = fleet.client(0).connect()
    codes = [client.publish(topic, b"x") for topic in ("$SYS/broker/uptime", "$share/g/a", "$SYSTEM/a", "$aws/a")]
    assert codes == [Reason.NOT_AUTHORIZED, Reason.NOT_AUTHORIZED, Reason.SUCCESS, Reason.SUCCESS]
    assert fleet.client(0).try_connect("", will=Will(b"$SYS/a", b"x")) == Reason.NOT_AUTHORIZED


def test_requests_that_change_nothing_are_not_stored(fleet):
    client = fleet.client(0).resume("a")
    (hub,) = fleet.replica.partition.mqtt.hubs.values()
    steps = hub.sequence  # how many steps, or groups of requests, the node has stored
    assert client.try_subscribe("a/#/b") == Reason.TOPIC_FILTER_INVALID
    client.feed(client_packets.unsubscribe(b"x" * 60_000, properties=b""))
    assert client.next(UNSUBACK)[-1] == Reason.NO_SUBSCRIPTION_EXISTED
    assert hub.sequence == steps


def test_a_client_that_never_reads_its_answers_is_closed(fleet, monkeypatch):
    monkeypatch.setattr(connection, "UNREAD_BYTES_MAX", 100)
    client = fleet.client(0).connect()
    client.writable = False
    pings = client_packets.packet(PINGREQ << 4) * 40  # their answers take 80 bytes
    for _ in range(2):
        client.connection.on_writable()  # the client has read the answers so far
        client.feed(pings)
        assert not client.closed
    client.feed(pings)
    fleet.world.run(0.1)
    assert client.closed


def test_rabbitmqs_default_login_counts_as_none(fleet):
    guest = b"guest", b"guest"
    assert fleet.client(0).try_connect("", login=guest) == Reason.SUCCESS
    assert fleet.client(0, host="192.0.2.1").try_connect("", login=guest) == Reason.NOT_AUTHORIZED
    fleet.nodes[0].api.access.login_required = True
    assert fleet.client(0).try_connect("", login=guest) == Reason.NOT_AUTHORIZED


@pytest.mark.sweep(quick=0)
def test_a_takeover_is_reported_only_when_clients_fight_over_an_id(fleet):
    counts = fleet.nodes[0].api.refusals.counts
    fleet.client(0).connect("device")
    fleet.world.run(connection.CONTESTED_SECONDS + 1)
    fleet.client(0).connect("device")
    assert not counts
    fleet.client(0).connect("device")
    assert [one.reason for one in counts] == ["SESSION_TAKEN_OVER"]


def test_a_name_with_a_slash_escapes_no_deny():
    own = Acl("*", "write", "mqtt-topic", "devices/{user}/config", deny=True)
    rights = rights_of(Policy([Acl("*", "write", "mqtt-topic", "devices/#"), own]), "site/7", "write", "mqtt")
    assert rights.allows(b"devices/site/7/state")
    assert not rights.allows(b"devices/site/7/config")


@pytest.mark.parametrize(("qos", "kind"), [(1, PUBREC), (1, PUBCOMP), (2, PUBACK), (2, PUBCOMP)])
def test_a_wrong_acknowledgement_closes_the_connection_but_an_unknown_one_does_not(fleet, qos, kind):
    reader = fleet.client(0, acks=False).connect().subscribe("a", qos)
    reader.feed(client_packets.ack(PUBACK, 99), client_packets.ack(PUBCOMP, 99))
    reader.publish("a", b"x", qos=2)
    assert reader.take_payloads() == [b"x"]
    reader.feed(client_packets.ack(kind, reader.last_taken[0].packet_id))
    assert reader.ended() == Reason.PROTOCOL_ERROR


def test_connack_fits_the_clients_maximum_packet_size(fleet):
    # The smallest CONNACK: no session, success, no properties.
    assert fleet.client(0).connect("a", MaximumPacketSize=5).connack == b"\0\0\0"
    # A client without an id must be told the one that the node chooses, which does not fit.
    assert fleet.client(0).try_connect("", MaximumPacketSize=10) == Reason.PACKET_TOO_LARGE


def test_packets_follow_the_topics_limit(fleet):
    early = fleet.client(0).connect().subscribe("camera")
    payload = bytes(3 << 20)
    old = fleet.client(1, version=3).connect("site")
    old.send("camera", payload)
    (refusal,) = old.node.api.refusals.recent(old.broker.clock)
    assert old.closed
    assert refusal.client_id == "site"
    assert "max.message.bytes" in refusal.message
    request = pb.AlterTopicRequest(name="mqtt", set={"max.message.bytes": str(4 << 20)})
    assert not fleet.call(fleet.keeper.api.alter_topic, request).error.code
    fleet.world.run(0.5)
    assert early.publish("camera", payload, retain=True) == Reason.SUCCESS
    assert early.take_payloads(2) == [payload]
    late = fleet.client(2).connect().subscribe("camera")
    assert late.connack_properties()["MaximumPacketSize"] == 4 << 20
    assert late.take_payloads() == [payload]


def connect_as(fleet, protocol, level, flags=0):
    """Send a CONNECT of MQTT 3 with any protocol name and level. The node may refuse it: see the client's `connack`."""
    client = fleet.client(0, version=3)
    no_keepalive = bytes(2)
    body = sized(protocol) + bytes([level, flags]) + no_keepalive + sized(b"old")
    client.feed(client_packets.packet(CONNECT << 4, body))
    client.connack = client.next(CONNACK)
    return client


def test_mqtt_3_1_connects_with_the_flags_that_it_allows(fleet):
    connect_as(fleet, b"MQIsdp", V31).subscribe("a").disconnect()
    client = connect_as(fleet, b"MQIsdp", V31, flags=HAS_USER | HAS_PASSWORD | WILL_QOS_1)  # none of which follows
    assert client.connack == ACCEPTED
    reserved_flags = 0x02
    pubrel_with_dup = client_packets.packet(PUBREL << 4 | reserved_flags | client_packets.DUP, (1).to_bytes(2))
    client.feed(publish_packet(b"a", b"x", qos=2, packet_id=1, properties=None), pubrel_with_dup)
    assert client.next(PUBREC) == client.next(PUBCOMP)
    assert client.take_payloads() == [b"x"]
    for protocol, level in (b"MQTT", V31), (b"MQIsdp", V311), (b"MQTT", V5 | BRIDGE):
        assert connect_as(fleet, protocol, level).connack == UNSUPPORTED_VERSION


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("level", [V311 | BRIDGE, V5], ids=["bridge", "no-local"])
def test_a_bridge_does_not_get_its_own_will_back(fleet, level):
    def connect_site():
        site = fleet.client(0, version=5 if level == V5 else 3)
        will = client_packets.Will(b"site/state", b"offline", retain=True)
        properties = encode_properties(PacketTypes.CONNECT, SessionExpiryInterval=60) if level == V5 else None
        packet = client_packets.connect(b"site", properties, clean=False, will=will)
        site.feed(packet.replace(b"MQTT\4", b"MQTT" + bytes([level])))
        site.next(CONNACK)
        assert site.try_subscribe("site/#", 1 | NO_LOCAL if level == V5 else 1) == 1
        return site

    office = fleet.client(1).connect().subscribe("site/#")
    connect_site().drop()
    assert office.take_payloads() == [b"offline"]
    office.publish("site/valve", b"close")
    assert connect_site().take_payloads() == [b"close"]


def test_a_bridge_gets_retain_flags_and_none_of_its_own_messages(fleet):
    bridge = connect_as(fleet, b"MQTT", V311 | BRIDGE)
    bridge.publish("early", b"own", retain=True)
    bridge.subscribe("#").subscribe("$share/g/jobs").publish("a", b"own")
    fleet.client(1).connect().publish("b", b"other", retain=True)
    assert bridge.take_payloads() == [b"other"]
    assert bridge.last_taken[0].retain


@pytest.mark.parametrize("is_allowed", [True, False])
def test_a_bridges_state_is_stored_if_it_is_allowed_and_otherwise_dropped(fleet, is_allowed):
    state = "$SYS/broker/connection/site/state"
    permit(
        fleet,
        Acl("office", "read", "mqtt-topic", "*"),
        Acl("site", "write", "mqtt-topic", state if is_allowed else "a"),
    )
    office = fleet.client(0, user="office").connect().subscribe("$SYS/#")
    bridge = fleet.client(1, user="site", version=3).connect(will=Will(state.encode(), b"0"))
    assert bridge.publish(state, b"1") == Reason.SUCCESS
    bridge.drop()
    assert office.take_payloads() == ([b"1", b"0"] if is_allowed else [])
    assert fleet.nodes[1].broker.context.drops[Drop.MQTT_BRIDGE_STATE] == (0 if is_allowed else 2)


def test_emqxs_prefixes_stay_ordinary_topics_with_a_hint(fleet, monkeypatch):
    monkeypatch.setattr(ignored, "_logged", set())
    client = fleet.client(0).connect().subscribe("$queue/a").subscribe("$delayed/#")
    client.publish("$delayed/5/a", b"now")
    assert client.take_payloads() == [b"now"]
    assert {name for _, name, _ in ignored._logged} == {"$queue/", "$delayed/"}


def test_a_fleet_with_one_login_is_kept_apart_by_client_id(fleet):
    permit(fleet, Acl("fleet", "all", "mqtt-topic", "devices/{client}/#"), Acl("office", "read", "mqtt-topic", "*"))
    office = fleet.client(0, user="office").connect().subscribe("#")
    will = Will(b"devices/d1/gone", b"will", properties=encode_properties(PacketTypes.WILLMESSAGE, WillDelayInterval=1))
    device = fleet.client(1, user="fleet").resume("d1", will=will)
    assert device.publish("devices/d1/state", b"d1") == Reason.SUCCESS
    assert device.publish("devices/d2/state", b"d2") == Reason.NOT_AUTHORIZED
    device.drop()
    assert office.take_payloads(3) == [b"d1", b"will"]


@pytest.mark.parametrize("client_id", ["+", "#", "d1/x", "*", "$SYS", "{user}", ""])
def test_no_client_id_reaches_the_topics_of_others(client_id):
    policy = Policy([Acl("d1", "read", "mqtt-topic", name) for name in ("{client}", "{client}/#")])
    rights = rights_of(policy, "d1", "read", "mqtt", client_id)
    assert not any(rights.allows(topic) for topic in (b"d1/x", b"$SYS/x", b"/x"))


def test_a_device_has_only_the_acls_for_devices_although_another_certificate_has_its_name():
    policy = Policy([Acl("*", "read", "topic", "mqtt"), Acl("device:*", "all", "mqtt-topic", "own/{user}")])
    # A plain string is a name from the cluster's own CA. A DevicePrincipal is one from a device maker's.
    assert rights_of(policy, "device:d7", "read", "mqtt").allows(b"other")
    assert rights_of(policy, DevicePrincipal("device:d7"), "read", "mqtt").allowed == (b"own/d7",)


@pytest.mark.parametrize("denied", ["*", "#", "devices/d1/#"])
def test_a_client_that_may_use_no_topic_is_shut_out_and_stores_no_session(fleet, denied):
    permit(fleet, Acl("*", "all", "mqtt-topic", "devices/{user}/#"))
    device = fleet.client(0, user="d1").resume("first")
    permit(fleet, Acl("d1", "all", "mqtt-topic", denied, deny=True))
    assert device.ended() == Reason.NOT_AUTHORIZED
    for client in fleet.client(1, user="d1"), fleet.client(1, user="$d2"):  # no ACL is for the second name
        assert client.try_connect("leak", clean=False, SessionExpiryInterval=3600) == Reason.NOT_AUTHORIZED
    fleet.client(1, user="d2").resume("healthy")
    assert set(fleet.replica.machine.mqtt.by_key) == {b"d1\0first", b"d2\0healthy"}


@pytest.mark.sweep(quick=0)
def test_a_refused_filter_names_the_narrower_one_and_no_wider_right(fleet):
    permit(fleet, Acl("*", "read", "mqtt-topic", "devices/{user}/#"))
    client = fleet.client(0, user="d1").connect()
    assert client.try_subscribe("devices/+/state") == Reason.NOT_AUTHORIZED
    (refusal,) = client.node.api.refusals.recent(client.broker.clock)
    assert "'devices/d1/state'" in refusal.message
    assert "acl add" not in refusal.message
