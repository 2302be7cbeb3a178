"""What an operator does with sessions and retained messages, and what ends by itself, under virtual time."""

import json
from dataclasses import replace

import pytest

from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.node.api.mqtt.admin import MqttAdminApi
from quorumlog.node.api.security import SecurityApi
from quorumlog.node.broker.mqtt import limits, matcher, retained_admin, session_admin, session_review, subscriber
from quorumlog.node.broker.mqtt.reading import read_to_end
from quorumlog.node.mqtt.expiry import PROTOCOL_UNKNOWN, ExpiryLimits
from quorumlog.node.mqtt.packets import PUBACK
from quorumlog.node.mqtt.wire import Reason
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.node.telemetry.survey import survey_mqtt
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_admin_pb2 as ma
from tests.node.security.site import CREDENTIALS
from tests.simulation.mqtt_client import PacketTypes, disconnect_body, encode_properties
from tests.simulation.mqtt_scene import limit_retained_memory, retained_record, subscribe_all
from tests.simulation.scenes import leader, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

NEVER_EXPIRES = 0xFFFF_FFFF  # as a session's expiry interval


def pages(fleet, method, request, node=1):
    """Yield each page of the answer of the admin API's `method`."""
    while True:
        page = fleet.call(getattr(MqttAdminApi(fleet.nodes[node].api), method), request)
        assert not page.error.code, page.error
        yield page
        if not page.next:
            return
        request.after = page.next


def sessions(fleet, **selector):
    request = ma.ListSessionsRequest(selector=selector)
    return [one for page in pages(fleet, "list_sessions", request) for one in page.sessions]


def client_ids(fleet, **selector):
    return [one.client_id for one in sessions(fleet, **selector)]


def end_sessions(fleet, *, dry_run=False, **selector):
    """Returns how many were ended."""
    request = ma.EndSessionsRequest(selector=selector, dry_run=dry_run)
    return sum(page.ended for page in pages(fleet, "end_sessions", request))


def retained_topics(fleet, node=1, **selector):
    request = ma.ListRetainedRequest(selector=selector)
    return [one.topic for page in pages(fleet, "list_retained", request, node) for one in page.messages]


def clear_retained(fleet, **selector):
    """Returns how many were cleared."""
    return sum(page.cleared for page in pages(fleet, "clear_retained", ma.ClearRetainedRequest(selector=selector)))


def alter_users(fleet, **change):
    assert not fleet.call(SecurityApi(fleet.nodes[0].api).alter, pb.AlterSecurityRequest(**change)).error.code


def findings(fleet, code):
    return [one for node in fleet.nodes for one in node.broker.context.services.all_findings() if one.code == code]


def metric(fleet, name):
    """The metric's values from all nodes, by the tuple of label values."""
    sample = Sample()
    for node in fleet.nodes:
        survey_mqtt(node.broker, sample)
    return sample.numbers.get(name, {})


def delayed_will(topic):
    delay = encode_properties(PacketTypes.WILLMESSAGE, WillDelayInterval=8)
    return client_packets.Will(topic, b"gone", properties=delay)


def replace_keeper(fleet):
    """Crash and restart the keeper, so that the next one has only what is stored."""
    old = fleet.keeper
    old.crash()
    restart(fleet.world, old)
    fleet.world.run(3)


def test_clean_sessions_on_any_node_show_their_filters_and_are_selected_by_them(fleet):
    for node in range(3):
        fleet.client(node).connect(f"clean-{node}").subscribe("all/#").subscribe(f"own/{node}")
    fleet.client(0).resume("kept").subscribe("own/1")
    listed = {one.client_id: (list(one.filters), one.filter_count) for one in sessions(fleet)}
    assert listed == {"kept": (["own/1"], 1)} | {f"clean-{node}": (["all/#", f"own/{node}"], 2) for node in range(3)}
    assert client_ids(fleet, filter="own/1") == ["clean-1", "kept"]
    assert end_sessions(fleet, filter="own/2") == 1
    assert client_ids(fleet, filter="all/#") == ["clean-0", "clean-1"]


