"""Behind a slow key, a fair queue settles jobs ahead of its cursor. Their ids and the log's cleanup follow that."""

import random

import pytest

from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers import held_messages, jobs, unread
from tests.simulation.helpers.compaction import compaction_state
from tests.simulation.helpers.dead_letters import redrive
from tests.simulation.helpers.held_messages import BULK, ack, copies, freed, peek, put, record  # noqa: F401
from tests.simulation.helpers.jobs import fail_over, send_job, settle, states, status
from tests.simulation.helpers.queues import small  # noqa: F401
from tests.simulation.helpers.scheduling import HOUR_MS
from tests.simulation.scenes import answer, batch, leader, produce, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
def test_ids_are_known_repeated_cancelled_and_redriven_behind_a_slow_key():
    world = jobs.remembering(fair_by_key=True, max_running_per_key=1, lease_ms=HOUR_MS)
    for job_id in b"slow 1", b"slow 2", b"quick 1", b"quick 2", b"quick 3", b"quick 4":
        send_job(world, job_id, job_id, key=job_id.split()[0])
    request = pb.ReceiveRequest(source={"queue": "t"}, lease_ms=HOUR_MS)  # such a lease outlasts the leader
    assert held_messages.ask(world, "receive", request).deliveries.records[0].value == b"slow 1"
    settle(world, jobs.receive(world)[b"quick 1"])
    assert status(world, b"quick 2", cancel=True).state == "cancelled"
    settle(world, jobs.receive(world)[b"quick 3"], pb.Settlement.REJECT)
    fail_over(world)
    ids = b"slow 2", b"quick 1", b"quick 2", b"quick 3", b"quick 4"
    for job_id in ids:
        send_job(world, job_id, b"repeat", key=b"another")
    assert states(world, *ids) == ["waiting", "done", "cancelled", "dead", "waiting"]
    assert redrive(world).moved == 1
    for job_id in b"quick 4", b"quick 3":
        leases = jobs.receive(world)
        assert list(leases) == [job_id]
        settle(world, leases[job_id])
    assert states(world, b"slow 1", *ids) == ["running", "waiting", "done", "cancelled", "done", "done"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(1, 7))
def test_a_slow_key_keeps_its_jobs_but_not_the_log(seed):
    rng = random.Random(seed)
    order = rng.choice(({}, {"ordered_by_key": True}, {"max_priority": 1}))
    world = held_messages.queue(seed, fair_by_key=True, max_running_per_key=1, **order)
    slow = [put(world, record(b"slow", key=b"slow"))]
    request = pb.ReceiveRequest(source={"queue": "t"}, lease_ms=HOUR_MS)  # such a lease outlasts the leader
    held_messages.ask(world, "receive", request)
    for _ in range(3):
        for _ in range(10):
            slow += [put(world, record(b"slow", key=b"slow")) for _ in range(rng.choice((0, 0, 1)))]
            quick = put(world, record(BULK, key=b"%d" % rng.randrange(3)))
            assert [one.offset for one in held_messages.receive(world, 5).records] == [quick]
            ack(world, [quick])
        freed(world)
        restart(world, rng.choice(list(world.nodes.values())))
        assert [one.offset for one in peek(world)] == slow
    ack(world, slow[:1])
    for offset in slow[1:]:
        assert [(one.offset, one.value) for one in held_messages.receive(world, 5).records] == [(offset, b"slow")]
        ack(world, [offset])
    world.run_until(lambda: not compaction_state(world).segments, 10, "the copies stay")


def test_a_group_that_holds_the_settled_jobs_behind_a_slow_key_stops_the_queue_when_space_is_low(monkeypatch):
    monkeypatch.setattr("quorumlog.node.broker.cleanup.retention.LARGE_QUEUE_BYTES", 1000)
    unread.set_margin(monkeypatch)
    world = held_messages.queue(fair_by_key=True, max_running_per_key=1)
    put(world, record(b"runs", key=b"slow"), record(b"waits", key=b"slow"))
    held_messages.receive(world, 1)
    unread.commit(world, "audit", 2)
    held_messages.churn(world)
    world.run(3)
    unread.set_space(leader(world), is_low=True)
    world.run(4)
    assert answer(world, produce(leader(world), batch([b"more"]))).error.code == pb.STORAGE_FULL
