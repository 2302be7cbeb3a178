"""Operators who let one group go on from two replicas, and replicas that have missed more than one recovery."""

from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace, World
from tests.simulation.helpers.recovering import recover, recovered, survivor_that_lacks
from tests.simulation.scenes import (
    acked,
    answer,
    batch,
    founded,
    leader,
    leaders,
    others,
    produce,
    replica_of,
    values_on,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def test_the_later_of_two_recoveries_that_do_not_know_of_each_other_stands() -> None:
    world, _ = with_topic(pace=Pace())
    first = survivor_that_lacks(world, 1)
    acked(world, produce(first, batch([b"first"])))
    create_topic(world, "earlier", 1)
    first.crash()
    second, third = others(world, first)
    second.start()
    world.run(3.0)
    recovered(world, second, "__cluster")
    recovered(world, second, "t")
    acked(world, produce(second, batch([b"second"])))
    create_topic(world, "later", 1)
    for one in (third, first):
        one.start()
        world.run(20.0)
    assert {tuple(replica_of(one).voters) for one in world.nodes.values()} == {(1, 2, 3)}
    assert {tuple(values_on(world, one)) for one in world.nodes.values()} == {(b"lost0", b"second")}
    assert len({broker.catalogue.digest() for broker in world.brokers().values()}) == 1
    acked(world, produce(leader(world, topic="later"), batch([b"later"]), topic="later"))


def recover_at_once(world: World, *nodes: SimNode) -> None:
    """Recover the metadata group and the topic from each of the nodes."""
    answers = [recover(node, topic, accept_loss=True) for topic in ("__cluster", "t") for node in nodes]
    for one in answers:
        assert not answer(world, one).HasField("error")


@pytest.mark.sweep(quick=0)
def test_one_of_two_recoveries_within_a_second_stands() -> None:
    world = founded(pace=Pace(), make=partial(World, nodes=5))
    create_topic(world, "t", 1, replicas=5)
    acked(world, produce(leader(world), batch([b"a"])))
    world.run(1.0)
    first, second, *gone = world.nodes.values()
    for one in gone:
        one.crash()
    world.run(3.0)
    recover_at_once(world, first, second)
    for one in gone:
        one.start()
    world.run(20.0)
    assert len(leaders(world)) == 1
    assert {tuple(values_on(world, one)) for one in world.nodes.values()} == {(b"a",)}


@pytest.mark.sweep(quick=0)
def test_whoever_missed_two_recoveries_still_makes_topics_that_can_be_led() -> None:
    world, _ = with_topic(pace=Pace())
    world.run(1.0)
    first, second, third = world.nodes.values()
    for one in (first, second, third):
        one.crash()
    first.start()
    world.run(3.0)
    recovered(world, first, "__cluster")
    second.start()
    world.run(10.0)
    first.crash()
    world.run(3.0)
    recovered(world, second, "__cluster")
    first.start()
    world.run(10.0)
    for one in (first, second):
        one.crash()
    third.start()
    world.run(3.0)
    recovered(world, third, "__cluster")
    create_topic(world, "later", 1)
    for one in (first, second):
        one.start()
    leader(world, topic="later")
