"""Retention: what readers may no longer read, what is dropped, and for whose sake something is kept."""

from collections import Counter
from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.cleanup import retention
from quorumlog.node.replica import snapshots as snapshots_module
from quorumlog.node.storage.log import raft_log
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import NodeId
from tests.simulation.scenes import (
    acked,
    answer,
    batch,
    fetch,
    fetched,
    find_replica,
    founded,
    isolate,
    leader,
    others,
    produce,
    replica_of,
    restart,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

CONFIGS = {"retention.bytes": "4000", "max.message.bytes": "3000"}


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Folds and milestones every few entries, so that a short log has places at which it may be cut."""
    monkeypatch.setattr(snapshots_module, "SNAPSHOT_SIZE_BYTES_MIN", 500)
    monkeypatch.setattr(snapshots_module, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 4)


def fill(world: World, node: SimNode, count: int, first: int = 0) -> None:
    for number in range(first, first + count):
        record = batch([b"%d" % number + b"x" * 300], producer_id=7, sequence=number)
        acked(world, produce(node, record))


@pytest.mark.main_path
def test_every_replica_drops_the_same_prefix_and_says_where_it_begins(small: None) -> None:
    world, _ = with_topic(configs=CONFIGS)
    node = leader(world)
    fill(world, node, 40)
    world.run(2.0)
    starts = {replica_of(one).partition.log_start_offset for one in world.nodes.values()}  # type: ignore[union-attr]
    assert len(starts) == 1
    (start,) = starts
    assert 0 < start < 40
    for one in world.nodes.values():
        replica = replica_of(one)
        assert replica.raft.first_index > 1
        assert replica.log.size_bytes < 40 * 300
    part = fetched(world, fetch(node, 0))
    assert (part.error.code, part.error.log_start_offset) == (pb.OUT_OF_RANGE, start)


def test_a_log_that_was_idle_beside_a_dead_node_is_trimmed_once_it_is_written(small):
    world, _ = with_topic(configs=CONFIGS)
    others(world, node := leader(world))[0].crash()
    world.run(2.0)
    fill(world, node, 40)
    world.run(2.0)
    assert replica_of(node).log.first_offset > 0


def test_a_trimmed_log_survives_a_restart_with_its_producers(small: None) -> None:
    world, _ = with_topic(configs=CONFIGS)
    fill(world, leader(world), 40)
    world.run(2.0)
    states = {replica_of(one).machine.snapshot() for one in world.nodes.values()}
    assert len(states) == 1
    for one in world.nodes.values():
        one.crash()
    world.start_all()
    node = leader(world)
    again = acked(world, produce(node, batch([b"39" + b"x" * 300], producer_id=7, sequence=39), attempt=1))
    assert (again.base_offset, again.duplicate) == (39, True)
    fill(world, node, 10, first=40)
    world.run(1.0)
    assert len({replica_of(one).machine.snapshot() for one in world.nodes.values()}) == 1


def test_a_dead_replica_holds_nothing_back_and_is_sent_a_snapshot_when_it_returns(small: None) -> None:
    world, _ = with_topic(configs=CONFIGS)
    node = leader(world)
    fill(world, node, 5)
    world.run(0.5)
    dead = others(world, node)[0]
    had = replica_of(dead).raft.last_index
    dead.crash()
    fill(world, node, 40, first=5)
    world.run(2.0)
    assert replica_of(node).raft.first_index > had + 1, "what it lacks is gone"
    dead.start()
    world.run(3.0)
    returned = replica_of(dead)
    assert returned.raft.applied == replica_of(node).raft.applied
    assert returned.raft.first_index == replica_of(node).raft.first_index
    assert returned.machine.snapshot() == replica_of(node).machine.snapshot()
    assert dead.broker is not None
    assert dead.broker.parts.snapshots.installed
    start = returned.partition.log_start_offset  # type: ignore[union-attr]
    part = fetched(world, fetch(dead, start, any_replica=True))
    assert [record.offset for record in part.rows.records][:1] == [start]
    dead.crash()
    dead.start()
    world.run(1.0)
    assert replica_of(dead).machine.snapshot() == replica_of(node).machine.snapshot()


def test_a_living_replica_that_is_behind_is_waited_for(small: None) -> None:
    world, _ = with_topic(configs=CONFIGS)
    node = leader(world)
    fill(world, node, 5)
    slow = others(world, node)[0]
    slow.hold_syncs()
    world.run(0.5)
    had = replica_of(node).raft.progress(NodeId(slow.node_id)).match_index  # type: ignore[union-attr]
    fill(world, node, 40, first=5)
    world.run(2.0)
    assert replica_of(node).raft.first_index <= had + 1
    slow.release_syncs()
    world.run(2.0)
    assert replica_of(node).raft.first_index > had + 1


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("trouble", ["its replica has stopped", "it hears nothing", "its disk hangs"])
def test_a_replica_that_takes_nothing_is_not_waited_for_though_its_node_is_heard(
    small: None, monkeypatch: pytest.MonkeyPatch, trouble: str
) -> None:
    monkeypatch.setattr(retention, "PATIENCE_SECONDS", 3.0)
    world, _ = with_topic(configs=CONFIGS)
    node = leader(world)
    fill(world, node, 5)
    stuck = others(world, node)[0]
    if trouble == "its replica has stopped":
        replica_of(stuck).stop("an entry is of a later release")
    elif trouble == "it hears nothing":
        world.cut |= {(other.node_id, stuck.node_id) for other in others(world, stuck)}
    else:
        stuck.hold_syncs()
    fill(world, node, 40, first=5)
    world.run(1.0)
    assert node.broker is not None
    (finding,) = [one for one in node.broker.parts.findings.look() if "delays retention" in one.message]
    assert "back" not in finding.fix, "it is there"
    world.run_until(lambda: replica_of(node).raft.first_index > 20, 5.0, "the log grows without end")
    world.cut.clear()
    restart(world, stuck)
    stuck.release_syncs()
    world.run_until(lambda: find_replica(stuck) is not None, 10.0, "it does not replay its metadata")
    world.run_until(lambda: replica_of(stuck).applied == replica_of(node).applied, 10.0, "it does not catch up")


def test_nothing_is_said_to_be_kept_for_a_replica_where_nothing_could_be_cut() -> None:
    """A log that has never had a record is too old as a whole, but has no fold."""
    world, _ = with_topic()
    former = leader(world)
    former.crash()
    node = leader(world)  # its log has an entry for each term
    former.hold_syncs()
    former.start()
    world.run(0.5)
    assert node.broker is not None
    assert [one.message for one in node.broker.parts.findings.look() if "delays retention" in one.message] == []


def test_a_follower_reads_what_it_serves_from_where_its_log_begins(small: None) -> None:
    world, _ = with_topic(configs=CONFIGS)
    node = leader(world)
    fill(world, node, 40)
    world.run(2.0)
    start = replica_of(node).partition.log_start_offset  # type: ignore[union-attr]
    for one in world.nodes.values():
        part = fetched(world, fetch(one, start, any_replica=True))
        assert part.rows.records[-1].offset <= 39
        assert any(record.offset == start for record in part.rows.records)


def test_a_follower_that_forgot_a_trim_and_not_the_cut_skips_no_record_in_silence(small: None) -> None:
    world, _ = with_topic(configs=CONFIGS)
    node = leader(world)
    fill(world, node, 40)
    world.run(2.0)
    one = others(world, node)[0]
    isolate(world, one)
    one.storage.finish_sync(one.storage.begin_sync())  # killed, with the power on
    restart(world, one)
    replica = replica_of(one)
    assert replica.partition is not None
    assert replica.partition.log_start_offset < replica.log.first_offset, "the scene needs a state older than the log"
    part = fetched(world, fetch(one, replica.log.first_offset - 1, any_replica=True))
    assert (part.error.code, part.error.log_start_offset) == (pb.NOT_YET_AVAILABLE, replica.log.first_offset)
    part = fetched(world, fetch(one, replica.log.first_offset, any_replica=True))
    assert part.log_start_offset == part.rows.records[0].offset == replica.log.first_offset


def test_a_subscription_to_what_a_follower_has_dropped_is_told_so(small: None) -> None:
    world, _ = with_topic(configs=CONFIGS)
    node = leader(world)
    fill(world, node, 40)
    world.run(2.0)
    one = others(world, node)[0]
    got: list[pb.FetchResponse] = []
    opened = pb.SubscribeOpen(credit_bytes=1 << 20, any_replica=True, partitions=[pb.FetchPartition(topic="t")])
    assert one.broker is not None
    one.broker.parts.subscribing.open(pb.SubscribeRequest(open=opened), got.append)
    world.run(1.0)
    assert [response.partitions[0].error.code for response in got] == [pb.NOT_YET_AVAILABLE]


def test_records_are_dropped_by_the_time_in_the_entries() -> None:
    world, _ = with_topic(configs={"retention.ms": "1000"})
    node = leader(world)
    acked(world, produce(node, batch([b"old"])))
    world.run(3.0)
    result = acked(world, produce(node, batch([b"new"])))
    assert result.base_offset == 1
    starts = [replica_of(one).partition.log_start_offset for one in world.nodes.values()]  # type: ignore[union-attr]
    assert starts == [1, 1, 1]
    part = fetched(world, fetch(node, 1))
    assert [record.value for record in part.rows.records] == [b"new"]


def with_an_old_record() -> tuple[World, list[SimNode], list[SimNode]]:
    """Five nodes and a partition with a record that is kept for three seconds; two nodes that have a replica of it, and
    the other three. Two can lead the partition, and never `__cluster`.
    """
    world, _ = with_topic(configs={"retention.ms": "3000"}, make=partial(World, nodes=5))
    acked(world, produce(leader(world), batch([b"old"])))
    world.run(0.5)
    two = [node for node in world.nodes.values() if find_replica(node) is not None][:2]
    return world, two, [node for node in world.nodes.values() if node not in two]


def test_no_record_is_dropped_by_a_retention_that_was_changed_unheard() -> None:
    world, two, three = with_an_old_record()
    for node in two:
        node.crash()
    world.run_until(lambda: any(node.broker.cluster.decides for node in three if node.broker), 1.0, "nobody decides")
    decider = next(node for node in three if node.broker is not None and node.broker.cluster.decides)
    answers: list[pb.AlterTopicResponse] = []
    assert decider.broker is not None
    decider.broker.parts.admin.alter_topic(pb.AlterTopicRequest(name="t", set={"retention.ms": "-1"}), answers.append)
    decider.pump()
    assert not answer(world, answers).HasField("error")
    for node in three:
        node.crash()
    for node in two:
        node.start()
    world.run(5.0)
    assert leader(world) in two
    world.start_all()
    world.run(5.0)
    assert values_on(world, leader(world)) == [b"old"]


@pytest.mark.sweep(quick=0)
def test_what_has_expired_goes_once_somebody_leads_cluster_again() -> None:
    world, _, three = with_an_old_record()
    for node in three:
        node.crash()
    world.run(5.0)
    assert replica_of(leader(world)).log_start_offset == 0
    world.start_all()
    world.run_until(lambda: replica_of(leader(world)).log_start_offset == 1, 5.0, "the record is still there")


@pytest.mark.sweep(quick=0)
def test_many_groups_are_looked_through_a_few_in_a_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "GROUPS_PER_TICK_MAX", 2)
    world = founded(make=partial(World, nodes=1))
    create_topic(world, "t", 12, {"retention.ms": "1000"}, replicas=1)
    looked: Counter[float] = Counter()
    upto_for_time = raft_log.StoredRaftLog.upto_for_time

    def look(log: raft_log.StoredRaftLog, append_time_ms: int) -> int:
        looked[world.clock.now()] += 1
        return upto_for_time(log, append_time_ms)

    monkeypatch.setattr(raft_log.StoredRaftLog, "upto_for_time", look)
    (node,) = world.nodes.values()
    for partition in range(12):
        acked(world, produce(leader(world, partition), batch([b"old"]), partition=partition))
    world.run(3.0)
    assert [replica_of(node, partition).log_start_offset for partition in range(12)] == [1] * 12
    assert max(looked.values()) <= 4, "each once more when the catalogue has caught up"
