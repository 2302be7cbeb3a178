"""`Consume` through any node: sharing, order by key, failures of either side, and the group commands."""

import pytest

from quorumlog.chaos.sim.checks.listeners import connection_state
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.api.quotas import QuotasApi
from quorumlog.node.broker.consuming.served_queue import ServedConsumer
from quorumlog.node.broker.share_groups.stream_members import SESSION_MS
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import messaging_pb2 as mp
from tests.simulation.consumers import (
    QUEUE,
    Reader,
    call,
    change_queue,
    commit,
    coordinator,
    describe,
    numbered,
    store,
    with_topic,
)
from tests.simulation.helpers.costs import calls_of
from tests.simulation.scenes import isolate, leader, others, values_on

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
def test_more_members_than_partitions_share_the_messages_and_leave_nothing_behind():
    world = with_topic()
    readers = [Reader(world, node, handler_seconds=0.01, max_unacked=4) for node in world.nodes.values()]
    for reader in readers:
        reader.opened()
    store(world, *numbered(90))
    world.run(1)
    assert sorted((value for reader in readers for value in reader.values), key=int) == numbered(90)
    assert min(len(reader.received) for reader in readers) > 20
    described = describe(world)
    assert [(one.client_id, one.kafka) for one in described.members] == [("reader", False)] * 3
    assert [(one.offset, one.unsettled) for one in described.backlogs] == [(90, 0)]
    for reader in readers:
        reader.finish()
    assert describe(world).state == "empty"
    world.run(1.5)
    assert not connection_state(world)
    assert not any(broker.context.relay.memory.share for broker in world.brokers().values())


def test_a_failing_message_backs_off_and_blocks_only_its_key():
    world = with_topic()
    store(world, b"a1", b"a2", key=b"a", headers=[pb.Header(name="h", value=b"v")], timestamp_ms=5)
    store(world, None, key=b"b")
    reader = Reader(world, world.nodes[1])
    first, other = reader.wait(2)
    assert first.message == mp.Message(key=b"a", value=b"a1", headers={"h": b"v"})
    assert (first.attempt, first.timestamp_ms, other.offset, other.message.tombstone) == (1, 5, 2, True)
    reader.send(retry=[first.ack_id], ack=[other.ack_id, other.ack_id, ""])  # a repeated or empty id is ignored
    world.run(0.4)
    assert len(reader.received) == 2
    for attempt in range(2, 6):
        again = reader.wait(attempt + 1, seconds=30)[-1]
        assert (again.message.value, again.attempt) == (b"a1", attempt)
        if attempt < 5:
            reader.send(retry=[again.ack_id])
        else:
            reader.send(ack=[again.ack_id])
    assert reader.wait(7)[-1].message.value == b"a2"


@pytest.mark.parametrize(("pause", "meanwhile"), [(mp.PAUSE_KEY, [b"b", b"b"]), (mp.PAUSE_QUEUE, [])])
def test_a_release_pauses_all_partitions_and_what_waits_in_the_node(pause, meanwhile):
    world = with_topic(partitions=2)
    store(world, b"a", key=b"a")
    reader = Reader(world, world.nodes[1], max_unacked=1)
    (first,) = reader.wait(1)
    for partition in range(2):
        store(world, b"a", key=b"a", partition=partition)
        store(world, b"b", key=b"b", partition=partition)
    reader._handler_seconds = 0.01
    reader.send(release=[mp.Release(ack_id=first.ack_id, delay_ms=3000, pause=pause)])
    world.run(2.9)
    assert reader.values[1:] == meanwhile
    assert {one.attempt for one in reader.wait(6, seconds=1)} == {1}


@pytest.mark.parametrize("limit", [{"max_attempts": 3}, {"ttl_ms": 1000}])
def test_a_group_drops_messages_only_if_that_is_asked_for(limit):
    world = with_topic()
    Reader(world, world.nodes[1]).opened()
    request = pb.AlterQueueRequest(name=QUEUE, policy=pb.QueuePolicy(dead_letters="", **limit), fields=limit)
    assert "--dead-letters" in call(world, lambda api: QueuesApi(api).change_queue, request).error.hint
    request.fields.append("dead_letters")
    change_queue(world, request)
    change_queue(world, pb.AlterQueueRequest(name=QUEUE, policy=pb.QueuePolicy(lease_ms=5000), fields=["lease_ms"]))


@pytest.mark.sweep(quick=0)
def test_acks_share_requests_to_the_leaders_but_none_waits_long(monkeypatch):
    world = with_topic(partitions=3)
    requests = calls_of(monkeypatch, ServedConsumer, "on_request")
    for partition in range(3):
        store(world, *numbered(300), partition=partition)
    busy = Reader(world, world.nodes[1], handler_seconds=0.0003, max_unacked=100)
    busy.wait(900)
    assert len(requests) < 200
    world.run(1)
    busy.finish()
    store(world, b"a1", b"a2", b"a3", key=b"a")
    store(world, *numbered(5))
    slow = Reader(world, world.nodes[1])
    # The client keeps the five messages without a key. Still, each ack must soon release the next message of key a.
    slow.send(ack=[slow.wait(6)[0].ack_id])
    slow.send(ack=[slow.wait(7, seconds=0.15)[-1].ack_id])
    assert slow.wait(8, seconds=0.03)[-1].message.value == b"a3"


