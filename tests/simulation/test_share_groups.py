"""Kafka's share groups on a simulated cluster."""

import random
from functools import partial

import pytest

from quorumlog.chaos.sim.clients.kafka.share_load import ACCEPT, GAP, REJECT, RELEASE, RENEW
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.node.api.discovery import ListenerEndpoint
from quorumlog.node.api.kafka.share_session import ShareSession
from quorumlog.node.backup.decisions import decide
from quorumlog.node.broker.queues import findings
from quorumlog.node.broker.share_groups import service
from quorumlog.node.groups.kafka.errors import GroupError
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.groups.state import GroupsState
from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.node.listeners.kafka.share import sessions as share_sessions
from quorumlog.node.metadata import queues
from quorumlog.node.metadata import share_groups as shares
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.queues import scanner
from quorumlog.node.queues.requests import calls
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.node.telemetry.names import Names
from quorumlog.node.telemetry.queues import survey_queues
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.backup_pb2 import ImportClusterRequest
from quorumlog.proto.internal_pb2 import ClusterSnapshot, ShareGroupRequest
from quorumlog.proto.queue_headers import TTL
from quorumlog.proto.quotas import FETCH_BYTES
from quorumlog.proto.rows import rows_to_batch
from quorumlog.tools.backup import plan
from quorumlog.tools.diagnosis.consumers import Coordinated, progress_of
from quorumlog.tools.diagnosis.outline import Outline
from tests.simulation.helpers.kafka import alter_queue, at_coordinator, join, send, started
from tests.simulation.helpers.scheduling import call
from tests.simulation.helpers.security import change_security
from tests.simulation.scenes import IDLE, acked, answer, batch, isolate, leader, produce, restart, values_on, with_topic
from tests.simulation.share_client import GROUP, ShareClient

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
def test_only_the_holder_settles_and_a_refused_request_changes_nothing():
    _, admin, a, b = started()
    assert (a.fetch(max_records=4), b.fetch(max_bytes=1)) == ([(0, 3, 1)], [(4, 4, 1)])
    assert a.ack((0, 4, ACCEPT)) == a.ack((4, 4, GAP)) == Code.INVALID_RECORD_STATE
    for acks in ([(0, 0, REJECT), (5, 5, ACCEPT)], [(0, (1 << 63) - 1, ACCEPT)], [(0, 1 << 62, GAP)]):
        assert a.ack(*acks) == Code.INVALID_REQUEST
    for acks in ([(1, 0, 1)], [(0, 1, 1), (1, 2, 1)], [(0, 2, 1, 1)], [(0, 0)], [(0, 0, 9)], [(0, 0, RENEW)]):
        assert a.ack(*acks) == Code.INVALID_REQUEST
    for epoch in (0, 1, 99, -2):
        assert a.ack((0, 3, ACCEPT), share_session_epoch=epoch) == Code.INVALID_SHARE_SESSION_EPOCH
    assert admin.ack((0, 3, ACCEPT), share_session_epoch=1) == Code.SHARE_SESSION_NOT_FOUND
    assert admin.offsets() == [(0, 6)]
    assert a.fetch((0, 3, ACCEPT, RELEASE, REJECT, RELEASE)) == [(1, 1, 2), (3, 3, 2), (5, 5, 1)]
    assert not a.ack((1, 1, ACCEPT), share_session_epoch=-1)
    assert b.fetch() == [(3, 3, 3), (5, 5, 2)]
    assert admin.offsets() == [(3, 3)]
    assert not b.ack((4, 4, ACCEPT))
    asked = call(admin.node, partial(admin.node.api.describe_group, CALLER), pb.DescribeGroupRequest(group=GROUP))
    assert progress_of(Coordinated({GROUP: answer(a.world, asked)}), [], Outline())[GROUP].lag == 2
    for client in (admin, a, b):
        client.close()
    a.world.run(0.1)
    assert (a.node.api.pool.held_bytes, a.broker.parts.queues.memory.sent_bytes) == (0, 0)


def second_connection(client, **options):
    other = ShareClient(client.world, client.node, client.ids["member_id"], **options)
    other.epoch = client.epoch
    return other


