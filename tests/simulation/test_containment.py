"""A lasting bug costs its queue or partition, which is reported, can be deleted, and resumes without loss."""

import re
from contextlib import suppress
from dataclasses import replace
from unittest import mock

import pytest

from quorumlog.chaos.sim.cluster.failures import SeededBug
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.node.api.readiness import why_not_ready
from quorumlog.node.broker.cleanup.retention import Retention
from quorumlog.node.broker.consuming import served_queue
from quorumlog.node.broker.core.cluster.metadata_group import MetadataGroup
from quorumlog.node.broker.fetch import list_offsets
from quorumlog.node.broker.leadership import catch_up
from quorumlog.node.broker.queues import letter_routes
from quorumlog.node.broker.scheduling import runner
from quorumlog.node.compaction.cleaner import Cleaner
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.throttle import Throttle
from quorumlog.node.replica.partition import PartitionMachine
from quorumlog.node.storage.log import batches
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.rows import rows_to_batch
from quorumlog.raft import RawNode
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.bugs import bug, failures, recovers
from tests.simulation.helpers.compaction import EAGER
from tests.simulation.helpers.queues import CONTEXT, SOURCE, Worker, call, send, stats, with_queue, work
from tests.simulation.helpers.scheduling import CANCELLED, resolve, store
from tests.simulation.scenes import (
    FAST,
    acked,
    answer,
    batch,
    founded,
    leader,
    leaders,
    others,
    produce,
    replica_of,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

PACE = replace(FAST, tick_seconds=0.1)
"""For tests that wait through backoffs, whose cost is that of the ticks."""


def stays_contained(world, caplog, seconds=20):
    for _ in range(seconds):
        world.run(1)
        assert any("t partition 0" in one.message for one in failures(world))
    assert re.search(r"topic t partition 0 at index \d+", caplog.text)
    assert caplog.text.count("Traceback") < 10
    create_topic(world, "other", 1)
    acked(world, produce(leader(world, topic="other"), batch([b"x"]), topic="other"))


@pytest.mark.sweep(quick=1)
@pytest.mark.main_path
@pytest.mark.parametrize("remedy", ["fix", "delete"])
def test_a_bug_in_dead_lettering_costs_one_queue_of_the_topic(caplog, remedy):
    world = with_queue(with_topic(pace=PACE, configs={"retention.ms": "1000"})[0], topic="t", ttl_ms=100)
    call(world, leader(world), "change_queue", pb.CreateQueueRequest(name="sibling", topic="t"))
    with bug(letter_routes, "dead_letter"):
        send(world, b"a")
        stays_contained(world, caplog)
        sibling = pb.ReceiveRequest(source=pb.QueuePartition(queue="sibling"))
        assert len(call(world, leader(world), "receive", sibling).deliveries.records) == 1
        call(world, leader(world), "change_queue", pb.DeleteQueueRequest(name="sibling"))
        world.run(10)  # now only the failed queue holds the expired record
        if remedy == "delete":
            assert not call(world, leader(world), "change_queue", pb.DeleteQueueRequest(name="t")).error.code
            assert failures(world) == []
            return
    recovers(world)
    assert values_on(world, leader(world, topic="t.dead"), topic="t.dead") == [b"a"]


def test_deleting_a_queue_just_after_a_single_failure_keeps_its_dead_letters():
    world = with_queue(founded(), ttl_ms=100)
    with bug(letter_routes, "dead_letter"):
        send(world, b"a")
        world.run_until(lambda: bool(failures(world)), 5, "the bug is not reached")
    assert not call(world, leader(world), "change_queue", pb.DeleteQueueRequest(name="t")).error.code
    assert values_on(world, leader(world, topic="t.dead"), topic="t.dead") == [b"a"]


def test_a_worker_keeps_its_job_when_the_queue_is_rebuilt_and_no_lease_is_reused():
    world = with_queue(founded())
    send(world, b"a")
    work(world, worker := Worker(world, 1))
    with bug(Dispatcher, "_scan"):
        send(world, b"b")
        work(world, worker, seconds=0.2)
    work(world, worker, seconds=3)
    got = call(world, leader(world), "receive", pb.ReceiveRequest(source=SOURCE, max_messages=5)).deliveries
    assert ([one.value for one in got.records], got.first_serial) == ([b"b"], 2)
    assert [job.lost for job in worker.jobs] == [False]


def test_a_queue_is_not_rebuilt_before_its_last_update_is_applied():
    world = with_queue(founded())
    send(world, b"a")
    work(world, worker := Worker(world, 1))
    leader(world).hold_syncs()
    others(world, leader(world))[0].hold_syncs()
    worker.jobs[0].ack()
    work(world, worker, seconds=0.3)
    with bug(Throttle, "demand"):  # a part of its counts
        leader(world).broker.parts.reporting.status()
    world.run(0.7)
    assert stats(world).error.code == pb.NOT_YET_AVAILABLE
    world.heal()
    work(world, worker, seconds=3)
    assert (len(worker.jobs), stats(world).ready, stats(world).totals["acked"]) == (1, 0, 1)


@pytest.mark.sweep(quick=0)
def test_an_amqp_client_deletes_a_failed_queue():
    world = founded()
    (client := AmqpClient(world, world.nodes[1])).open()
    client.declare()
    with bug(Dispatcher, "_scan"):
        send(world, b"a")
        world.run(1)
        assert failures(world)
        client.call(Method.QUEUE_DELETE, "t", False, False, False)
        assert not world.nodes[1].broker.catalogue.queues


@pytest.mark.sweep(quick=0)
def test_a_consumer_that_cannot_be_told_of_the_failure_strands_no_other():
    world = founded(pace=PACE)
    (client := AmqpClient(world, world.nodes[1])).open()
    client.declare()
    client.consume(prefetch=1)
    work(world, worker := Worker(world, 5))
    with mock.patch.object(served_queue, "Response", side_effect=SeededBug):
        send(world, b"a", b"b")
        work(world, worker, seconds=0.3)
        assert failures(world)
    before = len(worker.jobs)
    send(world, b"c")
    work(world, worker, seconds=12)
    assert len(worker.jobs) > before


@pytest.mark.sweep(quick=0)
def test_a_failed_transient_queue_keeps_taking_messages_and_its_consumer_resumes():
    world = founded(pace=PACE)
    (client := AmqpClient(world, world.nodes[1])).open()
    client.declare(exclusive=True)
    client.consume(prefetch=1)
    with bug(Dispatcher, "_scan"):
        for body in b"a", b"b", b"c":
            client.publish(body)
            world.run(1)
        assert failures(world)
    recovers(world)
    for tag in 1, 2:
        client.send(Method.BASIC_ACK, tag, False)
        world.run(1)
    assert client.bodies(3) == [b"a", b"b", b"c"]


def test_failed_timers_can_be_cancelled_and_the_others_fire_once(caplog):
    world, _ = with_topic(pace=PACE)
    with bug(runner.TimerRunner, "propose", lambda _, command, *__: command.HasField("fire")):
        first = store(world, b"a", b"b", delay_ms=[100, 100])
        stays_contained(world, caplog)
        assert resolve(world, cancel=first) == CANCELLED
    recovers(world)
    assert values_on(world, leader(world)) == [b"b"]


@pytest.mark.sweep(quick=0)
def test_retention_of_other_topics_goes_on(caplog):
    world, _ = with_topic(pace=PACE, configs=(brief := {"retention.ms": "1000"}))
    create_topic(world, "u", 1, brief)
    with bug(Retention, "_search_of", lambda _, replica, __: replica.descriptor.topic == "t"):
        for topic in "tu":
            acked(world, produce(leader(world, topic=topic), batch([b"a"]), topic=topic))
        world.run(5)
        stays_contained(world, caplog)
        assert [replica_of(world.nodes[1], topic=topic).log_start_offset for topic in "tu"] == [0, 1]
    recovers(world)
    assert replica_of(world.nodes[1]).log_start_offset == 1


@pytest.mark.sweep(quick=0)
def test_compaction_resumes_after_a_bug_in_its_thread(caplog):
    world, _ = with_topic(pace=PACE, configs=EAGER)
    with bug(Cleaner, "steps"):
        for value in b"a", b"b":
            rows = pb.Rows(records=[pb.Record(key=b"k", value=value)])
            acked(world, produce(leader(world), rows_to_batch(rows, world.clock.wall_ms())))
        world.run(5)
        stays_contained(world, caplog)
    recovers(world)
    assert replica_of(leader(world)).partition.compaction.offset == 2


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("remedy", ["fix", "delete"])
def test_a_bug_in_apply_stops_the_partition_also_at_start_and_skips_nothing(caplog, monkeypatch, remedy):
    def restart_all():
        for node in sorted(world.nodes.values(), key=lambda one: replica_of(one).failed):
            node.stop()
            node.start()
            world.run(3)
            world.run_until(lambda one=node: why_not_ready(one.api.host) is None, 15, "a rollout would wait forever")

    monkeypatch.setattr(catch_up, "LEADERLESS_SECONDS", 5)
    world, _ = with_topic(pace=PACE)
    send(world, b"a")
    with bug(PartitionMachine, "apply", lambda _, __, data: b"poison" in data):
        assert answer(world, produce(leader(world), batch([b"poison"]))).error.outcome == pb.OUTCOME_UNKNOWN
        world.run(3)
        restart_all()
        stays_contained(world, caplog, 3)
        assert not leaders(world)
        if remedy == "delete":
            node = world.nodes[1]
            node.enter(lambda: node.api.delete_topic(CONTEXT, pb.DeleteTopicRequest(name="t"), lambda _: None))
            recovers(world)
            return
    restart_all()
    send(world, b"b")
    recovers(world)
    assert [values_on(world, node) for node in world.nodes.values()] == [[b"a", b"poison", b"b"]] * 3


@pytest.mark.sweep(quick=0)
def test_quiesced_followers_replace_a_leader_that_fails_alone():
    world, _ = with_topic()
    send(world, b"a")
    world.run(10)
    node = leader(world)
    with bug(replica_of(node).machine, "snapshot"):
        node.enter(node.broker.snapshot_all)
    send(world, b"b")
    assert [one.node_ids for one in failures(world)] == [[node.node_id]]


@pytest.mark.parametrize(("place", "name"), [(RawNode, "propose"), (StoredRaftLog, "append"), (Catalogue, "apply")])
def test_a_bug_in_raft_storage_or_the_metadata_ends_the_node_even_in_a_request(place, name):
    world = founded()
    node = next(one for one in world.nodes.values() if one.broker.cluster.takes_requests)
    with bug(place, name):
        with suppress(SeededBug):  # as a listener would
            node.api.create_topic(CONTEXT, pb.CreateTopicRequest(name="t", partitions=1), lambda _: None)
        with pytest.raises(SeededBug):
            world.run(1)
    assert not node.broker.context.containment.count


@pytest.mark.sweep(quick=0)
def test_a_bug_in_decoding_a_stored_batch_costs_only_its_queue(caplog):
    world, _ = with_topic(pace=PACE)
    send(world, b"a")
    with bug(batches, "to_wire"):
        with_queue(world, topic="t", ttl_ms=100)
        stays_contained(world, caplog, 3)
    recovers(world)


def test_a_request_whose_read_of_raft_or_the_log_raises_does_not_end_the_node():
    world, _ = with_topic()
    node = leader(world)
    for read in replica_of(node).log.term, replica_of(node).raft.configuration_at:
        with pytest.raises(TypeError), node.api.working(CONTEXT):
            read("no index")
    send(world, b"a")


def test_listing_very_many_offsets_does_not_overflow_the_stack(monkeypatch):
    monkeypatch.setattr(list_offsets, "AT_ONCE_MAX", 1)
    world, _ = with_topic()
    node, replies = leader(world), []
    request = pb.ListOffsetsRequest(partitions=[pb.ListOffsetsPartition(topic="t")] * 1000)
    node.enter(lambda: node.api.list_offsets(CONTEXT, request, replies.append))
    assert [one.error.code for one in answer(world, replies).offsets] == [pb.INVALID_REQUEST] * 1000


def test_a_metadata_change_that_raises_does_not_block_the_next():
    world = founded()
    node = next(one for one in world.nodes.values() if one.broker.cluster.takes_requests)
    with mock.patch.object(MetadataGroup, "propose", side_effect=SeededBug) as propose, suppress(SeededBug):
        node.api.create_topic(CONTEXT, pb.CreateTopicRequest(name="t", partitions=1), lambda _: None)
        world.run(0.1)
    assert propose.called
    create_topic(world, "u", 1)
    assert leader(world, topic="u")
