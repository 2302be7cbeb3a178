"""What operators meet with queues: redrive, findings, a full disk and unsafe recovery."""

import pytest

from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.broker.produce import exemptions
from quorumlog.node.broker.queues import findings as queue_findings
from quorumlog.node.queues import capacity
from quorumlog.node.queues.replicated import state
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.dead_letters import attached, dead, kill, redrive
from tests.simulation.helpers.findings import find
from tests.simulation.helpers.queues import CONTEXT, Worker, call, send, small, stats, transfer, with_queue, work  # noqa: F401
from tests.simulation.helpers.recovering import recovered
from tests.simulation.helpers.scheduling import set_clocks
from tests.simulation.helpers.topics import controller
from tests.simulation.scenes import CALM, founded, leader, others, replica_of

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def findings(world):
    found = leader(world).broker.parts.reporting.status().findings
    return "\n".join(one.message for one in found if one.subject == "queue t[0]")


@pytest.mark.main_path
def test_a_redrive_into_a_full_queue_keeps_the_rest():
    kill(world := with_queue(founded(), max_length=2), b"a", b"b", b"c")
    response = redrive(world)
    assert (response.moved, response.failure.code, stats(world).ready, dead(world)) == (2, pb.QUEUE_FULL, 2, 1)
    assert redrive(world, to="t.dead").error.code == pb.INVALID_REQUEST


def test_a_raised_limit_applies_to_the_next_message_although_the_leader_lags():
    world = with_queue(founded(), max_length=1)
    if leader(world) is (first := controller(world)):
        transfer(world, "t")
        world.run(0.3)
    send(world, b"a")
    world.cut.add((first.node_id, leader(world).node_id))
    first.broker.parts.amqp.cluster.later(0.3, world.cut.clear)
    call(world, first, "change_queue", pb.AlterQueueRequest(name="t", policy={"max_length": 2}, fields=["max_length"]))
    send(world, b"b")
    assert stats(world).ready == 2


def test_single_letters_leave_and_the_others_outlast_a_failover():
    def take(offset, **options):
        request = pb.RedriveQueueRequest(queue="t.dead", single=True, offset=offset, **options)
        return call(world, leader(world, topic="t.dead"), "redrive_queue", request)

    kill(world := with_queue(founded(pace=CALM), max_length=1), b"a", b"b", b"c", b"d", b"e")
    assert [take(3, discard=True).moved, take(3, discard=True).moved, take(1, to="t").moved] == [1, 0, 1]
    assert take(2, to="t").failure.code == pb.QUEUE_FULL
    assert take(0).error.code == redrive(world, discard=True).error.code == pb.INVALID_REQUEST
    leader(world, topic="t.dead").crash()
    world.run(3)
    for name, values in {"t.dead": [b"a", b"c", b"e"], "t": [b"b"]}.items():
        request = pb.PeekQueueRequest(source=pb.QueuePartition(queue=name), max_messages=9)
        peeked = call(world, leader(world, topic=name), "peek_queue", request).deliveries
        assert [one.value for one in peeked.records] == values


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seconds", [0.004, 0.01, 0, 0.5])
def test_a_redrive_of_selected_letters_loses_none_when_its_leader_crashes(seconds):
    kill(world := attached(), b"a", b"b", b"c", b"d")
    node, selection = leader(world, topic="t.dead"), {"offsets": [1, 3]}
    assert redrive(world, selection=selection | {"queue_id": 999}).error.code
    QueuesApi(node.api).redrive_queue(CONTEXT, pb.RedriveQueueRequest(queue="t", selection=selection), lambda _: None)
    node.pump()
    world.run(seconds)
    node.crash()
    world.run(3)
    redrive(world, selection=selection)
    work(world, worker := Worker(world, 2, 5), seconds=3)
    assert ([job.value for job in worker.jobs], dead(world)) == ([b"b", b"d"], 2)


@pytest.mark.sweep(quick=0)
def test_a_redrive_reopens_records_on_another_node_across_its_failover():
    kill(world := attached(), b"a", b"b", b"c")
    if leader(world) is leader(world, topic="t.dead"):
        transfer(world, "t.dead")
    first = redrive(world, max_messages=1)
    leader(world).crash()
    replica_of(leader(world, topic="t.dead"), topic="t.dead").log.drop_tail()
    rest = redrive(world, offset=first.next_offset, end_offset=first.end_offset)
    assert (first.moved, rest.moved, rest.next_offset, dead(world)) == (1, 2, rest.end_offset, 0)
    work(world, worker := Worker(world, 2, 5), seconds=3)
    assert [(job.offset, job.attempt) for job in worker.jobs] == [(0, 1), (1, 1), (2, 1)]