def test_a_member_acknowledges_on_a_second_connection_while_its_fetch_waits():
    world, admin, a, b = started(2)
    assert a.fetch() == [(0, 1, 1)]
    a.start_fetch(max_wait_ms=20_000)
    assert second_connection(a, principal="another").ack((0, 0, ACCEPT)) == Code.SHARE_SESSION_NOT_FOUND
    acking = second_connection(a)
    assert not acking.ack((0, 0, ACCEPT))
    acking.close()  # which does not end the session
    send(world, 1)
    assert (a.acquired(), b.fetch(), admin.offsets()) == ([(2, 2, 1)], [], [(1, 2)])
    a.epoch = acking.epoch
    a.start_fetch(max_wait_ms=20_000)
    assert not second_connection(a).ack((1, 1, ACCEPT), share_session_epoch=-1)
    world.run(0.1)
    assert a.methods  # the fetch did not wait on
    assert (a.acquired(), b.fetch()) == ([], [(2, 2, 2)])


def test_a_session_ends_with_the_connection_that_opened_it_last():
    world, admin, a, b = started(2)
    assert a.fetch() == [(0, 1, 1)]
    reopened = ShareClient(world, a.node, "a")
    assert reopened.fetch() == []
    a.close()
    world.run(0.1)
    assert (b.fetch(), reopened.ack((0, 0, ACCEPT))) == ([], 0)
    other = second_connection(reopened)
    other.start_fetch(max_wait_ms=20_000)
    reopened.close()
    assert (other.acquired(), other.ack((1, 1, ACCEPT))) == ([], Code.SHARE_SESSION_NOT_FOUND)
    assert b.fetch() == [(1, 1, 2)]
    for client in (admin, b, other):
        client.close()
    world.run(0.1)
    assert (a.node.api.pool.held_bytes, a.broker.parts.queues.memory.sent_bytes) == (0, 0)


@pytest.mark.parametrize("is_closed", [True, False])
def test_a_fetch_that_is_replaced_or_loses_its_connection_costs_no_attempt(is_closed):
    _, _, a, _ = started()
    assert a.fetch(max_records=2) == [(0, 1, 1)]
    other = second_connection(a)
    other.start_fetch((0, 0, ACCEPT))  # it has its records, and waits for the commit
    if is_closed:
        other.close()
    a.epoch = other.epoch
    assert a.fetch(max_records=3) == [(2, 4, 1)]
    assert is_closed or other.acquired() == []


def test_members_can_share_a_connection_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(share_sessions, "PER_CONNECTION_MAX", 2)
    _, _, a, _ = started()
    fetched = [a.fetch(member_id=member, share_session_epoch=0, max_records=1) for member in "xyz"]
    assert fetched == [[(0, 0, 1)], [(1, 1, 1)], [(0, 0, 2)]]
    acks = zip("xyz", (0, 1, 0), strict=True)
    codes = [a.ack((offset, offset, ACCEPT), member_id=member, share_session_epoch=1) for member, offset in acks]
    assert codes == [Code.SHARE_SESSION_NOT_FOUND, 0, 0]


def test_a_gap_settles_its_offset():
    _, admin, a, _ = started()
    assert (a.fetch(max_records=2), a.ack((0, 1, GAP, ACCEPT)), admin.offsets()) == ([(0, 1, 1)], 0, [(2, 4)])
    assert a.ack((2, 2, ACCEPT)) == Code.INVALID_RECORD_STATE  # nothing is in flight


def test_an_abandoned_backlog_shows_in_the_metrics():
    world, _, a, _ = started()
    assert (a.fetch(max_records=2), a.ack((0, 1, ACCEPT), share_session_epoch=-1)) == ([(0, 1, 1)], 0)
    world.run(2)
    survey_queues(a.broker, Names(200), sample := Sample())
    assert sample.numbers[Metric.LAG_RECORDS] == {(GROUP, "t"): 4}
    assert min(sample.numbers[Metric.QUEUE_AGE].values()) > 2


