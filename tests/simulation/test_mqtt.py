"""MQTT under virtual time: messages, retained messages, wills and limits."""

import pytest

from quorumlog.chaos.sim.checks.listeners import connection_state, failing_on_internal_errors
from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.chaos.sim.clients.mqtt.packets import Will
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.node.api.quotas import QuotasApi
from quorumlog.node.broker.mqtt import matcher
from quorumlog.node.mqtt.packets import (
    DISCONNECT,
    NO_LOCAL,
    NO_RETAINED,
    PUBACK,
    RETAIN_AS_PUBLISHED,
    RETAINED_IF_NEW,
    UNSUBACK,
)
from quorumlog.node.mqtt.wire import Reason
from quorumlog.proto import client_pb2 as pb
from tests.simulation.mqtt_client import (
    MqttClient,
    decode_properties,
    disconnect_body,
    encode_properties,
    publish_packet,
)
from tests.simulation.scenes import answer, fetch, fetched, founded, isolate, others, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

DISCONNECT_WITH_WILL = b"\4"  # a reason code of DISCONNECT
V3_IDENTIFIER_REJECTED = 2  # a code of CONNACK in MQTT 3


@pytest.mark.parametrize("version", [3, 5])
def test_messages_reach_matching_subscribers_once_and_in_order(fleet, version):
    reader = fleet.client(0, version=version).connect().subscribe("a/+", 2).subscribe("a/#", 1)
    other = fleet.client(1).connect().subscribe("b/#")
    writer = fleet.client(2, version=version).connect()
    writer.send("a/1", b"zero", qos=0)
    writer.publish("a/2", b"one")
    writer.publish("a/3", b"two", qos=2)
    writer.publish("a/3/deep", b"capped", qos=2)
    assert reader.take_payloads() == [b"zero", b"one", b"two", b"capped"]
    assert [one.qos for one in reader.last_taken] == [0, 1, 2, 1]
    assert other.take_payloads() == []
    reader.feed(client_packets.unsubscribe(b"a/#", b"" if reader.has_properties else None))
    reader.next(UNSUBACK)
    writer.publish("a/3/deep", b"late")
    assert reader.take_payloads() == []


def test_properties_arrive_unchanged_and_other_protocols_see_one_plain_record(fleet):
    reader = fleet.client(0).connect().subscribe("a", SubscriptionIdentifier=300)
    pairs = [("k", "1"), ("ql-priority", "9"), ("", ""), ("ql.x", "y"), ("k", "2")]
    values = {"ContentType": "text/plain", "ResponseTopic": "r/1", "CorrelationData": b"\0\xff", "UserProperty": pairs}
    values |= {"PayloadFormatIndicator": 1, "MessageExpiryInterval": 60}
    fleet.client(1).connect().publish("a", b"hello", **values)
    assert reader.take_payloads() == [b"hello"]
    expected = encode_properties(**values, SubscriptionIdentifier=300)
    assert decode_properties(reader.last_taken[0].properties) == decode_properties(expected)
    (record,) = fetched(fleet.world, fetch(fleet.keeper, 0, topic="mqtt")).rows.records
    assert (record.key, record.value) == (b"a", b"hello")
    # A device cannot set a header of quorumlog's own, such as ql-priority.
    assert [one.value for one in record.headers if one.name in ("k", "ql-priority")] == [b"1", b"2"]


def test_a_record_of_another_protocol_reaches_the_subscribers_of_its_key(fleet):
    reader = fleet.client(0).connect().subscribe("#", 2)
    invalid_in_mqtt = [{"name": "binary", "value": b"\xff"}, {"name": "ql-mqtt-response-topic", "value": b"#"}]
    invalid_topics = [None, b"", b"a/+", b"\xff", b"a\0", b"line\n"]
    undeliverable = [pb.Record(key=key, value=b"no topic") for key in invalid_topics]
    fleet.produce(*undeliverable, pb.Record(key=b"a", value=b"v", headers=invalid_in_mqtt))
    assert reader.take_payloads() == [b"v"]
    assert (reader.last_taken[0].qos, reader.last_taken[0].properties) == (1, b"")


