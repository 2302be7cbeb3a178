"""Links that are full and disks that are slow cost what they must, and no more."""

from __future__ import annotations

import pytest

from quorumlog.chaos.sim.world import Pace, World
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import acked, batch, leader, leaders, others, produce, replica_of, with_topic

BATCH_SIZE_BYTES = 9000
BATCHES_PER_SECOND = 1.5
"""What a link carries. As batches of 900 kB on 10 Mbit: each is on its way for several heartbeats."""


def slow_links(partitions: int, queued_max: int = 64) -> World:
    world, _ = with_topic(partitions=partitions, pace=Pace())
    world.run(11.0)  # the preferred leaders lead
    world.faults.delay_min = world.faults.delay_max  # as on a stream, nothing is overtaken within its lane
    world.faults.bulk_bytes_per_second = BATCHES_PER_SECOND * BATCH_SIZE_BYTES
    world.faults.bulk_queue_size_bytes = queued_max * BATCH_SIZE_BYTES
    return world


@pytest.mark.parametrize(("partitions", "queued_max"), [(1, 64), (12, 64), (12, 2)])
def test_a_link_that_is_full_carries_entries_and_not_copies_of_them(partitions: int, queued_max: int) -> None:
    world, records = slow_links(partitions, queued_max), batch([bytes(BATCH_SIZE_BYTES)])
    flying: dict[int, list[pb.ProduceResult]] = {}
    count, seconds = 0, 20
    for _ in range(100 * seconds):
        for partition in range(partitions):
            if results := flying.get(partition):
                acked(world, results)
                count += 1
            if results != []:
                flying[partition] = produce(leader(world, partition), records, partition=partition)
        world.run(0.01)
    assert bool(world.counts["packets_dropped"]) == (queued_max == 2)
    assert count > 0.8 * min(partitions, len(world.nodes)) * BATCHES_PER_SECOND * seconds


def test_a_probe_is_sent_once_however_many_heartbeats_are_answered_meanwhile() -> None:
    world = slow_links(1)
    node = leader(world)
    peer = others(world, node)[0]
    results = produce(node, batch([bytes(BATCH_SIZE_BYTES)]))
    world.break_stream(node, peer)
    acked(world, results)
    acked(world, produce(node, batch([b"small"])))
    world.run(1.5 / BATCHES_PER_SECOND)  # the probe waits behind what was lost
    assert replica_of(peer).raft.last_index == replica_of(node).raft.last_index


@pytest.mark.parametrize("sync_seconds", [1.0, 3.0])
def test_a_leader_is_elected_on_disks_whose_syncs_take_as_long_as_an_election_timeout(sync_seconds: float) -> None:
    world, _ = with_topic(pace=Pace())
    world.faults.sync_min = world.faults.sync_max = sync_seconds
    leader(world).crash()
    world.run_until(lambda: bool(leaders(world)), 30 * sync_seconds, "nobody is elected")