def test_only_renew_extends_a_lock():
    world, admin, a, b = started(2)
    alter_queue(admin, lease_ms=1000)
    assert (a.fetch(), a.fetch(max_wait_ms=700)) == ([(0, 1, 1)], [])
    assert not a.ack((0, 0, RENEW), is_renew_ack=True)
    assert a.response["acquisition_lock_timeout_ms"] == 1000
    world.run(0.4)
    assert b.fetch() == [(1, 1, 2)]
    assert (a.ack((1, 1, ACCEPT)), a.ack((0, 0, ACCEPT))) == (Code.INVALID_RECORD_STATE, 0)
    assert not b.configure({shares.RENEWALS: "false"})
    assert b.ack((1, 1, RENEW), is_renew_ack=True) == Code.INVALID_RECORD_STATE


def test_records_of_a_response_that_is_never_sent_lose_no_attempt():
    _, _, a, b = started()
    assert a.fetch(max_records=2) == [(0, 1, 1)]
    a.start_fetch((0, 0, ACCEPT))
    a.close()
    a.world.run(0.2)
    assert b.fetch() == [(1, 1, 2), (2, 5, 1)]


@pytest.mark.parametrize("crashes", [True, False])
def test_a_bad_record_does_not_take_its_batch_with_it(crashes):
    world, admin, a, _ = started()
    accepted = []
    while ranges := a.fetch():
        offsets = [one for first, last, _ in ranges for one in range(first, last + 1)]
        if 3 in offsets and crashes:
            a.close()
            a = ShareClient(world, a.node, a.ids["member_id"] + "'")  # a new process has a new id
        else:
            assert not a.ack(*[(one, one, RELEASE if 3 in offsets else ACCEPT) for one in offsets])
            accepted += [] if 3 in offsets else offsets
    assert (accepted, admin.offsets()) == ([0, 1, 2, 4, 5], [(6, 0)])


def test_a_last_attempt_is_alone_also_among_partitions():
    world, _, a, _ = started(1, partitions=6)
    other = next(number for number in range(1, 6) if leader(world, number) is a.node)
    a.fetch()
    assert [a.fetch((0, 0, RELEASE)) for _ in range(3)][-1] == [(0, 0, 4)]
    assert not a.ack((0, 0, RELEASE))
    for expected in ((1, 1, 1), (0, 0, 5), (2, 3, 1)):
        send(world, 1, other)
        world.run(0.01)
        assert a.fetch() == [expected]
        assert not a.broker.parts.queues.memory.sent_bytes


def test_a_member_that_joins_without_an_id_is_given_one():
    _, member, _, _ = started()
    joined = member.call("ShareGroupHeartbeat", group_id=GROUP, member_id="", subscribed_topic_names=["t"])
    assert not joined["error_code"]
    assert joined["member_id"]


def rdkafka_member(monkeypatch):
    endpoints = dict.fromkeys((1, 2, 3), ListenerEndpoint("host", 9092, None))
    monkeypatch.setattr("quorumlog.node.listeners.kafka.call.live_endpoints", lambda *_: endpoints)
    _, member, _, _ = started(pace=IDLE)
    member.call("ApiVersions", client_software_name="librdkafka", client_software_version="1")
    return member, [{"topic_id": member.topic.topic_id, "name": None}]


def test_a_refresh_waits_but_the_lookup_of_an_assignment_does_not(monkeypatch):
    member, by_id = rdkafka_member(monkeypatch)
    for topics, at_once in ((by_id, True), ([{"name": "t"}], False)):
        member.send("Metadata", topics=topics)
        member.world.run(0.01)
        assert bool(member.methods) == at_once
        assert [one["name"] for one in member.next()["topics"]] == ["t"]


@pytest.mark.parametrize(("epoch", "names"), [(-1, []), (0, ["t"])])
def test_a_member_that_is_leaving_does_not_learn_its_assignment(monkeypatch, epoch, names):
    member, by_id = rdkafka_member(monkeypatch)
    beat = member.ids | {"member_epoch": epoch, "subscribed_topic_names": ["t"]}
    member.send_together(("Metadata", {"topics": by_id}), ("ShareGroupHeartbeat", beat))
    assert [one["name"] for one in member.next()["topics"]] == names
    assert not member.next()["error_code"]
    assert [one["name"] for one in member.call("Metadata", topics=by_id)["topics"]] == ["t"]


