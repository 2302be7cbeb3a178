"""A node that has started says when it has caught up: from then on the cluster can do without the next one."""

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.node.broker.core.peers.liveness import GONE_SECONDS
from quorumlog.raft import NodeId, Role
from tests.simulation.scenes import acked, batch, leader, others, produce, replica_of, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def waits_for(node: SimNode) -> str | None:
    assert node.broker is not None
    return node.broker.parts.catch_up.waits_for


def until_caught_up(world: World, node: SimNode, seconds: float = 5.0) -> None:
    world.run_until(lambda: waits_for(node) is None, seconds, "it does not catch up")


@pytest.mark.main_path
def test_it_has_all_that_it_missed_by_then_also_of_a_topic_that_it_did_not_know() -> None:
    world, _ = with_topic()
    node = others(world, leader(world))[0]
    node.stop()
    create_topic(world, "new", 1, None)
    ahead = leader(world, topic="new")
    for _ in range(8):
        acked(world, produce(ahead, batch([bytes(500_000)]), topic="new"))
    missed = replica_of(ahead, topic="new").raft.commit_index
    world.faults.bulk_bytes_per_second = 2_000_000
    node.start()
    world.run_until(lambda: waits_for(node) == "entries of new[0]", 2.0, "it does not say what it lacks")
    until_caught_up(world, node)
    assert replica_of(node, topic="new").raft.stable_index >= missed


def test_what_is_not_synced_does_not_count() -> None:
    world, _ = with_topic()
    node = others(world, leader(world))[0]
    node.stop()
    acked(world, produce(leader(world), batch([b"a"])))
    node.start()
    node.hold_syncs()
    world.run(1.0)
    assert waits_for(node) is not None
    node.release_syncs()
    until_caught_up(world, node)


def test_it_catches_up_with_groups_that_sleep_and_stays_so_whatever_becomes_of_the_others() -> None:
    world, _ = with_topic()
    node = others(world, leader(world))[0]
    world.run_until(lambda: replica_of(node).raft.quiesced, 5.0, "it does not sleep")
    node.stop()
    node.start()
    until_caught_up(world, node)
    for other in others(world, node):
        other.stop()
    world.run(2.0)
    assert waits_for(node) is None


@pytest.mark.sweep(quick=0)
def test_it_waits_for_a_node_that_may_be_restarting_and_not_for_one_that_is_gone() -> None:
    world, _ = with_topic()
    node, absent = others(world, leader(world))
    absent.stop()
    node.stop()
    node.start()
    world.run(2.0)
    assert waits_for(node) == f"node {absent.node_id}"
    until_caught_up(world, node, GONE_SECONDS)


def test_a_wiped_node_has_not_caught_up_before_it_votes_in_all_its_partitions_again() -> None:
    world, _ = with_topic(partitions=10)
    Admission(world)
    node = others(world, leader(world))[0]
    node.stop()
    node.lose_disk()
    node.start()
    world.run_until(lambda: node.broker is not None, 30.0, "it is not admitted")
    world.run_until(lambda: str(waits_for(node)).startswith("a replica of "), 30.0, "it does not say what it lacks")
    until_caught_up(world, node, 60.0)
    assert all(node.node_id in replica_of(node, partition).voters for partition in range(10))


def test_a_node_that_has_just_started_does_not_campaign_against_the_successor_it_has_voted_for() -> None:
    world, _ = with_topic(pace=Pace())
    former = leader(world)
    node, successor = others(world, former)
    node.stop()
    node.start()
    until_caught_up(world, node)
    replica_of(former).raft.transfer_leadership(NodeId(successor.node_id))
    world.run_until(lambda: replica_of(successor).raft.role is Role.CANDIDATE, 1.0, "nobody takes over")
    world.cut |= {(node.node_id, successor.node_id), (former.node_id, successor.node_id)}  # its votes are late
    term = replica_of(successor).raft.term
    world.run(0.9)  # less than any election timeout
    assert replica_of(node).raft.term == term


@pytest.mark.sweep(quick=0)
def test_alone_it_says_that_it_lacks_a_leader() -> None:
    world, _ = with_topic()
    for node in world.nodes.values():
        node.stop()
    node.start()
    world.run(GONE_SECONDS + 1.0)
    assert str(waits_for(node)).startswith("a leader of ")
