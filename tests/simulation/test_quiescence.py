"""Groups that sleep wake for whoever needs them."""

from __future__ import annotations

from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.world import Pace, World
from tests.simulation.scenes import founded

pytestmark = pytest.mark.slow


@pytest.mark.main_path
def test_a_learner_that_woke_alone_and_gave_its_leader_up_finds_it_again() -> None:
    world = founded(pace=Pace(), make=partial(World, nodes=4))
    world.run(20.0)
    (head,) = (broker for broker in world.brokers().values() if broker.cluster.decides)
    assert head.cluster.replica is not None
    assert head.cluster.replica.raft.quiesced
    learner = world.nodes[head.cluster.replica.configuration.learners[0]]
    world.cut.add((head.node_id, learner.node_id))
    world.run(1.3)
    world.cut.clear()
    world.run(10.0)
    assert learner.broker is not None
    assert learner.broker.cluster.replica is not None
    assert learner.broker.cluster.replica.raft.leader_id == head.node_id
    assert learner.broker.cluster.replica.raft.quiesced