def test_dead_letters_whose_records_have_expired_can_be_copied():
    kill(world := attached(**{"retention.ms": "1"}), b"a")
    world.run(2)
    assert (redrive(world).gone, dead(world)) == (1, 1)
    assert (redrive(world, to="t").moved, dead(world), stats(world).ready) == (1, 0, 1)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("own_topic", [True, False])
def test_the_doctor_names_a_missing_worker_a_full_table_and_the_message_that_pins_the_log(own_topic, monkeypatch):
    monkeypatch.setattr(queue_findings, "PINNED_BYTES_MIN", 1000)
    monkeypatch.setattr(capacity, "OPEN_MAX", 8)
    world = with_queue(founded(pace=CALM)) if own_topic else attached(**{"retention.ms": "60000"})
    send(world, *[b"x" * 300] * 9)
    assert findings(world) == ""
    set_clocks(world, 3600)
    assert "no worker is connected; ready messages: 9" in findings(world)
    work(world, worker := Worker(world, 1, 9))
    assert "new messages wait, because 8 are leased" in findings(world)
    slow = worker.jobs.pop(2)
    while worker.jobs:
        worker.jobs.pop(0).ack()
        work(world, worker)
    assert "unsettled message at offset 2 keeps" in findings(world)
    slow.ack()
    work(world, worker)
    assert findings(world) == ""


def test_the_doctor_names_a_pause_once_messages_have_waited_long():
    send(world := with_queue(founded(), max_running=0), b"x")
    assert findings(world) == ""
    set_clocks(world, 3600)
    assert "no worker" not in findings(world)
    work(world, Worker(world, 1, 9))
    assert "paused" in findings(world)


def test_the_doctor_reports_lost_state():
    send(world := attached(), b"a")
    replica_of(others(world, leader(world))[0]).partition.queues = state.PartitionQueues()
    world.run(2)
    transfer(world, "t")
    world.run(0.5)
    assert "were lost" in findings(world)


def test_acks_free_a_full_disk_and_dead_letters_beyond_the_reserve_wait_for_space(monkeypatch):
    monkeypatch.setattr(exemptions, "RESERVE_SHARE", 1 << 40)
    send(world := with_queue(founded(pace=CALM)), *[b"x" * 1000] * 20)
    for node in world.nodes.values():
        find(world, node, full=True)
    work(world, worker := Worker(world, 1, 20), seconds=1)
    worker.jobs.pop().reject()
    for job in worker.jobs:
        job.ack()
    work(world, worker, seconds=2)
    assert all(replica_of(node).log.size_bytes < 6000 for node in world.nodes.values())
    assert "dead letters cannot be stored" in findings(world)
    world.heal()
    world.run(5)
    assert (dead(world), findings(world)) == (1, "")


def test_an_ack_from_before_an_unsafe_recovery_spares_the_new_message_at_its_offset():
    world = with_queue(founded())
    (survivor := others(world, leader(world))[0]).crash()
    send(world, b"lost")
    work(world, worker := Worker(world, 1, 2))
    for node in others(world, survivor):
        node.crash()
    survivor.start()
    world.run(3)
    recovered(world, survivor, "t")
    send(world, b"new")
    work(world, worker)
    old, new = worker.jobs
    old.ack()
    work(world, worker)
    assert (old.offset, old.lost, new.value, stats(world).leased) == (new.offset, True, b"new", 1)


@pytest.mark.sweep(quick=0)
def test_a_queue_goes_on_after_a_recovery_from_a_snapshot_without_the_later_acks():
    world = with_queue(founded(pace=CALM))
    (survivor := others(world, leader(world))[0]).crash()
    send(world, *[b"x" * 600] * 5)
    world.run(2)
    send(world, *[b"x" * 600] * 10)
    work(world, worker := Worker(world, 1, 12), seconds=1)
    for job in worker.jobs:
        job.ack()
    work(world, worker, seconds=2)
    survivor.start()
    world.run_until(lambda: replica_of(survivor).log.first_offset > 0, 5, "no snapshot")
    for node in others(world, survivor):
        node.crash()
    world.run(3)
    recovered(world, survivor, "t")
    send(world, b"new")
    work(world, late := Worker(world, 2, 20), seconds=3)
    assert b"new" in [job.value for job in late.jobs]
    assert "were lost" in findings(world)