def test_puback_waits_for_the_sync_of_a_majority(fleet):
    writer = fleet.client(0).connect()
    for node in others(fleet.world, fleet.keeper):
        node.hold_syncs()
    writer.send("a")
    fleet.world.run(0.3)
    assert writer.packets == []
    for node in others(fleet.world, fleet.keeper):
        node.release_syncs()
    writer.next(PUBACK)


def test_no_local_skips_only_the_clients_own_messages(fleet):
    bridge = fleet.client(0).connect("bridge").subscribe("#", 1 | NO_LOCAL)
    bridge.publish("a", b"own")
    (record,) = fetched(fleet.world, fetch(fleet.keeper, 0, topic="mqtt")).rows.records
    fleet.produce(pb.Record(key=b"b", value=b"forwarded", headers=record.headers))
    assert bridge.take_payloads() == [b"forwarded"]


def test_retained_messages_follow_the_subscriptions_options(fleet):
    writer = fleet.client(0).connect()
    writer.publish("s/1", b"old", b"new", retain=True)
    writer.publish("s/2", b"cleared", b"", retain=True)
    writer.publish("s/3", b"brief", retain=True, MessageExpiryInterval=1)
    writer.publish("$s/4", b"hidden", retain=True)
    fleet.world.run(1.5)
    reader = fleet.client(1).connect()
    assert reader.subscribe("+/+", 1 | RETAINED_IF_NEW).take_payloads() == [b"new"]
    assert reader.last_taken[0].retain
    assert reader.subscribe("+/+", 1 | RETAINED_IF_NEW).take_payloads() == []
    assert reader.subscribe("+/+").take_payloads() == [b"new"]
    bridge = fleet.client(2).connect().subscribe("#", 1 | NO_RETAINED | RETAIN_AS_PUBLISHED)
    writer.publish("s/1", b"live", retain=True)
    assert bridge.take_payloads() == reader.take_payloads() == [b"live"]
    assert (bridge.last_taken[0].retain, reader.last_taken[0].retain) == (True, False)


def test_retained_messages_outlive_retention_and_a_restart_of_all_nodes(fleet):
    writer = fleet.client(0).connect()
    fleet.set_retention(1)
    writer.publish("s/1", b"kept", retain=True)
    writer.publish("s/2", b"cleared", b"", retain=True)
    fleet.world.run_until(lambda: fleet.replica.log_start_offset == 3, 30, "no trim")
    for node in fleet.nodes:
        restart(fleet.world, node)
    fleet.world.run(3)
    assert fleet.client(1).connect().subscribe("#").take_payloads() == [b"kept"]


def test_the_log_keeps_a_retained_message_until_it_is_copied(fleet, monkeypatch):
    monkeypatch.setattr(matcher, "RETAINED_SECONDS", 4.0)
    fleet.set_retention(1)
    writer = fleet.client(0).connect()
    writer.publish("a", b"causes a checkpoint")
    fleet.world.run_until(lambda: fleet.replica.partition.mqtt.matched, 10, "no checkpoint")
    writer.publish("s/1", b"kept", retain=True)
    fleet.world.run(3)
    assert fleet.replica.log_start_offset <= 1
    request = pb.DeleteRecordsRequest(topic="mqtt", before_offset=-1)  # all records
    assert fleet.call(fleet.keeper.api.delete_records, request).error.retriable
    fleet.world.run_until(lambda: fleet.replica.log_start_offset == 2, 30, "no trim")
    assert fleet.client(1).connect().subscribe("#").take_payloads() == [b"kept"]