def test_sessions_are_selected_across_pages(fleet, monkeypatch):
    monkeypatch.setattr(session_admin, "PAGE_SESSIONS", 2)
    monkeypatch.setattr(session_admin, "EXAMINED_MAX", 3)
    for name in "old-2", "old-1", "old-10":
        fleet.client(0, user="ann").resume(name).subscribe("a/#").disconnect()
    fleet.world.run(4)
    fleet.client(0, user="anna").resume("new", SessionExpiryInterval=NEVER_EXPIRES).subscribe("b").disconnect()
    fleet.client(2).connect("writer", will=client_packets.Will(b"gone", b"x")).publish("a/1", b"x", b"y")
    fleet.world.run(0.5)
    writer, old, _, _, new = sessions(fleet)  # sorted by user: none, ann three times, anna
    assert (writer.node_id, writer.offline_since_ms, writer.will_topic) == (fleet.nodes[2].broker.node_id, 0, "gone")
    assert (old.user, old.filters, old.backlog, old.expiry_seconds) == ("ann", ["a/#"], 2, 3600)
    assert (new.backlog, new.HasField("expiry_seconds")) == (0, False)
    assert client_ids(fleet, user="ann") == client_ids(fleet, offline_ms=2000) == ["old-1", "old-10", "old-2"]
    assert client_ids(fleet, user="") == client_ids(fleet, online=True) == ["writer"]
    assert client_ids(fleet, client_id="old-1") == ["old-1"]
    assert client_ids(fleet, client_id_prefix="old-1") == ["old-1", "old-10"]
    assert client_ids(fleet, filter="b") == ["new"]
    assert end_sessions(fleet, online=False, dry_run=True) == end_sessions(fleet, online=False) == 4
    assert client_ids(fleet) == ["writer"]


def test_an_ended_session_loses_its_connection_and_backlog_and_its_will_is_sent(fleet, caplog):
    caplog.set_level("INFO", "quorumlog.audit")
    watcher = fleet.client(0).connect().subscribe("wills/+")
    online = fleet.client(2, user="ann").resume("online", will=delayed_will(b"wills/online")).subscribe("$share/g/a")
    fleet.client(2, user="ann").resume("away", will=delayed_will(b"wills/away")).subscribe("a").drop()
    fleet.produce(pb.Record(key=b"b", value=b"x"))
    assert end_sessions(fleet, user="ann") == 2
    (audited,) = [json.loads(one) for one in caplog.messages if "mqtt_sessions_ended" in one]
    assert (audited["selector"], audited["count"]) == ({"user": "ann"}, 2)
    assert online.ended() == Reason.ADMINISTRATIVE_ACTION
    assert watcher.take_payloads(3) == [b"gone"] * 2
    assert not fleet.keeper.broker.catalogue.queues
    replace_keeper(fleet)
    assert not any(fleet.client(1, user="ann").resume(name).session_present for name in ("online", "away"))


@pytest.mark.parametrize("node_dies", [False, True])
def test_the_will_of_a_user_who_is_deleted_while_connected_is_not_sent(fleet, node_dies):
    alter_users(fleet, create_users=[pb.User(name="ann", credentials=CREDENTIALS)])
    keeper_index = fleet.nodes.index(fleet.keeper)
    other_index = keeper_index - 1
    watcher = fleet.client(keeper_index).connect().subscribe("will")
    for user in "ann", "bob":
        device = fleet.client(other_index, user=user).connect(will=client_packets.Will(b"will", user.encode()))
    if node_dies:
        device.node.crash()
    request = pb.AlterSecurityRequest(delete_users=["ann"])
    assert not fleet.call(SecurityApi(fleet.keeper.api).alter, request).error.code
    assert watcher.take_payloads(10) == ([b"bob"] if node_dies else [])
    assert not any(key.startswith(b"ann") for key in fleet.replica.partition.mqtt.by_key)


