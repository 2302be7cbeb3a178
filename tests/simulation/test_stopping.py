"""A clean stop hands leadership over before it ends, and leaves nothing to be replayed or repaired."""

from dataclasses import replace

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.leadership.balancer import BALANCE_SECONDS
from quorumlog.node.broker.leadership.controlled_shutdown import ROUND_SECONDS, TRANSFERS_MAX
from quorumlog.node.broker.produce.redirects import HOLD_SECONDS
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import (
    FAST,
    acked,
    answer,
    batch,
    leader,
    leaders,
    others,
    produce,
    replica_of,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

MANY = 15 * TRANSFERS_MAX
"""Partitions: five rounds for each of three nodes."""


def hand_over(world: World, nodes: list[SimNode]) -> None:
    """Let nodes begin to stop, all at a time."""
    for node in nodes:
        assert node.broker is not None
        node.enter(node.broker.begin_stop)
    world.run(0.2)


@pytest.mark.main_path
def test_a_stopping_node_hands_its_leadership_over_within_moments_and_without_an_election_timeout() -> None:
    world, _ = with_topic(partitions=3)
    node = leader(world)
    acked(world, produce(node, batch([b"a"])))
    world.run(0.2)
    assert node.broker is not None
    node.broker.begin_stop()
    node.pump()
    # An election timeout is 10 ticks of 0.02 s at least.
    world.run_until(
        lambda: not (node.broker and node.broker.parts.shutdown.unfinished), 0.15, "leadership is not handed over"
    )
    world.run_until(
        lambda: all(leaders(world, partition) for partition in range(3)), 0.05, "the partitions are not led again"
    )
    assert all(node not in leaders(world, partition) for partition in range(3))
    new = leader(world)
    assert values_on(world, new) == [b"a"]
    acked(world, produce(new, batch([b"b"])))


def test_a_stopping_node_hands_over_a_few_partitions_at_a_time_and_serves_the_others_meanwhile() -> None:
    world, _ = with_topic(partitions=MANY)
    node = leader(world)
    world.run(0.2)
    led = [partition for partition in range(MANY) if leader(world, partition) is node]
    assert node.broker is not None
    node.enter(node.broker.begin_stop)
    results = produce(node, batch([b"a"]), partition=led[-1])

    def all_are_led_elsewhere() -> bool:
        assert sum(replica_of(node, partition).raft.transferring_to is not None for partition in led) <= TRANSFERS_MAX
        return all(leaders(world, partition) not in ([], [node]) for partition in led)

    world.run_until(all_are_led_elsewhere, 1.0, "leadership is not handed over")
    acked(world, results)
    assert values_on(world, leader(world, led[-1]), led[-1]) == [b"a"]
    heirs = [leader(world, partition) for partition in led]
    assert all(heirs.count(other) > len(led) / 3 for other in others(world, node))


@pytest.mark.sweep(quick=0)
def test_a_node_with_little_time_to_stop_hands_over_as_many_at_a_time_as_that_takes() -> None:
    world, _ = with_topic(partitions=MANY, pace=replace(FAST, stop_timeout_seconds=4 * ROUND_SECONDS))
    node = leader(world)
    assert node.broker is not None
    node.enter(node.broker.begin_stop)
    world.run(4 * ROUND_SECONDS)
    assert not node.broker.parts.shutdown.unfinished


def test_a_stopping_node_goes_on_to_the_next_replica_when_one_does_not_take_over() -> None:
    world, _ = with_topic()
    node = leader(world)
    world.run(0.2)
    assert node.broker is not None
    node.broker.begin_stop()
    first = replica_of(node).raft.transferring_to
    assert first is not None
    world.nodes[first].hold_syncs()
    world.run(1.0)
    assert replica_of(node).raft.leader_id not in (node.node_id, first)
    assert not node.broker.parts.shutdown.unfinished


@pytest.mark.sweep(quick=0)
def test_a_node_that_has_not_taken_one_partition_over_is_not_offered_the_next_ones() -> None:
    world, _ = with_topic(partitions=MANY, pace=replace(FAST, stop_timeout_seconds=10.0))
    node = leader(world)
    world.run(0.2)
    broker, hung = node.broker, others(world, node)[0]
    assert broker is not None
    hung.hold_syncs()
    node.enter(broker.begin_stop)
    offered: set[int] = set()

    def is_through() -> bool:
        replicas = broker.multi.replicas.values()
        offered.update(one.group_id for one in replicas if one.raft.transferring_to == hung.node_id)
        return not broker.parts.shutdown.unfinished

    world.run_until(is_through, 10.0, "leadership is not handed over")
    assert 0 < len(offered) <= TRANSFERS_MAX


def test_a_partition_with_one_replica_takes_records_until_all_others_are_handed_over() -> None:
    world, _ = with_topic(pace=replace(FAST, stop_timeout_seconds=0.0))
    create_topic(world, "sole", 1, replicas=1)
    node = leader(world, topic="sole")
    assert node.broker is not None
    node.enter(node.broker.begin_stop)
    acked(world, produce(node, batch([b"a"]), topic="sole"))
    world.run(1.0)
    assert answer(world, produce(node, batch([b"b"]), topic="sole")).error.code == pb.SHUTTING_DOWN


@pytest.mark.sweep(quick=0)
def test_a_stopping_node_hands_over_to_one_that_stays_and_is_not_given_anything_back() -> None:
    world, _ = with_topic(partitions=3)
    world.run(2 * BALANCE_SECONDS)  # until the preferred replicas lead
    *two, staying = world.nodes.values()
    hand_over(world, two)
    for _ in range(3):
        assert [leaders(world, partition) for partition in range(3)] == [[staying]] * 3
        world.run(BALANCE_SECONDS)


def test_nodes_that_stop_together_do_not_wait_for_each_other() -> None:
    world, _ = with_topic(partitions=3)
    hand_over(world, list(world.nodes.values()))
    assert not any(node.broker.parts.shutdown.unfinished for node in world.nodes.values() if node.broker is not None)


def test_a_stopping_node_sends_producers_on_to_its_successor() -> None:
    world, _ = with_topic()
    node = leader(world)
    assert node.broker is not None
    node.broker.begin_stop()
    error = answer(world, produce(node, batch([b"a"]))).error
    assert (error.code, error.outcome) == (pb.NOT_LEADER, pb.NOT_APPENDED)
    assert error.leader.node_id == leader(world).node_id != node.node_id
    assert acked(world, produce(leader(world), batch([b"a"]))).base_offset == 0


@pytest.mark.parametrize("timeout_ms", [1, 60_000])
def test_a_stopping_node_without_a_successor_takes_no_records_and_says_that_it_did_not(timeout_ms: int) -> None:
    world, _ = with_topic()
    node = leader(world)
    assert node.broker is not None
    for other in others(world, node):
        other.hold_syncs()
    node.broker.begin_stop()
    result = answer(world, produce(node, batch([b"a"]), timeout_ms=timeout_ms), 2 * HOLD_SECONDS)
    assert (result.error.code, result.error.outcome, result.error.retriable) == (
        pb.SHUTTING_DOWN,
        pb.NOT_APPENDED,
        True,
    )


def test_a_batch_in_flight_when_the_stop_begins_is_acknowledged() -> None:
    world, _ = with_topic()
    node = leader(world)
    results = produce(node, batch([b"a"]))
    assert node.broker is not None
    node.broker.begin_stop()
    node.pump()
    assert acked(world, results).base_offset == 0


def test_what_was_acknowledged_before_a_clean_stop_of_all_nodes_is_there_after_their_start() -> None:
    world, _ = with_topic()
    node = leader(world)
    for number in range(10):
        acked(world, produce(node, batch([b"%d" % number], producer_id=7, sequence=number)))
    for one in world.nodes.values():
        one.stop()
    world.start_all()
    node = leader(world)
    assert all(replica_of(one).counting for one in world.nodes.values())
    assert values_on(world, node) == [b"%d" % number for number in range(10)]
    again = acked(world, produce(node, batch([b"9"], producer_id=7, sequence=9), attempt=1))
    assert (again.base_offset, again.duplicate) == (9, True)
