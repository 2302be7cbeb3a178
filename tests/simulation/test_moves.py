"""A message that the cluster moves arrives exactly once, and what the target remembers of it stays small.

Such a message is called a letter: a dead letter, a redriven one, or a message of a delayed exchange. Its source is
the queue that it leaves, and its target the queue or topic where it arrives.
"""

import random

import pytest

from quorumlog.chaos.sim.cluster.failures import SeededBug
from quorumlog.chaos.sim.cluster.world import Pace
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.broker.produce import internal_producer, receipt_expiry
from quorumlog.node.queues import dead_letters
from quorumlog.node.queues.moves import MoveId
from quorumlog.node.queues.requests.redrive import RedriveStep
from quorumlog.node.replica import snapshots
from quorumlog.proto import backup_pb2 as bp
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_properties, encode_table
from quorumlog.tools.backup.replay import Replay
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp_methods import exchange_declare, queue_bind, queue_delete
from tests.simulation.helpers.backup import ask, import_all, import_cluster
from tests.simulation.helpers.dead_letters import attached, dead, kill, redrive
from tests.simulation.helpers.queues import CONTEXT, Worker, call, stats, with_queue, work
from tests.simulation.helpers.recovering import recovered
from tests.simulation.scenes import (
    acked,
    batch,
    find_replica,
    founded,
    leader,
    others,
    produce,
    replica_of,
    restart,
    values_on,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

BODIES = [b"%02d" % number for number in range(30)]
SEEDS = pytest.mark.parametrize("seed", range(3))


@pytest.fixture(autouse=True)
def small(monkeypatch):
    """Few letters are in flight at a time, and restarts begin from snapshots."""
    monkeypatch.setattr(dead_letters, "IN_FLIGHT_BYTES_MAX", 4096)
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", 500)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)


def count_in(world, topic):
    """The number of records in the topic's longest log, committed or not."""
    replicas = [find_replica(node, topic=topic) for node in world.nodes.values()]
    return max(one.log_end_offset for one in replicas if one)


def stored(world, topic):
    """Run for a while, and return the topic's values, sorted."""
    world.run(3)
    return sorted(values_on(world, leader(world, topic=topic), topic=topic))


def depose(world, rng, topic, spared=None):
    """Make the topic's leader transfer its leadership, or crash and restart. The node `spared` never crashes."""
    node = leader(world, topic=topic)
    if node is spared or rng.random() < 0.5:
        request = pb.TransferLeadershipRequest(topic=topic, to_node_id=rng.choice(others(world, node)).node_id)
        node.api.transfer_leadership(CONTEXT, request, lambda _: None)
        node.pump()
    else:
        restart(world, node)


def disturb(world, seed, target, sources, spared=None, meanwhile=lambda: None):
    """Depose a leader whenever letters have just arrived, so that their source has not settled them yet.

    It ends once the target has as many records as BODIES. `meanwhile` is called all the time while it waits.
    """
    rng = random.Random(seed)
    seen = 0
    while seen < len(BODIES):
        world.run_until(lambda seen=seen: meanwhile() or count_in(world, target) > seen, 60, "no letter arrives")
        seen = count_in(world, target)
        depose(world, rng, rng.choice([*sources, *sources, target]), spared)


def remembered(world, topic):
    """For each source, in how many ranges the topic keeps the numbers of the letters that have arrived."""
    receipts = replica_of(leader(world, topic=topic), topic=topic).partition.receipts
    return [len(ranges) for ranges in receipts.moves.by_source.values()]


def expiring(seed=1, **options):
    """A cluster whose queue `t` holds BODIES, which expire into `t.dead` after 50 ms."""
    world = with_queue(founded(seed, **options), ttl_ms=50)
    acked(world, produce(leader(world), batch(BODIES)))
    return world


@pytest.mark.sweep(quick=1)
@SEEDS
def test_dead_letters_arrive_once_through_transfers_and_crashes(seed):
    world = expiring(seed)
    disturb(world, seed, target="t.dead", sources=["t"])
    assert (stored(world, "t.dead"), remembered(world, "t.dead")) == (BODIES, [1])


@pytest.mark.sweep(quick=1)
@SEEDS
def test_amqp_messages_arrive_once_after_expiry_and_a_delayed_exchange_also_in_a_transient_queue(seed):
    world = founded(seed)
    spared = world.nodes[1]  # it has the client's connection and the transient queue
    client = AmqpClient(world, spared).open()
    client.call(*exchange_declare("x", "x-delayed-message", arguments={"x-delayed-type": "fanout"}))
    client.declare(arguments={"x-message-ttl": 1000, "x-dead-letter-exchange": "x"})
    for name in ("durable", "transient"):
        client.declare(name, exclusive=name == "transient")
        client.call(*queue_bind(name, "x"))
    client.publish(*BODIES, properties=encode_properties({"headers": encode_table({"x-delay": 1})}))
    (delay_queue,) = [one.stored_as for one in spared.broker.catalogue.amqp.delay_queues.values()]
    disturb(world, seed, target="durable", sources=["t", delay_queue], spared=spared)
    assert stored(world, "durable") == BODIES
    assert client.declare("transient", passive=True).message_count == len(BODIES)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("selected", [False, True])
def test_a_redrive_that_is_repeated_after_each_failure_sends_each_letter_once(selected):
    world = expiring()
    call(world, leader(world), "change_queue", pb.CreateQueueRequest(name="again"))
    assert stored(world, "t.dead") == BODIES
    selection = {"offsets": range(len(BODIES))} if selected else None
    request = pb.RedriveQueueRequest(queue="t", to="again", max_messages=6, selection=selection)
    asked = []  # the broker that got the latest request
    replies = []  # its reply, once that has come

    def redrive_unless_waiting():
        """Ask the leader of `t.dead` again, unless it is still working on the latest request."""
        nodes = [one for one in world.nodes.values() if getattr(find_replica(one, topic="t.dead"), "leads", False)]
        if nodes and (replies or asked != [nodes[0].broker]):
            replies.clear()
            asked[:] = [nodes[0].broker]
            if selected:  # a step examines only its first offsets
                request.max_messages = count_in(world, "again") + 6
            QueuesApi(nodes[0].api).redrive_queue(CONTEXT, request, replies.append)
            nodes[0].pump()

    disturb(world, seed=1, target="again", sources=["t.dead"], meanwhile=redrive_unless_waiting)
    world.run(5)
    redrive(world, to="again")
    assert (stored(world, "again"), dead(world), remembered(world, "again")) == (BODIES, 0, [1])
    source = replica_of(leader(world, topic="t.dead"), topic="t.dead").partition.queues.stored().queues[0]
    assert not source.moves_begun[0].offsets


@pytest.mark.sweep(quick=0)
def test_later_steps_of_a_redrive_take_one_commit_and_letters_that_it_never_sent_can_still_die():
    world = expiring()
    call(world, leader(world), "change_queue", pb.CreateQueueRequest(name="again"))
    assert stored(world, "t.dead") == BODIES
    offset = 0
    commits = []
    for _ in range(3):
        log = replica_of(leader(world, topic="t.dead"), topic="t.dead").raft
        before = log.last_index
        offset = redrive(world, to="again", offset=offset, max_messages=5).next_offset
        commits.append(log.last_index - before)
    assert commits == [2, 1, 1]

    assert redrive(world, to="again", selection={"offsets": [16, 25]}).moved == 2
    policy = pb.QueuePolicy(ttl_ms=1, dead_letters="again")
    change = pb.AlterQueueRequest(name="t.dead", policy=policy, fields=["ttl_ms", "dead_letters"])
    call(world, leader(world), "change_queue", change)
    disturb(world, seed=1, target="again", sources=["t.dead"])
    assert (stored(world, "again"), dead(world)) == (BODIES, 0)
    (state,) = replica_of(leader(world, topic="t.dead"), topic="t.dead").partition.queues.by_id.values()
    assert not state.moves


def test_a_repeated_redrive_does_not_reopen_a_message_that_was_processed_meanwhile(monkeypatch):
    world = attached()
    kill(world, b"a")
    node = leader(world, topic="t.dead")
    with monkeypatch.context() as patch:
        patch.setattr(RedriveStep, "_on_moved", lambda *_: None)  # the answer is lost
        QueuesApi(node.api).redrive_queue(CONTEXT, pb.RedriveQueueRequest(queue="t"), lambda _: None)
        node.pump()
        world.run(0.5)
        restart(world, node)
    worker = Worker(world, worker_id=2)
    work(world, worker, seconds=5)
    worker.jobs[0].ack()
    work(world, worker)
    restart(world, leader(world))
    world.run(3)
    assert (dead(world), redrive(world).moved) == (1, 1)
    work(world, worker, seconds=3)
    assert (len(worker.jobs), dead(world), stats(world).ready) == (1, 0, 0)


def test_a_source_that_goes_back_in_time_loses_no_new_letter():
    world = with_queue(founded(), ttl_ms=50)
    acked(world, produce(leader(world), batch([b"first"])))
    assert stored(world, "t.dead") == [b"first"]
    survivor = others(world, leader(world))[0]
    survivor.crash()
    acked(world, produce(leader(world), batch([b"forgotten"])))
    assert stored(world, "t.dead") == [b"first", b"forgotten"]
    for node in others(world, survivor):
        node.crash()
    survivor.start()
    world.run(3)
    recovered(world, survivor, "t")
    for node in others(world, survivor):
        node.start()
    world.run(5)
    acked(world, produce(leader(world), batch([b"new"])))
    world.run(10)
    assert stored(world, "t.dead") == [b"first", b"forgotten", b"new"]


def test_a_source_that_is_restored_beside_its_target_loses_no_new_letter():
    world = founded()
    call(world, world.nodes[1], "change_queue", pb.CreateQueueRequest(name="parked"))
    with_queue(world, ttl_ms=50, dead_letters="parked")
    acked(world, produce(leader(world), batch([b"first"])))
    assert stored(world, "parked") == [b"first"]
    queue = leader(world).broker.catalogue.queues["t"]
    saved = ask(world, "checkpoint", bp.CheckpointRequest())
    read = bp.ExportLogRequest(first_index=saved.first_index, last_index=saved.last.index, checkpoint=saved.last)
    entries = bp.LogEntries.FromString(ask(world, "export_log", read).entries).entries
    while replica_of(leader(world)).raft.term < 6:  # above the terms of the restored partition, which start anew
        restart(world, leader(world))
    acked(world, produce(leader(world), batch([b"forgotten"])))
    assert stored(world, "parked") == [b"first", b"forgotten"]

    call(world, leader(world), "change_queue", pb.DeleteQueueRequest(name="t"))
    topic = bp.ImportTopic(create=pb.CreateTopicRequest(name="t"), topic_id=queue.topic_id, queues=[queue])
    import_cluster(world, topic=topic)
    replay = Replay(saved.state, saved.last.index, saved.state.timers, {})
    import_all(world, list(replay.entries(entries)), random.Random(1))
    acked(world, produce(leader(world), batch([b"new"])))
    assert stored(world, "parked") == [b"first", b"forgotten", b"new"]


@pytest.mark.sweep(quick=0)
def test_a_target_forgets_a_deleted_source(monkeypatch):
    monkeypatch.setattr(receipt_expiry, "MISSING_QUEUE_SECONDS", 2)
    monkeypatch.setattr(receipt_expiry, "SAMPLE_SECONDS", 1)
    world = founded()
    call(world, world.nodes[1], "change_queue", pb.CreateQueueRequest(name="parked"))
    with_queue(world, ttl_ms=50, dead_letters="parked")
    acked(world, produce(leader(world), batch([b"a"])))
    world.run(6)
    assert remembered(world, "parked") == [1]
    call(world, leader(world), "change_queue", pb.DeleteQueueRequest(name="t"))
    world.run(6)
    assert remembered(world, "parked") == []


def test_a_transient_target_forgets_a_deleted_source(monkeypatch):
    monkeypatch.setattr(receipt_expiry, "MISSING_QUEUE_SECONDS", 1)
    world = founded()
    node = world.nodes[1]
    client = AmqpClient(world, node).open()
    client.declare("parked", exclusive=True)
    route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "parked"}
    client.declare(exclusive=True, arguments=route | {"x-message-ttl": 1})
    client.publish(b"a")
    world.run(3)
    ((receipts, _),) = node.broker.parts.amqp._transient._received.values()
    assert len(receipts.by_source) == 1
    client.call(*queue_delete("t"))
    world.run(3)
    assert (receipts.by_source, client.declare("parked", passive=True).message_count) == ({}, 1)