def test_a_quota_slows_a_client_down_and_loses_nothing(fleet):
    settings = pb.QuotaSettings(quotas=[{"user": "ann", "rates": {"produce_bytes": 1000}}])
    assert not fleet.call(QuotasApi(fleet.keeper.api).alter, pb.AlterQuotasRequest(settings=settings)).error.code
    reader = fleet.client(0).connect().subscribe("a")
    writer = fleet.client(1, user="ann").connect()
    for _ in range(10):
        writer.send("a", bytes(500))
    early = len(reader.take_payloads(1))
    assert 0 < early < 10
    assert len(reader.take_payloads(5)) == 10 - early


def test_a_full_store_refuses_new_retained_messages_but_takes_replacements(fleet):
    writer = fleet.client(0).connect()
    writer.publish("s/1", b"first", retain=True)
    fleet.world.run(0.2)
    retained = fleet.nodes[0].broker.parts.mqtt.hub.retained
    retained.size_bytes_max = retained.total.size_bytes  # exactly full
    assert writer.publish("s/2", b"other", retain=True) == Reason.QUOTA_EXCEEDED
    assert writer.publish("s/1", b"a bit longer", retain=True) == Reason.SUCCESS
    assert writer.publish("s/1", b"x", retain=True, CorrelationData=bytes(60_000)) == Reason.QUOTA_EXCEEDED
    assert "MQTT_RETAINED_FULL" in fleet.findings()