@pytest.mark.parametrize("returns_before_the_review", [False, True])
def test_a_deleted_user_leaves_no_session_or_delayed_will_to_its_namesake(
    fleet, monkeypatch, returns_before_the_review
):
    user = pb.User(name="ann", credentials=CREDENTIALS)
    alter_users(fleet, create_users=[user])
    fleet.client(1, user="bob").resume("device").subscribe("$share/g/jobs").disconnect()
    old = fleet.client(1, user="ann").resume("device", will=delayed_will(b"will")).subscribe("$share/g/jobs")
    old.publish("state", b"kept", retain=True)
    old.drop()
    watcher = fleet.client(0).connect().subscribe("will")
    with monkeypatch.context() as patch:
        if returns_before_the_review:  # which is the keeper's search for the sessions of deleted users
            patch.setattr(session_review.SessionReview, "tick", lambda *_: None)
        alter_users(fleet, delete_users=["ann"])
        alter_users(fleet, create_users=[user])
        fleet.world.run(1)
        assert client_ids(fleet, user="ann") == (["device"] if returns_before_the_review else [])
        new = fleet.client(1, user="ann").resume("device")
    assert not new.session_present
    new.disconnect()
    assert watcher.take_payloads(10) == []
    replace_keeper(fleet)
    assert [one.user for one in sessions(fleet, online=False) if one.user] == ["ann", "bob"]
    assert len(fleet.keeper.broker.catalogue.queues) == 1  # bob's shared subscription
    assert retained_topics(fleet) == ["state"]


@pytest.mark.sweep(quick=0)
def test_lowered_limits_end_the_stored_sessions_whose_protocol_is_known(fleet):
    for name in "old", "new":
        fleet.client(0, version=4).resume(f"{name}-v3").disconnect()
        fleet.client(0).resume(f"{name}-v5").disconnect()
    for node in fleet.nodes:  # a session that was stored at level 12 has no protocol version
        stored = node.broker.multi.replicas[fleet.replica.group_id].partition.mqtt.by_key
        for key in b"\0old-v3", b"\0old-v5":
            stored[key].protocol = PROTOCOL_UNKNOWN
    fleet.keeper.broker.parts.mqtt.keeper.expiry_limits = ExpiryLimits(before_v5=3, v5=8)
    # In the order new-v3, new-v5, old-v3, old-v5.
    assert [one.expiry_seconds for one in sessions(fleet)] == [3, 8, 0, 3600]  # 0: none
    for sessions_left in 3, 2:
        fleet.world.run(6)
        assert len(fleet.keeper.broker.parts.mqtt.keeper.state.by_key) == sessions_left
    assert client_ids(fleet) == ["old-v3", "old-v5"]


def test_a_client_of_mqtt_5_is_told_the_cap_and_cannot_pass_it_when_it_leaves(fleet):
    broker = fleet.nodes[0].broker
    capped = replace(broker.config, mqtt_session_expiry_seconds_max=60)
    broker.config = capped
    object.__setattr__(broker.context, "config", capped)
    device = fleet.client(0).resume("device")
    assert device.connack_properties()["SessionExpiryInterval"] == 60
    device.disconnect(disconnect_body(session_expiry_seconds=NEVER_EXPIRES))
    fleet.world.run(0.5)
    assert [one.expiry_seconds for one in sessions(fleet)] == [60]


@pytest.mark.sweep(quick=0)
def test_sessions_on_one_filter_share_a_backlog_and_read_only_what_matches(fleet, monkeypatch):
    monkeypatch.setattr(matcher, "TRIM_SECONDS", 3)
    for name in "one", "two":
        fleet.client(0).resume(name).subscribe("a").disconnect()
    payloads = [b"%d" % number for number in range(1100)]  # more than a session could list as single offsets
    other = pb.Record(key=b"other", value=b"x")
    fleet.produce(*(record for one in payloads for record in (pb.Record(key=b"a", value=one), other, other)))
    fleet.world.run(6)
    replace_keeper(fleet)
    state = fleet.replica.partition.mqtt
    assert not any(one.backlog.ranges for one in state.by_key.values())
    looked_at = []
    of_filters = subscriber.Trie.of_filters
    monkeypatch.setattr(subscriber.Trie, "of_filters", lambda trie, key: looked_at.append(key) or of_filters(trie, key))
    assert fleet.client(1).resume("one").take_payloads(2) == payloads
    assert b"other" not in looked_at
    assert end_sessions(fleet, client_id="two") == 1
    fleet.world.run(matcher.TRIM_SECONDS)
    fleet.produce(other)
    fleet.world.run(6)
    assert not state.filter_backlogs