@pytest.mark.sweep(quick=0)
def test_dead_letters_go_on_after_an_exception_while_they_are_sent(monkeypatch):
    def fail(*_):
        raise SeededBug("send")

    def is_failure_reported():
        return any(one.code == "PART_FAILED" for one in leader(world).broker.parts.findings.look())

    with monkeypatch.context() as patch:
        patch.setattr(internal_producer.InternalProducer, "_send_batch", fail)
        world = expiring(pace=Pace())
        world.run(15)
        assert is_failure_reported()
    world.run(25)
    assert (stored(world, "t.dead"), is_failure_reported()) == (BODIES, False)


class StubMoves:
    """Stands in for the `Moves` of a source's leader. All instances name the same source."""

    source = (7, 7)  # any ids for the queue and its partition

    def finished(self):
        return b""


def test_a_letter_that_one_node_sends_in_two_terms_at_once_is_stored_once():
    world = with_queue(founded(1))
    errors = []
    node = leader(world)
    for _ in range(2):  # each term has a `Moves` of its own
        node.broker.parts.internal_producer.send(
            node.broker.catalogue.topics["t"].topic_id,
            partition=0,
            records=pb.Record(value=b"letter"),
            done=errors.append,
            write_id=MoveId(StubMoves(), number=0),
        )
    assert (stored(world, "t"), errors) == ([b"letter"], [None, None])
