"""A group is recovered from a replica that it has left, on a node that has not heard of that. The recovery stands."""

from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.world import Pace, World
from tests.simulation.helpers.moving import group_of, hosts, reassign, settled
from tests.simulation.helpers.recovering import recover, recovered
from tests.simulation.scenes import acked, batch, leader, others, produce, values_on, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def left_unawares(staying: int) -> tuple[World, SimNode]:
    """The only node that runs. While it was down the group has left it; so many other replicas are where they were."""
    world, _ = with_topic(pace=Pace(), make=partial(World, nodes=5))
    settled(world)
    acked(world, produce(leader(world), batch([b"a"])))
    world.run(1.0)
    unaware, *rest = group_of(world).replicas
    world.nodes[unaware].stop()
    world.run(3.0)
    reassign(world, [*rest[:staying], *sorted(world.nodes.keys() - {unaware, *rest})][:3])
    settled(world)
    acked(world, produce(leader(world), batch([b"given up"])))
    world.run(1.0)
    for node in others(world, world.nodes[unaware]):
        node.stop()
    world.nodes[unaware].start()
    world.run(3.0)
    return world, world.nodes[unaware]


@pytest.mark.parametrize("staying", [0, 2])
@pytest.mark.sweep(quick=1)
def test_the_recovered_replica_is_kept_until_the_group_has_moved_to_its_wish_again(staying: int) -> None:
    world, unaware = left_unawares(staying)
    recovered(world, unaware, "t")
    acked(world, produce(unaware, batch([b"b"])))
    world.start_all()
    world.run(20.0)
    assert values_on(world, leader(world)) == [b"a", b"b"]
    assert hosts(world) == sorted(group_of(world).replicas)


@pytest.mark.sweep(quick=0)
def test_it_is_kept_as_well_while_the_recovery_waits_for_the_disk() -> None:
    world, unaware = left_unawares(0)
    unaware.hold_syncs()
    answers = recover(unaware, "t", accept_loss=True)
    world.start_all()
    world.run(5.0)
    unaware.release_syncs()
    world.run(20.0)
    assert answers
    assert values_on(world, leader(world)) == [b"a"]
