"""Machines that take another time of day for right: what it does to records, and who is told."""

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node import clock
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID as CLUSTER
from quorumlog.node.storage.log.sparse_index import ENTRIES_PER_ROW
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import (
    FAST,
    acked,
    batch,
    fetch,
    fetched,
    founded,
    leader,
    others,
    produce,
    replica_of,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

DAY_SECONDS = 86_400
YEAR_SECONDS = 365 * DAY_SECONDS
HEARD_PERIOD_SECONDS = 2.0
SETTLE_SECONDS = 3 * HEARD_PERIOD_SECONDS
"""By when the nodes have forgotten the earlier readings of each other's clocks."""


@pytest.fixture(autouse=True)
def short_periods(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "HEARD_PERIOD_SECONDS", HEARD_PERIOD_SECONDS)


def warnings(node: SimNode) -> list[pb.Finding]:
    assert node.broker is not None
    return [one for one in node.broker.parts.findings.look() if one.severity == pb.WARNING]


def test_records_written_under_a_leader_whose_clock_is_years_ahead_bear_the_right_time_and_go_in_time() -> None:
    world, _ = with_topic(configs={"retention.ms": "2000", "message.timestamp.type": "LogAppendTime"})
    node = leader(world)
    node.clock.set_wall_offset(10 * YEAR_SECONDS)
    acked(world, produce(node, batch([b"a"])))
    (record,) = fetched(world, fetch(node, 0)).rows.records
    assert record.timestamp_ms == pytest.approx(world.clock.wall_ms(), abs=1000)
    world.run(1.0)
    assert replica_of(node).log_start_offset == 0
    world.run(3.0)
    assert replica_of(node).log_start_offset == 1


def test_a_clock_that_leaps_by_days_drops_no_records() -> None:
    world, _ = with_topic()
    node = leader(world)
    acked(world, produce(node, batch([b"a"])))
    world.run(1.0)
    node.clock.set_wall_offset(8 * DAY_SECONDS)
    world.run(SETTLE_SECONDS)
    assert replica_of(leader(world)).log_start_offset == 0


def test_records_are_kept_that_were_written_while_nobody_could_tell_which_of_two_clocks_was_late() -> None:
    world = founded()
    right, late, down = world.nodes.values()
    for node in (right, late, down):
        node.crash()
    late.clock.set_wall_offset(-10 * YEAR_SECONDS)
    right.start()
    late.start()
    create_topic(world, "t", 1)
    acked(world, produce(leader(world), batch([b"a"])))
    late.clock.set_wall_offset(0)
    world.run(SETTLE_SECONDS)
    assert replica_of(leader(world)).log_start_offset == 0


def test_a_node_that_hears_no_other_clock_drops_no_records_for_their_age() -> None:
    world = World(1, nodes=2, pace=FAST)
    world.found()
    create_topic(world, "t", 2, replicas=1)
    # Only whoever leads __cluster knows without the others how long records are to be kept.
    (alone,) = (node for node in world.nodes.values() if node.broker and node.broker.multi.replicas[CLUSTER].leads)
    partition = next(partition for partition in range(2) if leader(world, partition) is alone)
    for _ in range(ENTRIES_PER_ROW + 1):
        acked(world, produce(alone, batch([b"a"]), partition=partition))
    for node in world.nodes.values():
        node.crash()
    alone.clock.set_wall_offset(YEAR_SECONDS)
    alone.start()
    world.run(5.0)
    assert replica_of(alone, partition).leads
    assert replica_of(alone, partition).log_start_offset == 0


def test_the_log_of_an_only_replica_that_leads_before_it_hears_other_clocks_bears_no_time_to_come() -> None:
    world = founded()
    create_topic(world, "t", 1, replicas=1)
    node = leader(world)
    acked(world, produce(node, batch([b"a"])))
    for one in world.nodes.values():
        one.crash()
    node.clock.set_wall_offset(YEAR_SECONDS)
    world.start_all()
    assert leader(world) is node
    acked(world, produce(node, batch([b"b"])))
    assert replica_of(node).log.last_append_time_ms <= world.clock.wall_ms()


@pytest.mark.parametrize("seconds", [-YEAR_SECONDS, YEAR_SECONDS])
@pytest.mark.sweep(quick=1)
def test_a_node_that_is_down_is_a_witness_still_when_another_comes_back_with_a_wrong_clock(seconds: int) -> None:
    world, _ = with_topic()
    world.run(1.0)
    node = leader(world)
    down, wrong = others(world, node)
    down.crash()
    wrong.crash()
    wrong.clock.set_wall_offset(seconds)
    wrong.start()
    world.run(SETTLE_SECONDS)
    assert node.broker is not None
    assert node.broker.clock.wall_ms() == pytest.approx(world.clock.wall_ms(), abs=1000)


@pytest.mark.parametrize(("seconds", "told"), [(8 * DAY_SECONDS, "8 days ahead of"), (-90, "90 seconds behind")])
def test_operators_are_told_whose_clock_is_wrong(seconds: int, told: str) -> None:
    world, _ = with_topic()
    world.run(1.0)
    assert not any(warnings(node) for node in world.nodes.values())
    node = leader(world)
    node.clock.set_wall_offset(seconds)
    world.run(1.0)
    (finding,) = warnings(node)
    assert (finding.subject, finding.message) == (f"node {node.node_id}", f"its clock is {told} the others")
    assert not any(warnings(other) for other in others(world, node))


def test_of_two_clocks_that_differ_operators_are_told_of_both() -> None:
    world = founded()
    for node in world.nodes.values():
        node.crash()
    right, late, _ = world.nodes.values()
    late.clock.set_wall_offset(-8 * DAY_SECONDS)
    right.start()
    late.start()
    world.run(3.0)
    told = {one.message for node in (right, late) for one in warnings(node) if "clock" in one.message}
    assert told == {"its clock is 8 days ahead of the others", "its clock is 8 days behind the others"}


@pytest.mark.sweep(quick=0)
def test_operators_are_told_which_logs_end_in_the_future() -> None:
    world, _ = with_topic()
    set_clocks(world, 3 * DAY_SECONDS)
    acked(world, produce(leader(world), batch([b"a"])))
    set_clocks(world, 0)
    (finding,) = warnings(leader(world))
    assert "left timestamps in 1 log led here up to 3 days ahead" in finding.message
    assert finding.message.endswith("t partition 0")


def set_clocks(world: World, offset_seconds: int) -> None:
    """Have all clocks be wrong, and wait until the nodes believe each other."""
    for node in world.nodes.values():
        node.clock.set_wall_offset(offset_seconds)
    world.run(SETTLE_SECONDS)