@pytest.mark.main_path
def test_a_will_is_sent_unless_the_client_disconnects_normally(fleet):
    watcher = fleet.client(0).connect().subscribe("gone/+")
    clients = {name: fleet.client(1).connect(name, will=Will(b"gone/x", name.encode())) for name in ("a", "b", "c")}
    clients["a"].disconnect()
    clients["b"].disconnect(DISCONNECT_WITH_WILL)
    clients["c"].send("gone/c", b"last words", qos=0)
    clients["c"].drop()
    got = watcher.take_payloads()
    assert sorted(got) == [b"b", b"c", b"last words"]
    assert got.index(b"last words") < got.index(b"c")
    silent = fleet.client(2).connect(keepalive_seconds=2, will=Will(b"gone/x", b"silent"))
    assert watcher.take_payloads(2.5) == []  # MQTT allows one and a half times the keep-alive
    assert watcher.take_payloads(1.5) == [b"silent"]
    assert silent.ended() == Reason.KEEP_ALIVE_TIMEOUT


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("is_keeper", [False, True])
def test_the_wills_of_a_dead_node_are_sent_once(fleet, is_keeper):
    dead = fleet.keeper if is_keeper else others(fleet.world, fleet.keeper)[0]
    watcher = MqttClient(others(fleet.world, dead)[0]).connect().subscribe("gone/+")
    for name in b"a", b"b":
        MqttClient(dead).connect(will=Will(b"gone/x", name))
    dead.crash()
    assert sorted(watcher.take_payloads(12)) == [b"a", b"b"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("is_reachable", [True, False])
def test_a_takeover_puts_the_old_will_before_the_new_connections_messages(fleet, is_reachable):
    far, near = others(fleet.world, fleet.keeper)
    watcher = MqttClient(near).connect().subscribe("state")
    old = MqttClient(far).connect("device", will=Will(b"state", b"offline"))
    if not is_reachable:
        isolate(fleet.world, far)
    new = MqttClient(near).connect("device")
    new.publish("state", b"online")
    if not is_reachable:
        old.send("state", b"late")
        fleet.world.cut.clear()
    # A node that cannot be reached is waited for until it is given up.
    assert old.ended() == (Reason.SESSION_TAKEN_OVER if is_reachable else Reason.SERVER_BUSY)
    assert watcher.take_payloads(5) == [b"offline", b"online"]


def test_a_cut_off_node_sends_its_clients_away_and_serves_again_later(fleet):
    node = others(fleet.world, fleet.keeper)[0]
    client = MqttClient(node).connect()
    isolate(fleet.world, node)
    assert client.ended() == Reason.SERVER_BUSY
    assert MqttClient(node).try_connect("") == Reason.SERVER_UNAVAILABLE
    fleet.world.cut.clear()
    fleet.world.run(3)
    assert MqttClient(node).connect().publish("a", b"x") == Reason.SUCCESS


BAD_PACKETS = {
    "wildcard in a topic": (publish_packet(b"a/#", b""), Reason.TOPIC_NAME_INVALID),
    "33 levels": (publish_packet(b"a/" * 32 + b"a", b""), Reason.TOPIC_NAME_INVALID),
    "QoS 3": (publish_packet(b"a", b"", qos=3), Reason.MALFORMED_PACKET),
    "packet id 0": (publish_packet(b"a", b"", packet_id=0), Reason.PROTOCOL_ERROR),
    "unknown alias": (publish_packet(b"", b"", properties=encode_properties(TopicAlias=1)), Reason.PROTOCOL_ERROR),
    "alias 17": (publish_packet(b"a", b"", properties=encode_properties(TopicAlias=17)), Reason.TOPIC_ALIAS_INVALID),
    "repeated property": (
        publish_packet(b"a", b"", properties=encode_properties(PayloadFormatIndicator=1) * 2),
        Reason.PROTOCOL_ERROR,
    ),
    "PUBLISH that announces 2 MiB": (b"\x30\x80\x80\x80\x01", Reason.PACKET_TOO_LARGE),
    "empty filter": (client_packets.subscribe(b"", options=1, properties=b""), Reason.PROTOCOL_ERROR),
    "packet id 1 with the unknown reason code 5": (
        client_packets.packet(PUBACK << 4, b"\0\1\5"),
        Reason.PROTOCOL_ERROR,
    ),
    "PUBLISH whose length never ends": (b"\x30\x80\x80\x80\x80", Reason.MALFORMED_PACKET),
    "second CONNECT": (client_packets.connect(b"x", properties=b""), Reason.PROTOCOL_ERROR),
    "expiry that CONNECT lacked": (
        client_packets.packet(DISCONNECT << 4, disconnect_body(session_expiry_seconds=1)),
        Reason.PROTOCOL_ERROR,
    ),
}


def test_a_bad_packet_closes_only_its_connection_with_a_reason(fleet):
    bystander = fleet.client(0).connect().subscribe("#")
    for name, (packet, reason) in BAD_PACKETS.items():
        client = fleet.client(0).connect()
        client.feed(packet)
        assert client.ended() == reason, name
        assert client.close_reason
    stranger = fleet.client(0)
    stranger.feed(b"AMQP\0\0\x09\x01")  # the greeting of AMQP 0-9-1
    assert "amqp_address" in stranger.close_reason
    assert fleet.client(0, version=3).try_connect("", clean=False) == V3_IDENTIFIER_REJECTED
    assert bystander.try_subscribe("a/#/b") == Reason.TOPIC_FILTER_INVALID
    writer = fleet.client(0).connect()
    writer.publish("aliased", b"1", TopicAlias=1)
    nearly_too_large = (1 << 20) - 20  # a packet may have 1 MiB, with its header
    writer.publish("", b"x" * nearly_too_large, TopicAlias=1)
    assert list(map(len, bystander.take_payloads())) == [1, nearly_too_large]
    assert bystander.last_taken[1].topic == b"aliased"


def test_the_clients_own_limits_hold(fleet):
    reader = fleet.client(0, acks=False).connect(ReceiveMaximum=2, MaximumPacketSize=100).subscribe("a")
    fleet.client(1).connect().publish("a", b"1", b"large" * 20, b"2", b"3")
    assert reader.take_payloads() == [b"1", b"2"]
    reader.feed(client_packets.ack(PUBACK, reader.last_taken[1].packet_id))
    assert reader.take_payloads() == [b"3"]


def test_a_slow_subscriber_holds_up_nobody_and_loses_nothing(fleet):
    slow, fast = (fleet.client(0).connect().subscribe("a", 0) for _ in range(2))
    slow.writable = False
    payloads = [b"%d" % number + bytes(20_000) for number in range(200)]
    fleet.client(1).connect().publish("a", *payloads)
    assert fast.take_payloads() == payloads
    assert slow.account.held_bytes < 1 << 20
    slow.writable = True
    slow.connection.on_writable()
    slow.node.pump()
    assert slow.take_payloads() == payloads


def test_closed_connections_leave_nothing_behind(fleet):
    clients = [fleet.client(0).resume("a").subscribe("a", 2), fleet.client(1).connect().subscribe("$share/g/a")]
    waiting = fleet.client(2)
    clients.append(waiting)
    clients[0].send("a", qos=2)
    waiting.feed(client_packets.connect(b"w", properties=b""))  # it is dropped before its CONNACK
    for client in clients:
        client.drop()
    fleet.world.run(5)
    assert connection_state(fleet.world) == set()
    assert list(fleet.replica.partition.mqtt.by_key) == [b"\0a"]  # the persistent session "a", which has no user


def test_a_topic_that_only_has_the_name_is_not_taken_over():
    world = founded()
    node = world.nodes[1]
    create_topic(world, "mqtt", 1)
    with failing_on_internal_errors(world):
        client = MqttClient(node)
        assert client.try_connect("") == Reason.SERVER_UNAVAILABLE
        assert b"alter mqtt -c mqtt.enable=true" in client.connack
        done = []
        node.api.alter_topic(CALLER, pb.AlterTopicRequest(name="mqtt", set={"mqtt.enable": "true"}), done.append)
        node.pump()
        assert not answer(world, done).error.code
        assert MqttClient(node).connect().publish("a", b"x") == Reason.SUCCESS


def test_the_message_topic_keeps_its_shape_and_its_deletion_ends_all_sessions(fleet):
    client = fleet.client(0).resume("a")
    api = fleet.keeper.api
    assert fleet.call(api.add_partitions, pb.AddPartitionsRequest(name="mqtt", total=2)).error.code
    assert fleet.call(api.alter_topic, pb.AlterTopicRequest(name="mqtt", set={"cleanup.policy": "compact"})).error.code
    assert fleet.call(api.alter_topic, pb.AlterTopicRequest(name="mqtt", set={"mqtt.enable": "false"})).error.code
    fleet.call(api.alter_topic, pb.AlterTopicRequest(name="mqtt", reset=["mqtt.enable"]))
    assert client.publish("a", b"x") == Reason.SUCCESS
    assert not fleet.call(api.delete_topic, pb.DeleteTopicRequest(name="mqtt")).error.code
    assert client.ended() == Reason.ADMINISTRATIVE_ACTION
    assert not fleet.client(0).resume("a").session_present


def test_a_full_disk_refuses_messages_but_not_connections_or_wills(fleet):
    watcher = fleet.client(0).connect().subscribe("#")
    fleet.keeper.broker.gate.disk_full = "the disk is full"
    client = fleet.client(1).connect(will=Will(b"gone", b"will"))
    assert client.publish("a", b"refused") == Reason.QUOTA_EXCEEDED
    client.drop()
    assert watcher.take_payloads() == [b"will"]


def test_no_message_overtakes_a_refused_one_that_its_client_will_send_again(fleet):
    watcher = fleet.client(0).connect().subscribe("#")
    gate = fleet.keeper.broker.gate
    # MQTT 3 cannot refuse a message. The node closes the connection, and the client sends the message again.
    writer = MqttClient(others(fleet.world, fleet.keeper)[0], version=3).connect()
    gate.disk_full = "the disk is full"
    writer.send("a", b"refused")
    # Once the hub has sent that message to the keeper, the next one must travel in a later step.
    fleet.world.run_until(lambda: writer.broker.parts.mqtt.hub.uplink._writes, 1, "no step")
    writer.send("a", b"next")
    fleet.world.run_until(
        lambda: any(one.result.refusal.code for one in fleet.replica.partition.mqtt.hubs.values()), 1, "no refusal"
    )
    gate.disk_full = None
    assert watcher.take_payloads() == []
    assert writer.closed