def test_a_connected_subscriber_that_falls_behind_is_named_until_it_catches_up(fleet, monkeypatch):
    monkeypatch.setattr(limits, "BEHIND_SECONDS", 3)
    slow = fleet.client(0, user="ann", acks=False).connect("slow", ReceiveMaximum=1).subscribe("a")
    fleet.client(0, user="bob").connect("quick").subscribe("a")
    fleet.client(1).connect().publish("a", b"x", b"y", b"z")
    fleet.world.run(8)
    (found,) = findings(fleet, "MQTT_SUBSCRIBER_BEHIND")
    assert "'slow' of user 'ann'" in found.message
    assert "quick" not in found.message
    assert 3 < metric(fleet, Metric.MQTT_SUBSCRIBER_LAG)["ann",] <= 8
    slow.acks = True
    slow.feed(client_packets.ack(PUBACK, slow.messages[0].packet_id))
    fleet.world.run(3)
    assert not findings(fleet, "MQTT_SUBSCRIBER_BEHIND")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("clients", [1, 4])
def test_filters_are_reported_before_a_client_or_its_node_is_refused_any(fleet, clients):
    fleet.client(0, user="bob").connect().subscribe("a")
    memory = fleet.nodes[0].broker.parts.mqtt.hub.filter_memory
    one_filter_bytes = memory.size_bytes
    memory.size_bytes_max = 160 * clients * one_filter_bytes
    houses = [fleet.client(0, user="ann", version=3).connect() for _ in range(clients)]
    # The warning begins at 80% of a limit. One client may take 3/4 of the memory, so 108 filters are 90% of its own
    # limit. Four clients with 140 each take 88% of the node's.
    names = [b"%d" % number for number in range(108 if clients == 1 else 140)]
    for house in houses:
        assert not findings(fleet, "MQTT_FILTERS_FULL")
        assert set(subscribe_all(house, names)) == {1}
    (found,) = findings(fleet, "MQTT_FILTERS_FULL")
    assert "--for-user ann" in found.fix
    assert 0.8 < metric(fleet, Metric.MQTT_USER_LIMIT_USED)["filters", "ann"] < 1
    assert 0.8 < metric(fleet, Metric.MQTT_LIMIT_USED)["filters",] < 1
    houses[0].drop()
    fleet.world.run(0.5)
    assert not findings(fleet, "MQTT_FILTERS_FULL")


def test_retained_messages_are_listed_in_pages_and_cleared_on_all_nodes(fleet, monkeypatch):
    monkeypatch.setattr(retained_admin, "PAGE_MESSAGES", 2)
    names = ["/a", "$own/a", "a", "a/", "a/b", "a/b/c", "a!", "b/b"]
    for number, name in enumerate(names):
        fleet.client(0, user=("ann", "bob")[number % 2]).connect().publish(name, b"x", retain=True)
    assert retained_topics(fleet) == names
    assert retained_topics(fleet, user="bob") == names[1::2]
    assert retained_topics(fleet, filter="+/b") == ["a/b", "b/b"]
    watcher = fleet.client(2).connect().subscribe("a/b")
    assert clear_retained(fleet, filter="a/#") == 4
    assert watcher.take_payloads() == [b"x", b""]  # the retained message, and the empty one that clears it
    replace_keeper(fleet)
    assert [retained_topics(fleet, node) for node in range(3)] == [["/a", "$own/a", "a!", "b/b"]] * 3


@pytest.mark.sweep(quick=0)
def test_a_user_who_fills_the_retained_messages_is_refused_alone_and_named(fleet, monkeypatch):
    limit_retained_memory(monkeypatch, 20_000)
    faulty = fleet.client(1, user="faulty").connect()
    codes = [faulty.publish(f"heat/{number}", b"x", retain=True) for number in range(25)]
    assert codes[-1] == Reason.QUOTA_EXCEEDED
    for number in range(40):  # wills are never refused
        will = client_packets.Will(b"wills/%d" % number, b"x", retain=True)
        fleet.client(1, user="faulty").connect(will=will).drop()
    device = fleet.client(1, user="new").connect(will=client_packets.Will(b"state", b"offline", retain=True))
    assert device.publish("state", b"online", retain=True) == Reason.SUCCESS
    device.drop()
    fleet.world.run(1)
    assert fleet.client(1).connect().subscribe("state").take_payloads() == [b"offline"]
    assert not fleet.nodes[1].broker.parts.mqtt.hub.retained.left_out
    assert "--for-user faulty" in findings(fleet, "MQTT_RETAINED_FULL")[0].fix
    assert metric(fleet, Metric.MQTT_USER_LIMIT_USED)["retained", "faulty"] > 0.9
    clear_retained(fleet, user="faulty")
    assert retained_topics(fleet) == ["state"]
    assert not findings(fleet, "MQTT_RETAINED_FULL")


