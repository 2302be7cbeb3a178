"""Seeks by time stay right on every replica, through wrong timestamps, lost tails, crashes and damaged entries."""

import random

import pytest

from quorumlog.chaos.sim.cluster.world import Pace
from quorumlog.proto import client_pb2 as pb
from tests.node.broker.lone_broker import batch
from tests.simulation.helpers.disks import flip
from tests.simulation.scenes import acked, answer, isolate, leader, produce, replica_of, restart, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

FUTURE_MS = 10**15
"""A wrong timestamp, far ahead of all others."""


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(3))
def test_each_leader_finds_the_first_record_at_or_after_a_time(seed):
    rng = random.Random(seed)
    world, _ = with_topic(seed=seed, pace=Pace())
    times_ms = []  # of the committed records, by offset
    for _ in range(4):
        node = leader(world)
        for _ in range(rng.randrange(60, 120)):
            # Times rise with the offset, but a quarter are ahead of their successors, and one is far ahead.
            times_ms.append(FUTURE_MS if len(times_ms) == 250 else len(times_ms) + rng.choice([1, 1, 1, 90]))
            results = produce(node, batch([b"kept"], timestamp_ms=times_ms[-1]))
        acked(world, results)
        isolate(world, node)
        for _ in range(70):  # more than one span of the time index; the next leader truncates them
            produce(node, batch([b"lost"], timestamp_ms=rng.choice([1, FUTURE_MS])))
        world.run(5)
        replica = replica_of(node)
        flip(node, replica.group_id, replica.applied - 5)
        restart(world, node)
        world.heal()
        world.run(10)

        node = leader(world)
        for wanted_ms in rng.sample(times_ms, 10):
            responses = []
            wanted = pb.ListOffsetsPartition(topic="t", timestamp_ms=wanted_ms)
            node.broker.parts.offsets.list_offsets(pb.ListOffsetsRequest(partitions=[wanted]), responses.append)
            expected = next(offset for offset, time_ms in enumerate(times_ms) if time_ms >= wanted_ms)
            assert answer(world, responses).offsets[0].offset == expected
