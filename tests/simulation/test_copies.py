"""Copies to a replica that is behind fill the link, and hardly delay live traffic."""

import pytest

from quorumlog.chaos.sim.cluster.world import Pace
from quorumlog.node.broker.repair import snapshot_transfer
from quorumlog.node.replica.snapshots import StoredSnapshot
from tests.simulation.helpers.dead_letters import delete_topic
from tests.simulation.scenes import acked, batch, find_replica, leader, produce, replica_of, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

PARTITIONS = 6
BATCH_BYTES = 200_000
BATCHES = 15
TOTAL_BYTES = PARTITIONS * BATCHES * BATCH_BYTES


def returning(bytes_per_second, round_trip_seconds=0.001, seed=1):
    """Node 3 starts, and has missed TOTAL_BYTES that node 1 leads."""
    world, _ = with_topic(seed, PARTITIONS, pace=Pace())
    world.run(0.5)
    source, node, records = world.nodes[1], world.nodes[3], batch([bytes(BATCH_BYTES)])
    node.stop()
    world.run(1.0)
    for broker in world.brokers().values():
        broker.parts.balance._next_round = float("inf")
    for partition in range(PARTITIONS):
        if (old := leader(world, partition)) is not source:
            old.broker.context.leaders.transfer(replica_of(old, partition), 1)
            world.run(0.2)
        for _ in range(BATCHES):
            acked(world, produce(source, records, partition=partition))
    world.faults.delay_min = world.faults.delay_max = round_trip_seconds / 2
    node.link_bytes_per_second = bytes_per_second
    node.start()
    return world, source, node


def has_all(node, partitions=range(PARTITIONS)):
    return all(replica_of(node, one).log_end_offset >= BATCHES for one in partitions)


@pytest.mark.sweep(quick=0)
def test_a_partition_that_needs_the_replica_goes_first_and_then_stays_quick():
    world, source, node = returning(2e6)
    deadline = world.clock.now() + 1.2 * TOTAL_BYTES / 2e6
    world.nodes[2].crash()
    acked(world, produce(source, batch([b"x"]), partition=5), seconds=3.5)
    while not has_all(node):
        acked(world, produce(source, batch([b"x"]), partition=5), seconds=0.5)
        assert world.clock.now() < deadline


@pytest.mark.sweep(quick=0)
def test_a_long_link_fills_in_a_few_round_trips():
    world, _, node = returning(125e6, 0.3)
    world.run_until(lambda: has_all(node), 12 * 0.3, "the copy is slow")


def test_a_replica_that_stops_does_not_block_the_others():
    world, _, node = returning(5e6)
    world.run(0.5)
    replica_of(node).stop("made to stop")
    world.run_until(lambda: has_all(node, range(1, PARTITIONS)), 8.0, "the copy is stuck")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(8))
def test_lost_messages_and_restarts_leave_nothing_in_the_window(seed):
    world, source, node = returning(5e6, seed=seed)
    world.faults.loss = world.faults.held_back = world.faults.duplication = 0.1
    for _ in range(6):
        world.run(world.rng.random())
        world.break_stream(source, node)
        if world.rng.random() < 0.3:
            node.crash()
            node.start()
    world.heal()
    world.run_until(lambda: has_all(node), 10.0, "the copy is stuck")
    world.run(1.0)
    assert not any(one.multi.copies.window(3).in_flight_bytes for one in world.brokers().values())


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_replica_with_uneven_syncs_catches_up_under_steady_writes(seed):
    world, source, node = returning(50e6, seed=seed)
    node.sync_slowness = 0.5 / world.faults.sync_max
    records, deadline = batch([bytes(4 * BATCH_BYTES)]), world.clock.now() + 30
    while replica_of(source).log_end_offset - replica_of(node).log_end_offset > 10:
        produce(source, records)
        world.run(0.1)
        assert world.clock.now() < deadline


def test_snapshots_share_the_link_with_logs_and_live_traffic(monkeypatch):
    def read_padded(_, replica, done):
        done(StoredSnapshot(replica.applied + 1, bytes(TOTAL_BYTES), 0))

    world, source, _ = returning(2e6)
    monkeypatch.setattr(snapshot_transfer, "read_snapshot", read_padded)
    monkeypatch.setattr(snapshot_transfer._Sending, "needed", True)
    snapshots = source.broker.parts.snapshots
    snapshots.chunk_size_bytes = snapshot_transfer.CHUNK_SIZE_BYTES
    for partition in range(4):
        snapshots.want(replica_of(source, partition), 3)
    world.run(3.0)
    world.nodes[2].crash()
    acked(world, produce(source, batch([b"x"]), partition=5), seconds=6.0)
    for _ in range(10):
        acked(world, produce(source, batch([b"x"]), partition=5), seconds=1.2)
    assert sum(snapshots.progress(replica_of(source, one).group_id, 3)[0] for one in range(4)) > 4e6


@pytest.mark.sweep(quick=0)
def test_a_deleted_topic_or_a_new_leader_leaves_nothing_in_the_window():
    world, source, node = returning(2e6)
    world.run(1.0)
    for partition in range(PARTITIONS):
        source.broker.context.leaders.transfer(replica_of(source, partition), 2)
    world.run(2.0)
    old, new = (world.nodes[one].broker.multi.copies.window(3) for one in (1, 2))
    assert new.in_flight_bytes > old.in_flight_bytes == 0
    delete_topic(world)
    world.run_until(lambda: find_replica(node) is None and not new.in_flight_bytes, 5.0, "the window stays full")