def test_partitions_share_the_limit_of_a_fetch_and_take_turns():
    world, _, a, _ = started(100, partitions=6)
    led = [number for number in range(6) if leader(world, number) is a.node]
    a.fetch(max_records=1)
    served = []
    for _ in led:
        a.start_fetch(max_records=1)
        rows = a.rows()
        served += [row["partition_index"] for row in rows if row["acquired_records"]]
    assert len(led) > 1
    assert sorted(served) == led
    elsewhere = {row["partition_index"]: row["error_code"] for row in rows if row["error_code"]}
    assert elsewhere == {number: Code.NOT_LEADER_OR_FOLLOWER for number in range(6) if number not in led}


def test_a_fetch_leaves_records_for_the_other_members_of_its_topic():
    world, admin, *_ = started(records=90, partitions=3)
    portion = 30
    idle = [ShareClient(world, admin.node, name) for name in "xyz"]
    for member, topic in zip(idle, "ttu", strict=True):
        assert not member.heartbeat(topics=[topic])["error_code"]
    world.run(0.1)
    clients = [ShareClient(world, node) for node in world.nodes.values()]
    for start in range(0, 90, portion):
        assert [one for client in clients for one in client.fetch()] == [(start, start + portion - 1, 1)] * 3
    for member in idle:
        member.heartbeat(-1)
    send(world, 400)
    assert [one for client in clients for one in client.fetch()] == [(90, 489, 1)]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(6))
def test_only_a_single_record_exceeds_the_byte_limit_and_those_left_out_lose_no_attempt(seed):
    (world, _, client, _), rng = started(records=1, partitions=6), random.Random(seed)
    led = [one for one in range(6) if leader(world, one) is client.node]
    for partition in led * 10:
        send(world, 3, partition, bytes(rng.choice([1, 20, 300, 1000])))
    assert not client.fetch(max_bytes=0)
    got = []
    while len(got) < 31 * len(led):
        client.start_fetch(max_bytes=(limit := rng.choice([1, 150, 700, 1500])))
        rows = client.rows()
        new = [
            (row["partition_index"], offset, one["delivery_count"])
            for row in rows
            for one in row["acquired_records"]
            for offset in range(one["first_offset"], one["last_offset"] + 1)
        ]
        assert len(new) == 1 or 0 < sum(len(row["records"]) for row in rows) <= limit
        got += new
    assert sorted(got) == [(partition, offset, 1) for partition in led for offset in range(31)]


def test_members_that_fetch_only_once_reach_every_partition():
    world, _, a, _ = started(100, partitions=6)
    served = set()
    for _ in range(40):
        member = ShareClient(world, a.node)
        member.start_fetch(max_records=1)
        served |= {row["partition_index"] for row in member.rows() if row["acquired_records"]}
    assert len(served) > 1
    assert served == {number for number in range(6) if leader(world, number) is a.node}


def dispatcher_of(client):
    [queue] = shares.all_queues(client.broker.catalogue, GROUP)
    return client.broker.parts.queues.running(client.topic.partitions[0].group_id, queue.queue_id)


@pytest.mark.sweep(quick=0)
def test_fetches_skip_an_empty_partition_until_it_has_records_or_another_leader(monkeypatch):
    world, _, a, b = started(configs={}, pace=IDLE)
    assert a.fetch() == b.fetch() == []
    with monkeypatch.context() as patch:
        patch.delattr(ShareSession, "ask")
        assert a.fetch() == []
    for offset, (served, other) in enumerate([(a, b), (b, a), (a, b)], 6):
        a.start_fetch()
        b.start_fetch()
        send(world, 1)
        assert (served.acquired(), other.acquired()) == ([(offset, offset, 1)], [])
        assert a.fetch() == b.fetch() == []
    b.close()
    assert (a.fetch(), a.fetch()) == ([(7, 7, 2)], [])
    isolate(world, a.node)
    world.run(5)
    a.start_fetch()
    assert a.error() == Code.NOT_LEADER_OR_FOLLOWER


