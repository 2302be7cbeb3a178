"""One link or one database fails and stays so: what a majority can do is done all the same."""

from __future__ import annotations

import pytest

from quorumlog.chaos.sim.topics import create_topic
from quorumlog.chaos.sim.world import World
from quorumlog.node.broker.leadership import BALANCE_SECONDS, UNANSWERED_SECONDS
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import answer, leader, leaders, replica_of
from tests.simulation.test_moving import decider, drain, group_of, reassign, settled, world_of


def led_by_another_than_the_decider() -> tuple[World, int, list[int]]:
    """Five nodes, the one that leads `__cluster`, and the others: the first three have `t`, the first one leads it."""
    world = World(1, nodes=5, groups_partitions=1)  # with fast ticks a cut link would elect another decider
    world.found()
    create_topic(world, "t", 1)
    settled(world)
    deciding = decider(world).node_id
    rest = [node_id for node_id in world.nodes if node_id != deciding]
    reassign(world, rest[:3])
    settled(world)
    world.run_until(lambda: leaders(world) == [world.nodes[rest[0]]], 20.0, "the preferred one does not lead")
    return world, deciding, rest


@pytest.mark.parametrize("one_way", [False, True])
def test_a_node_that_hears_no_news_of_the_catalogue_hands_its_groups_to_those_that_do(one_way: bool) -> None:
    world, deciding, (cut_off, *_) = led_by_another_than_the_decider()
    world.cut |= {(deciding, cut_off)} if one_way else {(deciding, cut_off), (cut_off, deciding)}
    world.run(3.0)
    drain(world, cut_off)
    world.run_until(lambda: cut_off not in group_of(world).replicas, 5.0, "nothing is to move")
    settled(world, 4 * BALANCE_SECONDS)


def test_it_offers_them_to_the_next_one_where_the_first_does_not_hear_it() -> None:
    world, deciding, (cut_off, second, *_) = led_by_another_than_the_decider()
    reassign(world, [cut_off, deciding, second])
    settled(world)
    world.run(3.0)
    world.cut.add((cut_off, deciding))
    world.run(3.0)
    drain(world, cut_off)
    world.run_until(lambda: cut_off not in group_of(world).replicas, 5.0, "nothing is to move")
    settled(world, 6 * BALANCE_SECONDS)


def test_such_a_node_is_preferred_again_only_once_it_has_heard_them() -> None:
    world, deciding, (cut_off, second, _, spare) = led_by_another_than_the_decider()
    world.cut |= {(deciding, cut_off), (cut_off, deciding)}
    drain(world, spare)
    world.run(3 * BALANCE_SECONDS)
    term = replica_of(leader(world)).raft.term
    world.run(3 * BALANCE_SECONDS)
    assert leader(world).node_id == second
    assert replica_of(leader(world)).raft.term == term
    world.cut.clear()
    world.run_until(lambda: leaders(world) == [world.nodes[cut_off]], 3 * BALANCE_SECONDS, "it does not lead again")


@pytest.mark.parametrize("hears_it", [False, True])
def test_a_leader_that_is_to_leave_and_cannot_reach_the_new_replica_lets_another_fill_it(hears_it: bool) -> None:
    world, _, (leaving, second, third, new) = led_by_another_than_the_decider()
    world.cut |= {(leaving, new)} if hears_it else {(leaving, new), (new, leaving)}
    reassign(world, [new, second, third])
    settled(world, 3 * BALANCE_SECONDS + hears_it * UNANSWERED_SECONDS)


def test_one_that_can_reach_it_fills_it_first() -> None:
    world, _, (_, second, third, new) = led_by_another_than_the_decider()
    world.cut |= {(second, new), (new, second)}
    world.nodes[new].hold_syncs()
    reassign(world, [new, second, third])
    world.run(2 * BALANCE_SECONDS)
    world.nodes[new].release_syncs()
    settled(world)


@pytest.mark.parametrize("name", ["new", "t"], ids=["a change", "a refusal"])
def test_a_leader_of_the_metadata_whose_database_takes_nothing_sends_on_whoever_waits(name: str) -> None:
    world = world_of(3)
    settled(world)
    node = decider(world)
    assert node.broker is not None
    node.storage.refusing = True
    answers: list[pb.CreateTopicResponse] = []
    node.broker.admin.init_producer(lambda _: None)  # something to write
    node.pump()
    node.broker.admin.create_topic(pb.CreateTopicRequest(name=name), answers.append)
    node.pump()
    assert answer(world, answers).error.retriable
    node.storage.refusing = False
    world.run(2.0)
    assert len(answers) == 1
