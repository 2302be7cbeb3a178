"""Corners of MQTT under virtual time. Where the specification leaves a choice, the answers are mosquitto's."""

import pytest

from quorumlog.chaos.sim.clients.mqtt import packets as sent
from quorumlog.chaos.sim.clients.mqtt.packets import Will
from quorumlog.node.listeners.mqtt import connection
from quorumlog.node.mqtt.packets import PUBREC, PUBREL, UNSUBACK
from quorumlog.node.mqtt.wire import Reason
from quorumlog.node.security.mqtt_rights import rights_of
from quorumlog.node.security.policy import Policy
from quorumlog.proto.acls import Acl

pytestmark = pytest.mark.slow


def test_an_expiry_of_0_and_an_empty_response_topic_count_as_absent(fleet):
    reader = fleet.client(0).connect().subscribe("a")
    fleet.client(1).connect().feed(sent.publish(b"a", b"x", 1, 1, b"\2\0\0\0\0" + b"\x08\0\0"))
    assert reader.got() == [b"x"]
    assert reader.last[0].properties == b""


@pytest.mark.parametrize("code", [b"", bytes([Reason.QUOTA_EXCEEDED])])
def test_each_repeat_of_an_unanswered_qos_2_message_gets_its_answer(fleet, code):
    reader, writer = fleet.client(0).connect().subscribe("a"), fleet.client(1).connect()
    fleet.keeper.broker.gate.disk_full = "the disk is full" if code else None
    writer.feed(sent.publish(b"a", b"x", 2, 7, b""), sent.publish(b"a", b"x", 2, 7, b"", flags=8))
    assert [writer.next(PUBREC)[:3] for _ in range(2)] == [b"\0\7" + code] * 2
    assert reader.got() == ([] if code else [b"x"])


def test_pubrec_for_an_unknown_message_gets_pubrel(fleet):
    client = fleet.client(0, acks=False).connect()
    client.feed(sent.ack(PUBREC, 9))
    assert client.next(PUBREL)[:3] == b"\0\x09" + bytes([Reason.PACKET_IDENTIFIER_NOT_FOUND])


def test_clients_cannot_publish_under_the_brokers_own_names(fleet):
    client = fleet.client(0).connect()
    codes = [client.publish(topic, b"x") for topic in ("$SYS/broker/uptime", "$share/g/a", "$SYSTEM/a", "$aws/a")]
    assert codes == [Reason.NOT_AUTHORIZED, Reason.NOT_AUTHORIZED, 0, 0]
    assert fleet.client(0).try_connect("", will=Will(b"$SYS/a", b"x")) == Reason.NOT_AUTHORIZED


def test_requests_that_change_nothing_are_not_stored(fleet):
    client = fleet.client(0).resume("a")
    (hub,) = fleet.replica.partition.mqtt.hubs.values()
    steps = hub.sequence
    assert client.try_subscribe("a/#/b") == Reason.TOPIC_FILTER_INVALID
    client.feed(sent.unsubscribe(b"x" * 60_000, b""))
    assert client.next(UNSUBACK)[-1] == Reason.NO_SUBSCRIPTION_EXISTED
    assert hub.sequence == steps


def test_a_client_that_never_reads_its_answers_is_closed(fleet, monkeypatch):
    monkeypatch.setattr(connection, "UNREAD_BYTES_MAX", 100)
    client = fleet.client(0).connect()
    client.writable = False
    for _ in range(2):
        client.connection.on_writable()
        client.feed(b"\xc0\0" * 40)
        assert not client.closed
    client.feed(b"\xc0\0" * 40)
    fleet.world.run(0.1)
    assert client.closed


def test_rabbitmqs_default_login_counts_as_none(fleet):
    guest = b"guest", b"guest"
    assert fleet.client(0).try_connect("", login=guest) == 0
    assert fleet.client(0, host="192.0.2.1").try_connect("", login=guest) == Reason.NOT_AUTHORIZED
    fleet.nodes[0].api.access.login_required = True
    assert fleet.client(0).try_connect("", login=guest) == Reason.NOT_AUTHORIZED


def test_a_takeover_is_reported_only_when_clients_fight_over_an_id(fleet):
    counts = fleet.nodes[0].api.refusals.counts
    fleet.client(0).connect("device")
    fleet.world.run(61)
    fleet.client(0).connect("device")
    assert not counts
    fleet.client(0).connect("device")
    assert [one.reason for one in counts] == ["SESSION_TAKEN_OVER"]


def test_a_name_with_a_slash_escapes_no_deny():
    own = Acl("*", "write", "mqtt-topic", "devices/{user}/config", deny=True)
    rights = rights_of(Policy([Acl("*", "write", "mqtt-topic", "devices/#"), own]), "site/7", "write", "mqtt")
    assert rights.allow(b"devices/site/7/state")
    assert not rights.allow(b"devices/site/7/config")