def test_a_backlog_is_read_on_demand_also_by_the_next_leader(monkeypatch):
    monkeypatch.setattr(scanner, "NODE_SCAN_AHEAD", 10)
    world, admin, a, _ = started(2000)
    assert dispatcher_of(a).backlogs.scanned < 20
    assert (a.fetch(), a.ack((0, 499, ACCEPT)), admin.offsets()) == ([(0, 499, 1)], 0, [(500, 1500)])
    restart(world, a.node)
    b = ShareClient(world, leader(world))
    world.run(0.5)
    assert dispatcher_of(b).backlogs.scanned < 520
    assert b.fetch() == [(500, 999, 1)]


def start_receive(client, count):
    return call(client.node, partial(calls.receive, dispatcher_of(client)), pb.ReceiveRequest(max_messages=count))


def test_nobody_is_left_waiting_when_another_takes_all_that_was_read_ahead(monkeypatch):
    monkeypatch.setattr(scanner, "NODE_SCAN_AHEAD", 10)
    world, _, a, b = started(configs={})
    a.start_fetch()
    b.start_fetch()
    send(world, 2000)
    assert all([a.acquired(), b.acquired()])
    for asked in [start_receive(a, 2000) for _ in range(2)]:
        assert answer(world, asked).deliveries.records


def test_a_native_worker_is_told_what_a_member_may_have_got_from_the_previous_leader():
    world, _, a, _ = started(2)
    assert a.fetch() == [(0, 1, 1)]
    restart(world, a.node)
    b = ShareClient(world, leader(world))
    world.run(0.5)
    send(world, 1)
    assert answer(world, start_receive(b, 3)).deliveries.redelivered == [True, True, False]


def test_an_ack_without_a_majority_is_not_confirmed():
    world, _, a, _ = started()
    a.fetch()
    assert not a.ack((0, 1, ACCEPT))
    isolate(world, a.node)
    assert a.ack((2, 3, ACCEPT)) == Code.REQUEST_TIMED_OUT
    leader(world)
    world.run(0.2)
    assert ShareClient(world, leader(world)).fetch() == [(2, 5, 1)]


def test_a_group_starts_by_its_config_and_gets_later_partitions_whole():
    world, admin, _, _ = started(configs={})
    assert admin.offsets() == [(6, 0)]
    assert join(at_coordinator(world, "old"), {shares.OFFSET_RESET: "by_duration:P99999DT1S"}).offsets() == [(0, 6)]
    grow = admin.call("CreatePartitions", topics=[{"name": "t", "count": 2}])
    assert not grow["results"][0]["error_code"]
    send(world, 3, partition=1)
    assert admin.heartbeat(1, None)["assignment"]["topic_partitions"][0]["partitions"] == [0, 1]
    assert admin.offsets() == [(6, 0), (0, 3)]


def test_only_an_empty_group_is_reset_or_deleted():
    _, admin, a, _ = started(partitions=2, configs={})

    def reset():
        topics = [{"topic_name": "t", "partitions": [{"start_offset": 2}]}]
        return admin.call("AlterShareGroupOffsets", group_id=GROUP, topics=topics)["error_code"]

    def forget():
        return admin.call("DeleteShareGroupOffsets", group_id=GROUP, topics=[{"topic_name": "t"}])["error_code"]

    def delete():
        return admin.call("DeleteGroups", groups_names=[GROUP])["results"][0]["error_code"]

    assert reset() == forget() == delete() == Code.NON_EMPTY_GROUP
    admin.heartbeat(-1)
    assert (reset(), admin.offsets(), a.fetch()) == (0, [(2, 4), (6, 0)], [(2, 5, 1)])
    assert (forget(), admin.offsets()) == (0, [])
    assert (reset(), delete(), admin.broker.catalogue.queues) == (0, 0, {})
    admin.world.run(2)
    assert forget() == delete() == Code.GROUP_ID_NOT_FOUND