def test_a_node_loads_what_it_had_left_out_once_there_is_memory(fleet, monkeypatch):
    limit_retained_memory(monkeypatch, 5000)
    connected = fleet.client(1).connect()
    fleet.produce(*(retained_record(b"many/%d" % number, b"x") for number in range(11)), retained_record(b"last", b"x"))
    assert "last" not in retained_topics(fleet)
    clear_retained(fleet, filter="many/#")
    fleet.world.run(3)
    assert connected.subscribe("#").take_payloads() == [b"x"]
    assert retained_topics(fleet) == retained_topics(fleet, 0) == ["last"]


def stored_records(fleet):
    """All records of the topic `mqtt.retained`."""
    node = fleet.keeper
    records = []

    async def read():
        topic = node.broker.catalogue.topics["mqtt.retained"]
        await read_to_end(node.broker.context, topic, 0, records.extend)

    node.enter(lambda: node.broker.context.tasks.spawn(read()))
    fleet.world.run(1)
    return records


def stored_copies(fleet):
    """The payload that `mqtt.retained` has for each topic whose last record is no tombstone."""
    latest = {one.key: one for one in stored_records(fleet)}
    return {key: one.value for key, one in latest.items() if one.HasField("value")}


@pytest.mark.sweep(quick=0)
def test_an_expired_message_gets_a_tombstone_from_any_keeper_unless_it_was_replaced(fleet):
    writer = fleet.client(0).connect()
    for name, seconds in ("brief", 2), ("replaced", 2), ("longer", 20):
        writer.publish(name, b"old", retain=True, MessageExpiryInterval=seconds)
    fleet.world.run(1)
    writer.publish("replaced", b"new", retain=True)
    fleet.world.run(10)
    assert stored_copies(fleet) == {b"replaced": b"new", b"longer": b"old"}
    replace_keeper(fleet)
    fleet.world.run(15)
    assert stored_copies(fleet) == {b"replaced": b"new"}


@pytest.mark.sweep(quick=0)
def test_a_cleared_message_leaves_a_topic_that_was_created_without_a_compaction_lag(fleet):
    node = leader(fleet.world, topic="mqtt.retained")
    request = pb.AlterTopicRequest(name="mqtt.retained", reset=["max.compaction.lag.ms"])
    assert not fleet.call(node.api.alter_topic, request).error.code

    def go_to_day(days):
        for one in fleet.nodes:
            one.clock.set_wall_offset(days * 24 * 3600)
        fleet.world.run(10)

    fleet.produce(*(retained_record(b"%d" % number, b"state") for number in range(100)))
    fleet.world.run(1)
    go_to_day(1.1)  # the lag that a new topic would have is one day
    fleet.produce(retained_record(b"7", b""))  # too small a part of the topic to cause a compaction by its size
    fleet.world.run(1)
    go_to_day(2.2)
    assert [one.value for one in stored_records(fleet) if one.key == b"7"] in ([], [b""])


def test_the_copy_of_the_retained_messages_cannot_be_changed_directly(fleet):
    batch = {"topic": "mqtt.retained", "rows": {"records": [{"key": b"a", "value": b"x"}]}}
    node = leader(fleet.world, topic="mqtt.retained")
    answers = [
        fleet.call(node.api.produce, pb.ProduceRequest(batches=[batch])),
        fleet.call(node.api.delete_records, pb.DeleteRecordsRequest(topic="mqtt.retained", before_offset=-1)),
        fleet.call(
            node.api.alter_topic, pb.AlterTopicRequest(name="mqtt.retained", set={"cleanup.policy": "compact,delete"})
        ),
    ]
    assert [one.error.code for one in answers] == [pb.INVALID_REQUEST, pb.INVALID_REQUEST, pb.INVALID_CONFIG]