def test_only_a_broken_or_hung_stream_costs_its_deliveries_an_attempt():
    world = with_topic(partitions=2)
    for partition in range(2):
        store(world, b"v", partition=partition)
    broken = Reader(world, world.nodes[1], max_unacked=1)
    (held,) = broken.wait(1)
    broken.close()
    orderly = Reader(world, world.nodes[2])
    attempts = {held.partition: 2, 1 - held.partition: 1}  # by partition
    assert {one.partition: one.attempt for one in orderly.wait(2, seconds=1)} == attempts
    orderly.send(ack=[held.ack_id])  # an id of another stream settles nothing
    orderly.finish()
    hung = Reader(world, world.nodes[3])
    assert {one.partition: one.attempt for one in hung.wait(2, seconds=1)} == attempts
    hung.stream._timeout_ms = lambda queue: 2000
    assert hung.error().code == pb.TIMED_OUT
    assert sorted(one.attempt for one in Reader(world, world.nodes[1]).wait(2, seconds=4)) == [2, 3]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("handler_seconds", [0.002, 0.3])
def test_a_small_window_gives_each_partition_its_turn(handler_seconds):
    world = with_topic(partitions=4)
    for partition in range(3):
        store(world, *numbered(40), partition=partition)
    reader = Reader(world, world.nodes[1], max_unacked=1, handler_seconds=handler_seconds)
    partitions = [one.partition for one in reader.wait(30, seconds=30 * handler_seconds + 2)]
    assert min(map(partitions.count, range(3))) >= 7, partitions


def test_a_full_or_stalled_stream_keeps_no_messages_from_the_others():
    world = with_topic(partitions=3)
    full = Reader(world, world.nodes[1], max_unacked=2).opened()
    stalled = Reader(world, world.nodes[2]).opened()
    stalled.reads = False
    for partition in range(3):
        store(world, *numbered(20), partition=partition)
    healthy = Reader(world, world.nodes[3], handler_seconds=0)
    assert {one.attempt for one in healthy.wait(58, seconds=2)} == {1}  # all but the two that `full` holds
    assert len(full.received) == 2


def hang_at_first_delivery(reader):
    """As if the client read nothing, so that the write of its first large message never ends."""
    take = reader.stream.take
    reader.stream.take = lambda: None if reader.received else take()


def test_streams_that_stop_reading_stay_within_the_memory_and_hold_up_only_large_messages():
    world = with_topic()
    node = leader(world)
    memory = node.broker.context.relay.memory
    memory._pool_bytes = 4 << 20
    store(world, bytes(200_000))
    hung = [Reader(world, node, group=f"hung{number}") for number in range(8)]
    for reader in hung:
        hang_at_first_delivery(reader)
    world.run(3)
    assert memory.is_clogged
    assert memory.share < 1
    healthy = Reader(world, node, handler_seconds=0, start=mp.START_LATEST).opened()
    store(world, b"small", bytes(200_000))
    world.run(1)
    assert healthy.values == [b"small"]
    for reader in hung:
        reader.close()
    healthy.wait(2, seconds=2)


def test_a_list_has_what_is_ready_within_the_window_and_its_size_limit():
    world = with_topic(partitions=2)
    store(world, *numbered(30), key=None, headers=[pb.Header(name="h", value=b"v")], timestamp_ms=5)
    reader = Reader(world, world.nodes[1], lists=True, max_unacked=20)
    first = reader.wait(20)[0]
    assert first == mp.Delivery(
        ack_id=first.ack_id, message=mp.Message(value=b"0", headers={"h": b"v"}), attempt=1, timestamp_ms=5
    )
    world.run(1)
    assert reader.values == numbered(20)
    assert len(reader.lists) <= 2
    reader.send(ack=[one.ack_id for one in reader.received])
    reader.send(ack=[one.ack_id for one in reader.wait(30)])
    reader.lists.clear()
    store(world, *[bytes(100_000)] * 5, bytes(400_000), partition=1)
    reader.wait(36)
    assert [len(one) for one in reader.lists] == [2, 2, 1, 1]  # at most 256 KiB each, but for one larger message


def test_a_quota_slows_deliveries():
    world = with_topic()
    store(world, *[bytes(1000)] * 30)
    request = pb.AlterQuotasRequest(settings={"quotas": [{"user": "ann", "rates": {"fetch_bytes": 5000}}]})
    assert not call(world, lambda api: QuotasApi(api).alter, request).error.code
    reader = Reader(world, world.nodes[1], handler_seconds=0, user="ann")
    world.run(2)
    assert 8 < len(reader.received) < 25  # the quota allows five messages a second
    assert {one.attempt for one in reader.wait(30)} == {1}


