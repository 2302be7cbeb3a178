"""A node that has started says when it has caught up: from then on the cluster can do without the next one."""

from __future__ import annotations

from quorumlog.chaos.sim.node import SimNode
from quorumlog.chaos.sim.topics import create_topic
from quorumlog.chaos.sim.world import World
from quorumlog.node.broker.liveness import GONE_SECONDS
from tests.simulation.scenes import acked, batch, leader, others, produce, replica_of, with_topic


def waits_for(node: SimNode) -> str | None:
    assert node.broker is not None
    return node.broker.rejoining.waits_for


def until_caught_up(world: World, node: SimNode, seconds: float = 5.0) -> None:
    world.run_until(lambda: waits_for(node) is None, seconds, "it does not catch up")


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


def test_it_waits_for_a_node_that_may_be_restarting_and_not_for_one_that_is_gone() -> None:
    world, _ = with_topic()
    node, absent = others(world, leader(world))
    absent.stop()
    node.stop()
    node.start()
    world.run(2.0)
    assert waits_for(node) == f"node {absent.node_id}"
    until_caught_up(world, node, GONE_SECONDS)
