"""What background snapshots write, and what a start after a crash then reads."""

from collections import Counter

import pytest

from quorumlog.chaos.sim.cluster.swarm import Swarm
from quorumlog.chaos.sim.faults.schedule import Stroke
from quorumlog.chaos.sim.run import Run
from quorumlog.node.broker.cleanup import snapshot_scheduler
from quorumlog.node.storage.kv.interface import ChangeKind, Family
from quorumlog.node.storage.kv.keys import group_of_key
from tests.node.broker.lone_broker import LoneBroker, batch
from tests.simulation.scenes import acked, leader, produce, replica_of, with_topic

RECORD = batch([b"x" * 200])


def node_with(partitions, **settings):
    """A node, its replicas of a topic, and a list that gets the group of each snapshot that is written."""
    node, written = LoneBroker(scrub_bytes_per_second=0, **settings), []
    node.create("t", partitions)
    write = node.storage.write

    def counted(changes):
        write(changes)
        written.extend(group_of_key(one[2]) for one in changes.changes if one[:2] == (ChangeKind.PUT, Family.STATE))

    node.storage.write = counted
    return (
        node,
        [node.broker.multi.replicas[one.group_id] for one in node.broker.catalogue.topics["t"].partitions],
        written,
    )


@pytest.mark.slow
def test_a_hundred_quiet_partitions_get_one_snapshot_each_within_20_seconds():
    node, replicas, written = node_with(100)
    for partition in range(100):
        node.produce("t", *[RECORD] * 32, partition=partition)
    node.pass_time(20)
    assert sorted(written) == [replica.group_id for replica in replicas]
    sequence = node.storage.sequence_number()
    node.pass_time(20)
    assert node.storage.sequence_number() == sequence


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "expected"), [(0, []), (0.1, [1, 2]), (100, [1, 2, 0])])
def test_the_budget_goes_to_the_longest_replays_and_not_to_short_ones(rate, expected):
    node, replicas, written = node_with(4, background_snapshots_per_second=rate)
    for partition, count in enumerate([40, 60, 50, 5]):
        node.produce("t", *[RECORD] * count, partition=partition)
    node.pass_time(20)
    assert written == [replicas[partition].group_id for partition in expected]


def test_partitions_that_are_never_quiet_share_a_limit(monkeypatch):
    monkeypatch.setattr(snapshot_scheduler, "NODE_REPLAY_COST_MAX", 400)
    node, replicas, written = node_with(4)
    for second in range(25):
        for partition in range(4):
            node.produce("t", *[RECORD] * 10, partition=partition)
        node.pass_time(1.2)
        assert sum(one.applied - one.snapshots.newest_index for one in replicas) <= 400 + 4 * 32
        assert second > 7 or not written
    assert len(written) < 10


def test_a_large_state_is_not_written_again_for_a_few_entries():
    node, _, written = node_with(1)
    node.produce("t", *(batch([b"x"], producer=(number, 0, 0)) for number in range(1, 1000)))
    node.pass_time(10)
    node.produce("t", *[RECORD] * 33)
    node.pass_time(10)
    assert len(written) == 1


@pytest.mark.slow
def test_a_start_after_a_power_cut_reads_no_more_entries_than_one_after_a_clean_stop(monkeypatch):
    world, _ = with_topic()
    node, reads = leader(world), Counter()
    for sequence in range(300):
        results = produce(node, batch([b"x"], producer=(7, 0, sequence)))
    acked(world, results)
    world.run(8)
    group_id, state = replica_of(node).group_id, replica_of(node).machine.snapshot()
    get_many = type(node.storage).get_many

    def counted(storage, family, keys):
        reads[end] += sum(family is Family.LOG and group_of_key(key) == group_id for key in keys)
        return get_many(storage, family, keys)

    monkeypatch.setattr(type(node.storage), "get_many", counted)
    for end in "crash", "stop":
        getattr(node, end)()
        node.start()
        assert replica_of(node).machine.snapshot() == state
    assert 0 < reads["crash"] == reads["stop"] < 100


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_a_simulator_seed_survives_crashes_around_snapshots():
    run = Run(Swarm(3, nodes=3, seconds=8.0))
    run.schedule = [Stroke(number, 1.0 + number, "kill_at_snapshot", number) for number in range(6)]
    run.go()
    assert run.world.counts["fault kill_at_snapshot"] >= 2
