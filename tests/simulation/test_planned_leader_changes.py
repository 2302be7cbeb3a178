"""A planned change of leader marks no unseen job as redelivered, and costs no job an attempt."""

import random

import pytest

from quorumlog.core.queues.prefetched import Prefetched
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.queues.replicated.state import PartitionQueues
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.rows import rows_to_batch
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers import amqp
from tests.simulation.helpers.kafka import started
from tests.simulation.helpers.queues import CONTEXT, Worker, send, transfer, with_queue, work
from tests.simulation.scenes import acked, answer, founded, isolate, leader, others, produce, replica_of, restart
from tests.simulation.share_client import ShareClient

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

JOBS = [b"%d" % number for number in range(300)]


def begin_transfer(world, node):
    node.broker.context.leaders.transfer(replica_of(node), others(world, node)[0].node_id)


def begin_move(world, node):
    """As in a drain or a rebalance, the leader's replica goes away."""
    move = {"topic": "t", "partition": 0, "replicas": [one.node_id for one in others(world, node)]}
    controller = next(one for one in world.nodes.values() if one.broker.cluster.takes_requests)
    controller.api.reassign(CONTEXT, pb.ReassignRequest(placements=[move]), (replies := []).append)
    assert not answer(world, replies).HasField("error")


def with_jobs(keys):
    world = with_queue(founded(), ordered_by_key=True)
    acked(world, produce(leader(world), rows_to_batch(pb.Rows(records=[pb.Record(key=key) for key in keys]), 1)))
    return world


def marks(worker):
    return [(job.offset, job.attempt, job.redelivered) for job in worker.jobs]


@pytest.mark.main_path
@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("begin", [begin_transfer, begin_move, lambda _, node: node.broker.begin_stop()])
@pytest.mark.parametrize("seed", range(2))
def test_a_busy_consumer_notices_nothing(begin, seed):
    world, writer, reader = amqp.with_queue(seed)
    writer.publish(*JOBS)
    world.run(1)
    reader.consume(prefetch=5)
    old, changes_at = leader(world), random.Random(seed).randrange(10, 60)
    for tag in range(1, len(JOBS) + 1):
        reader.bodies(tag)
        reader.send(Method.BASIC_ACK, tag, False)
        world.run(0.002)
        if tag == changes_at:
            begin(world, old)
            old.pump()
    assert replica_of(leader(world)).raft.term > 1
    assert [one[1:] for one in reader.deliveries] == [[False, body] for body in JOBS]


def test_a_transfer_does_not_wait_for_the_update_in_flight():
    world = with_jobs([b"a", b"b", b"c"])
    work(world, worker := Worker(world, 1))
    for node in world.nodes.values():
        node.hold_syncs()
    worker.jobs[0].reject("bad")
    work(world, worker, seconds=0.04)
    begin_transfer(world, old := leader(world))
    for node in world.nodes.values():
        node.release_syncs()
    work(world, worker)
    worker.jobs[1].ack()
    work(world, worker)
    assert (leader(world) is old, marks(worker)) == (False, [(offset, 1, False) for offset in range(3)])


def test_jobs_that_waited_for_their_key_or_in_a_prefetch_buffer_stay_new_over_several_changes():
    world = with_jobs([b"a", b"a", b"b", b"c"])
    work(world, first := Worker(world, 1, prefetch=3))
    running, early, late = first.jobs
    first.session.give_back(early)
    for _ in range(3):
        work(world, first)
        transfer(world, "t")
    work(world, first)
    first.session.give_back(late)
    running.ack()
    work(world, first, second := Worker(world, 2, prefetch=3))
    assert sorted(marks(second)) == [(offset, 1, False) for offset in (1, 2, 3)]


def test_a_job_that_waits_for_the_confirmation_of_its_start_stays_new():
    world = with_queue(founded(), max_attempts=1)
    worker, prefetched = Worker(world, 1, prefetch=2), Prefetched(lambda: 0.0)
    worker.session.cooperative = True
    work(world, worker)
    worker.stream.on_request(pb.WorkRequest(cooperative=True))
    send(world, b"a")
    work(world, worker)
    prefetched.add(worker.jobs, awaited=True)
    transfer(world, "t")
    world.run(0.2)
    worker.stream = QueuesApi((node := leader(world)).api).work(CONTEXT, (inbox := []).append)
    worker.node, worker.broker, worker.inbox = node, node.broker, inbox
    worker.stream.on_request(worker.session.open_request())
    assert (prefetched.take(), len(prefetched)) == (None, 0)
    work(world, worker)
    assert marks(worker) == [(0, 1, False)] * 2


@pytest.mark.sweep(quick=0)
def test_after_a_failed_transfer_deliveries_go_on_and_a_crash_marks_them():
    world = with_jobs([b"a", b"a", b"b"])
    work(world, worker := Worker(world, 1, prefetch=2))
    isolate(world, target := others(world, old := leader(world))[0])
    begin_transfer(world, old)
    worker.jobs[0].ack()
    work(world, worker, seconds=1.5)
    assert (leader(world), marks(worker)[2:]) == (old, [(1, 1, False)])
    target.crash()
    restart(world, old)
    work(world, successor := Worker(world, 2, prefetch=2), seconds=5)
    assert marks(successor) == [(1, 1, True), (2, 1, True)]


def test_a_stop_of_the_whole_cluster_marks_only_what_was_delivered():
    world = with_jobs([b"a", b"a", b"b", b"c"])
    work(world, Worker(world, 1, prefetch=2))
    for node in *others(world, leader(world)), leader(world):
        node.broker.begin_stop()
        world.run(0.2)
    queues = replica_of(leader(world)).partition.queues
    (restored,) = PartitionQueues(queues.stored()).by_id.values()
    assert restored.resignation.unseen == [1]
    for node in world.nodes.values():
        node.stop()
    for node in world.nodes.values():
        node.start()
    work(world, worker := Worker(world, 2, prefetch=4), seconds=4)
    worker.jobs[0].ack()
    work(world, worker)
    assert marks(worker) == [(0, 1, True), (2, 1, True), (3, 1, False), (1, 1, False)]


@pytest.mark.parametrize(("on_leader", "drains"), [(True, True), (False, True), (False, False)])
def test_jobs_held_by_a_consumer_of_a_stopping_node_lose_no_attempt(on_leader, drains):
    world, writer, other = amqp.with_queue(arguments={"x-queue-type": "quorum", "x-delivery-limit": 0})
    reader = AmqpClient(world, leader(world)).open() if on_leader else other
    writer.publish(*JOBS[:4])
    reader.consume(prefetch=2)
    reader.bodies(2)
    reader.broker.begin_stop()
    world.run(0.5)
    if drains:
        reader.connection.on_stopping()
        world.run_until(lambda: reader.connection.is_drained(0), 1, "the connection is not drained")
    reader.node.stop()
    writer.consume()
    writer.bodies(4)
    assert {body: marked for _, marked, body in writer.deliveries} == {body: body in JOBS[:2] for body in JOBS[:4]}


def test_a_share_group_keeps_its_acks_and_delivery_counts():
    world, _, client, _ = started(6)
    assert client.fetch(max_records=4) == [(0, 3, 1)]
    assert not client.ack((0, 1, 1))
    transfer(world, "t")
    world.run(0.2)
    assert ShareClient(world, leader(world)).fetch() == [(2, 5, 1)]