def test_a_group_id_has_one_type_also_in_a_snapshot():
    world, admin, _, _ = started()
    consumer = {"member_id": "c", "subscribed_topic_names": ["t"], "rebalance_timeout_ms": 1000}
    admin.heartbeat(-1)
    assert admin.call("ConsumerGroupHeartbeat", group_id=GROUP, **consumer)["error_code"] == Code.GROUP_ID_NOT_FOUND
    assert admin.call("JoinGroup", group_id=GROUP)["error_code"] == GroupError.INCONSISTENT_GROUP_PROTOCOL
    commit = admin.call("OffsetCommit", group_id=GROUP, topics=[{"name": "t", "partitions": [{}]}])
    assert commit["topics"][0]["partitions"][0]["error_code"] == Code.GROUP_ID_NOT_FOUND
    other = at_coordinator(world, "other")
    assert not other.call("ConsumerGroupHeartbeat", group_id="other", **consumer)["error_code"]
    assert other.heartbeat()["error_code"] == Code.GROUP_ID_NOT_FOUND
    (state := GroupsState()).restore(admin.broker.parts.groups.coordinator_of(GROUP).state.snapshot())
    assert state.groups[GROUP].share


@pytest.mark.sweep(quick=0)
def test_idle_groups_and_queues_without_a_group_expire_unless_they_have_a_backlog(monkeypatch):
    monkeypatch.setattr(service, "SWEEP_SECONDS", 0.5)
    short = partial(GroupSettings, hour_seconds=1, retention_seconds=3, is_retention_set=True)
    monkeypatch.setattr("tests.simulation.scenes.GroupSettings", short)
    world, admin, _, _ = started(pace=IDLE)
    join(at_coordinator(world, "idle")).heartbeat(-1)  # it starts at the earliest record
    for group, offset in ("restored", 6), ("behind", 5):
        restored = ShareGroupRequest(group=group, topic_id=admin.topic.topic_id, start_offsets=[offset])
        answer(world, call(admin.node, admin.broker.parts.queue_admin.change, restored))
    world.run(2)
    assert len(admin.broker.catalogue.queues) == 4
    world.run(6)
    groups = {one.name for node in world.nodes.values() for one in node.broker.parts.groups.led_groups()}
    assert {one.group for one in admin.broker.catalogue.queues.values()} == groups == {GROUP, "idle", "behind"}


def test_a_member_is_told_why_its_group_cannot_start(monkeypatch):
    monkeypatch.setattr(queues, "QUEUES_PER_TOPIC_MAX", 0)
    _, admin, _, _ = started()
    assert admin.heartbeat(1)["error_code"] == GroupError.GROUP_MAX_SIZE_REACHED


def test_configs_are_checked_reach_the_queue_and_survive_a_backup():
    world, admin, a, _ = started(2)
    wrong = {shares.LOCK_MS: "1", shares.DELIVERY_LIMIT: "²", shares.OFFSET_RESET: "by_duration:PT", "x": "1"}
    for name, value in (*wrong.items(), (shares.DEAD_LETTERS, "__groups")):
        assert a.configure({name: value}) == Code.INVALID_CONFIG
    wanted = {shares.DELIVERY_LIMIT: "2", shares.DEAD_LETTERS: "dlq"}
    assert not a.configure({shares.LOCK_MS: "20000"}, validate_only=True)
    assert not a.configure(wanted | {shares.OFFSET_RESET: None})
    assert (a.fetch(), a.fetch((0, 1, REJECT, RELEASE)), a.fetch((1, 1, RELEASE))) == ([(0, 1, 1)], [(1, 1, 2)], [])
    world.run(2)
    assert values_on(world, leader(world, topic="dlq"), topic="dlq") == [b"v"] * 2

    (target := Catalogue()).restore(saved := admin.broker.catalogue.snapshot())
    assert target.group_configs.pop(GROUP).values == wanted
    finish = plan.settings(ClusterSnapshot.FromString(saved), ClusterSnapshot(), [])
    target.apply(1, decide(target, ImportClusterRequest(backup_id=b"b", finish=finish), None, False, 0))
    assert target.group_configs[GROUP].values == wanted