def test_a_new_group_starts_where_it_asks_and_reads_added_partitions_from_their_beginning():
    world = with_topic()
    store(world, b"old")
    reader = Reader(world, world.nodes[1], start=mp.START_LATEST).opened()
    assert not call(world, lambda api: api.add_partitions, pb.AddPartitionsRequest(name="t", total=2)).error.code
    store(world, b"added", partition=1)
    reader.wait(1)
    before = reader.heartbeats
    world.run(25)
    assert (reader.values, reader.heartbeats - before) == ([b"added"], 2)  # one heartbeat in ten seconds
    assert len(describe(world).members) == 1, "the member has outlived its session timeout"
    assert not call(world, lambda api: api.delete_topic, pb.DeleteTopicRequest(name="t")).error.code
    assert reader.error().code == pb.UNKNOWN_TOPIC


def test_partitions_are_refused_while_a_group_has_a_backlog():
    world = with_topic()
    reader = Reader(world, world.nodes[1]).opened()
    store(world, b"unsettled")
    reader.wait(1)
    growth = pb.AddPartitionsRequest(name="t", total=2)
    assert call(world, lambda api: api.add_partitions, growth).error.code == pb.INVALID_REQUEST


def test_a_stream_outlives_its_leader_and_ends_when_its_own_node_is_cut_off():
    world = with_topic()
    store(world, b"1", b"2", b"3", key=b"k")
    first = leader(world)
    here, there = others(world, first)
    reader = Reader(world, here)
    (held,) = reader.wait(1)
    first.crash()
    reader.send(ack=[held.ack_id])
    reader.wait(2, seconds=20)
    first.start()
    world.run(3)
    isolate(world, here)
    assert reader.error().retriable
    assert Reader(world, here).error(seconds=1).retriable
    successor = Reader(world, there, handler_seconds=0)
    successor.wait(2, seconds=30)
    assert (reader.values, successor.values) == ([b"1", b"2"], [b"2", b"3"])
    world.run(SESSION_MS / 1000 + 1)
    assert len(describe(world).members) == 1


def test_an_empty_group_can_be_reset_and_deleted_and_its_name_is_its_own():
    world = with_topic()
    store(world, *numbered(3))
    delete = pb.DeleteGroupRequest(group="g")
    reader = Reader(world, world.nodes[1], handler_seconds=0)
    reader.wait(3)
    assert commit(world, 1) == pb.GROUP_NOT_EMPTY
    assert call(world, lambda api: api.delete_group, delete, coordinator(world)).error.code == pb.GROUP_NOT_EMPTY
    reader.finish()
    assert commit(world, -1) == pb.INVALID_REQUEST
    assert commit(world, 0, "absent") == pb.UNKNOWN_TOPIC
    assert commit(world, 1) == pb.OK
    reader = Reader(world, world.nodes[2], start=mp.START_LATEST)
    assert [one.offset for one in reader.wait(2)] == [1, 2]
    reader.finish()
    assert not call(world, lambda api: api.delete_group, delete, coordinator(world)).error.code
    assert not coordinator(world).broker.catalogue.queues
    assert commit(world, 1) == pb.OK  # now a group that commits offsets
    assert Reader(world, world.nodes[3]).error().code == pb.INVALID_REQUEST
    assert not coordinator(world).broker.catalogue.queues
    assert values_on(world, leader(world)) == numbered(3)


def test_bad_requests_are_refused_at_once_and_create_nothing():
    world = with_topic()
    change_queue(world, pb.CreateQueueRequest(name="jobs"))
    for first, code in [
        ({"topic": ""}, pb.INVALID_REQUEST),
        ({"topic": "absent"}, pb.UNKNOWN_TOPIC),
        ({"topic": "absent", "group": ""}, pb.UNKNOWN_QUEUE),  # without a group, the name is a queue's
        ({"topic": "__groups"}, pb.INVALID_REQUEST),  # an internal topic
        ({"topic": "jobs"}, pb.INVALID_REQUEST),  # a queue, with a group
        ({"topic": "jobs", "group": "", "start": mp.START_LATEST}, pb.INVALID_REQUEST),  # only for groups
        ({"group": ""}, pb.INVALID_REQUEST),  # a topic, without a group
        ({"group": "a b"}, pb.INVALID_NAME),
        ({"max_unacked": 10_001}, pb.INVALID_REQUEST),  # one above the limit
        ({"start": 7}, pb.INVALID_REQUEST),  # no value of the enum
        ({"topic": "jobs", "group": "", "temporary": True}, pb.INVALID_REQUEST),  # only for groups
        ({"ack": ["x"]}, pb.INVALID_REQUEST),  # a malformed id
    ]:
        assert Reader(world, world.nodes[2], **first).error(seconds=0.2).code == code, first
    # A malformed id, and fields that only the first request may have.
    for later in ({"ack": ["5"]}, {"topic": "t"}, {"lists": True}, {"use_lease": True}):
        worker = Reader(world, world.nodes[2], "jobs", group="").opened()
        worker.send(**later)
        assert worker.error(seconds=0.1).code == pb.INVALID_REQUEST
    assert describe(world).error.code == pb.UNKNOWN_GROUP
