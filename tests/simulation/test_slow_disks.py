"""Leadership leaves a disk that stays much slower than the others, and no other."""

import pytest

from quorumlog.node.broker.leadership import slowness
from quorumlog.node.storage.kv.interface import Pressure
from tests.simulation.helpers.links import under_load
from tests.simulation.scenes import leader, others, replica_of, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def loaded():
    """A world in which a node's `sync_slowness` is in milliseconds."""
    world = under_load(0.002, 0.7)
    world.faults.sync_min, world.faults.sync_max = 0.0008, 0.0012
    return world, leader(world), replica_of(leader(world)).raft.term


def named(world):
    found = (one for broker in world.brokers().values() for one in broker.parts.reporting.status().findings)
    return [one.node_ids[0] for one in found if one.code == "DISK_SLOW"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("fault", ["slow", "hanging", "pressure"])
def test_a_slow_disk_leads_nothing_until_it_has_long_been_quick(fault, monkeypatch):
    monkeypatch.setattr(slowness, "REMEMBERED_ROUNDS", 6)  # half a minute
    world, node, term = loaded()
    node.sync_slowness, node.sync_held = 300 if fault == "slow" else 1, fault == "hanging"
    node.storage.pressure_now = Pressure(0.7 if fault == "pressure" else 0)
    world.run(20)
    assert not any(one.leads for one in node.broker.multi.replicas.values())
    assert named(world) == [node.node_id]
    world.heal()
    node.storage.pressure_now = Pressure(0)
    world.run(25)
    assert (named(world), replica_of(node).raft.term) == ([], term + 1)
    world.run(25)
    assert (leader(world), replica_of(node).raft.term) == (node, term + 2)


@pytest.mark.sweep(quick=0)
def test_about_equally_slow_disks_keep_their_leaders_also_beside_a_node_that_restarts():
    world, node, term = loaded()
    for one in world.nodes.values():
        one.sync_slowness = 350 if one is node else 150
    world.run(20)
    assert named(world) == [1, 2, 3]
    restart(world, others(world, node)[0])
    world.run(15)
    assert replica_of(node).raft.term == term


@pytest.mark.sweep(quick=0)
def test_a_disk_that_pauses_now_and_then_keeps_its_leaders():
    world, node, term = loaded()
    for _ in range(3):
        node.hold_syncs()
        world.run(2.5)
        node.release_syncs()
        assert not named(world)
        world.run(9)
    assert replica_of(node).raft.term == term