def test_reading_needs_the_topic_also_while_a_fetch_waits_and_dead_letters_are_no_way_around():
    def acl(user, operation, kind, name):
        return pb.Acl(principal=user, operation=operation, resource_type=kind, name=name)

    world, _ = with_topic(pace=IDLE)
    read, write = acl("u", "read", "topic", "t"), acl("v", "all", "topic", "dlq")
    acls = [read, acl("v", "describe", "topic", "t"), *(acl(user, "all", "group", GROUP) for user in "uv")]
    change_security(world, {"acls": acls})
    join(at_coordinator(world, principal="v"))
    stranger, reader = (ShareClient(world, leader(world), principal=user) for user in "vu")
    assert not stranger.broker.catalogue.queues
    join(at_coordinator(world, principal="u"))
    stranger.start_fetch()
    denied = stranger.error(), stranger.ack((0, 0, ACCEPT)), stranger.configure({shares.DEAD_LETTERS: "dlq"})
    assert set(denied) == {Code.TOPIC_AUTHORIZATION_FAILED}

    assert reader.fetch() == []
    change_security(world, remove_acls=[read])
    reader.start_fetch()
    assert reader.error() == Code.TOPIC_AUTHORIZATION_FAILED
    change_security(world, {"acls": [read]})

    reader.start_fetch(max_wait_ms=10_000)
    change_security(world, remove_acls=[read])
    request = pb.ProduceRequest(batches=[pb.PartitionBatch(topic="t", batch=batch([b"secret"]))])
    acked(world, call(reader.node, reader.broker.parts.producing.produce, request))
    assert reader.acquired() == []
    change_security(world, {"acls": [read, write]})
    assert not stranger.configure({shares.DEAD_LETTERS: "dlq"})
    assert (reader.fetch(), reader.ack((0, 0, REJECT))) == ([(0, 0, 1)], 0)
    world.run(2)
    assert [one.dying for _, one in reader.broker.parts.queues.stats() if one.dead_letters] == [1]


def test_a_member_over_its_quota_locks_nothing_but_can_ack():
    world, _, other, _ = started(configs={})
    send(world, 3, value=bytes(10_000))
    other.broker.catalogue.quotas.apply(pb.QuotaSettings(quotas=[{"user": "u", "rates": {FETCH_BYTES: 1000}}]))
    slow = ShareClient(world, other.node, principal="u")
    assert (slow.fetch(), slow.fetch((6, 6, ACCEPT))) == ([(6, 6, 1)], [])
    assert slow.response["throttle_time_ms"]
    assert (other.offsets(), other.fetch()) == ([(7, 2)], [(7, 8, 1)])


def test_a_long_backlog_is_counted_exactly_through_deletion_and_expiry():
    world, admin, a, _ = started(2500)
    rows = [pb.Record(value=b"v", headers=[{"name": name, "value": b"1"}]) for name in ("h", TTL, "h")]
    for _ in range(4):
        send(world, 2500)
    acked(world, produce(a.node, rows_to_batch(pb.Rows(records=rows), 1)))
    assert (a.fetch(max_records=1500), admin.offsets()) == ([(0, 1499, 1)], [(0, 12_503)])
    deleted = a.call("DeleteRecords", topics=[{"name": "t", "partitions": [{"offset": 7000}]}])
    assert deleted["topics"][0]["partitions"][0]["low_watermark"] == 7000
    ranges, got = [(0, 1499, 1)], []
    while ranges := a.fetch(*[(first, last, ACCEPT) for first, last, _ in ranges], max_records=1700):
        got += [offset for first, last, _ in ranges for offset in range(first, last + 1)]
    assert got == [*range(7000, 12_501), 12_502]
    [(_, stats)] = a.broker.parts.queues.stats()
    assert (stats.totals, admin.offsets()) == ({"acked": 7002, "missed": 5500, "expired": 1}, [(12_503, 0)])


@pytest.mark.sweep(quick=0)
def test_a_record_that_is_deleted_while_locked_is_missed_when_its_member_leaves(monkeypatch):
    monkeypatch.setattr(findings, "OLD_MS", 10_000)
    world, admin, a, _ = started(1, pace=IDLE)
    assert a.fetch() == [(0, 0, 1)]
    a.call("DeleteRecords", topics=[{"name": "t", "partitions": [{"offset": 1}]}])
    world.run(1)
    assert not a.ack(share_session_epoch=-1)
    world.run(15)
    status = pb.StatusResponse()
    a.broker.parts.queues.describe(status)
    [stats] = status.queues
    assert (stats.ready, stats.totals["missed"], list(status.findings), admin.offsets()) == (0, 1, [], [(1, 0)])
