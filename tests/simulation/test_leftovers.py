"""Replicas that cut their logs between snapshots keep their state through power cuts."""

import random
from dataclasses import replace

import pytest

from quorumlog.chaos.sim.cluster.watching import Watcher
from quorumlog.chaos.sim.cluster.world import Pace
from tests.simulation.helpers.queues import Worker, send, with_queue, work
from tests.simulation.scenes import (
    FAST,
    acked,
    batch,
    founded,
    leader,
    produce,
    replica_of,
    restart,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(3))
def test_power_cuts_around_each_cut_lose_no_record_and_no_producer(seed):
    world, _ = with_topic(seed, configs={"retention.ms": "2000"}, pace=replace(FAST, erase_seconds=2.0))
    rng, cutting, sent = random.Random(seed), [], []
    world.watchers.append(watcher := Watcher())
    watcher.on_cut = cutting.append
    for _ in range(6):
        for _ in range(3):
            sent.append(b"%d" % len(sent))
            acked(world, produce(leader(world), batch(sent[-1:], producer_id=len(sent))))
            world.run(0.4)
        cutting.clear()
        world.run_until(lambda: cutting, 10.0, "nothing is cut")
        world.run(rng.choice([0.0, 0.002, 0.05]))
        for node in rng.choice([[world.nodes[cutting[0]]], list(world.nodes.values())]):
            restart(world, node)
        start = replica_of(node := leader(world)).log_start_offset
        assert values_on(world, node, start=start) == sent[start:]
    world.run(5.0)
    assert world.counts["cuts_between_snapshots"] >= 6
    assert {replica_of(node).log.first_offset for node in world.nodes.values()} == {len(sent)}
    assert len({replica_of(node).machine.snapshot() for node in world.nodes.values()}) == 1
    for offset, value in enumerate(sent):
        again = acked(world, produce(leader(world), batch([value], producer_id=offset + 1), attempt=1))
        assert (again.duplicate, again.base_offset) == (True, offset)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("erase_seconds", "size_bytes", "seconds"), [(172_800, 100_000, 50), (30, 10, 15)])
def test_settled_messages_leave_the_logs_in_time_although_their_trim_waits(erase_seconds, size_bytes, seconds):
    world = with_queue(founded(pace=Pace(erase_seconds=erase_seconds)))
    worker, replicas = Worker(world, 1), [replica_of(node) for node in world.nodes.values()]
    for count, value in enumerate([b"a", bytes(size_bytes)], 1):  # the second just misses a trim
        send(world, value)
        work(world, worker, seconds=0.1)
        worker.jobs[-1].ack()
        worker.step()
        acked_at = world.clock.now()
        world.run_until(lambda count=count: replicas[0].log_start_offset == count, 32, "not trimmed")
    world.run(acked_at + seconds - world.clock.now())
    assert [one.log.first_offset for one in replicas] == [2, 2, 2]
