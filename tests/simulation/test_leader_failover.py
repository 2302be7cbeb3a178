"""Leaders that are lost are replaced at once, and leaders that are not stay."""

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.node.broker.core.peers.liveness import SILENT_SECONDS
from quorumlog.raft import Role
from tests.simulation.scenes import acked, batch, find_replica, leader, leaders, others, produce, replica_of, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

PARTITIONS = 6


@pytest.fixture
def world() -> World:
    """Nodes at their usual pace, all of whose groups are led, by their preferred leaders."""
    world, _ = with_topic(partitions=PARTITIONS, pace=Pace())
    world.run(12.0)
    return world


def terms(world: World) -> dict[int, int]:
    """The latest term of every group of the cluster."""
    found: dict[int, int] = {}
    for broker in world.brokers().values():
        for group_id, replica in broker.multi.replicas.items():
            found[group_id] = max(found.get(group_id, 0), replica.raft.term)
    return found


def led_by(world: World, node: SimNode) -> list[int]:
    """The partitions that a node leads."""
    return [partition for partition in range(PARTITIONS) if leader(world, partition) is node]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("number", [1, 2, 3])
def test_the_partitions_of_a_killed_node_have_new_leaders_within_a_few_round_trips(world: World, number: int) -> None:
    node = world.nodes[number]
    orphans = led_by(world, node)
    assert orphans
    before = terms(world)
    node.crash()
    world.run_until(lambda: all(leaders(world, partition) for partition in orphans), 0.1, "no new leaders")
    assert all(term <= before[group_id] + 1 for group_id, term in terms(world).items()), "one election each"


def campaign(node: SimNode) -> None:
    """A timeout of the node's replica has run out."""
    assert node.broker is not None
    replica = replica_of(node)
    replica.raft.campaign()
    node.broker.multi.touch(replica)
    node.pump()


@pytest.mark.sweep(quick=0)
def test_votes_that_were_shared_are_asked_for_again_at_once(world: World) -> None:
    node = leader(world)
    left = others(world, node)
    before = replica_of(node).raft.term
    world.faults.delay_min = world.faults.delay_max  # so that neither finishes its pre-vote first
    node.crash()
    for other in left:  # as if a timeout ran out on both at this moment
        other.hold_syncs()
        campaign(other)
    world.run(0.01)
    assert [replica_of(other).raft.role for other in left] == [Role.CANDIDATE, Role.CANDIDATE]
    for other in left:
        other.release_syncs()
    world.run_until(lambda: bool(leaders(world)), 0.5, "no new leader")
    assert replica_of(left[0]).raft.term == before + 2


@pytest.mark.main_path
def test_a_frozen_leader_is_replaced_after_little_more_than_its_silence(world: World) -> None:
    node = leader(world)
    node.pause()
    world.run_until(lambda: any(found is not node for found in leaders(world)), SILENT_SECONDS + 0.3, "no new leader")


def test_a_leader_whose_node_is_lost_is_not_named(world: World) -> None:
    node = leader(world)
    group_id = replica_of(node).group_id
    left = [other.broker for other in others(world, node) if other.broker is not None]
    assert all(broker.router.leader_of(group_id) is not None for broker in left)
    node.crash()
    assert [broker.router.leader_of(group_id) for broker in left] == [None, None]
    world.run(0.1)
    named = [broker.router.leader_of(group_id) for broker in left]
    assert {found.node_id for found in named if found is not None} == {leader(world).node_id}


def test_the_replica_that_lacks_the_last_entries_makes_room_for_the_one_that_has_them(world: World) -> None:
    dying = leader(world)
    heir, other = (world.nodes[number] for number in _wanted(world) if number != dying.node_id)
    world.cut.add((dying.node_id, heir.node_id))
    acked(world, produce(dying, batch([b"only on two"])))
    assert replica_of(heir).raft.last_index < replica_of(other).raft.last_index
    world.cut.clear()
    dying.crash()
    assert leader(world, seconds=0.3) is other


def _wanted(world: World) -> tuple[int, ...]:
    broker = next(iter(world.brokers().values()))
    group = broker.catalogue.group(replica_of(world.nodes[1]).group_id)
    assert group is not None
    return group.replicas


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seconds", [0.2, 0.5])
def test_a_leader_that_pauses_for_a_moment_leads_on(world: World, seconds: float) -> None:
    before = terms(world)
    for node in world.nodes.values():
        for _ in range(3):
            node.pause()
            world.run(seconds)
            node.resume()
            world.run(0.5)
    assert terms(world) == before


def test_a_leader_whose_disk_hangs_leads_on(world: World) -> None:
    before = terms(world)
    node = leader(world)
    node.hold_syncs()
    world.run(3.0)
    node.release_syncs()
    world.run(1.0)
    assert terms(world) == before


@pytest.mark.sweep(quick=0)
def test_a_connection_that_breaks_again_and_again_costs_no_leadership(world: World) -> None:
    before = terms(world)
    one, two = leader(world), others(world, leader(world))[0]
    for _ in range(60):
        for here, there in ((one, two), (two, one)):
            here.enter(lambda here=here, there=there: here.broker.on_disconnected(there.node_id))  # type: ignore[misc]
        world.run(world.rng.uniform(0.0, 0.3))
    assert terms(world) == before
    world.run(1.0)
    for partition in range(PARTITIONS):
        assert all(find_replica(node, partition).raft.leader_id for node in world.nodes.values())  # type: ignore[union-attr]


@pytest.mark.parametrize(("stall_seconds", "replaced"), [(0.9, False), (4.0, True)])
def test_a_leader_that_cannot_write_for_long_is_replaced_also_where_all_replicas_sleep(
    world: World, stall_seconds: float, replaced: bool
) -> None:
    node = leader(world)
    assert all(replica_of(one).raft.quiesced for one in world.nodes.values())
    node.storage.refusing = True
    produce(node, batch([b"a"]))
    world.run(stall_seconds)
    assert any(one in others(world, node) for one in leaders(world)) == replaced
    node.storage.refusing = False
    world.run(2.0)
    acked(world, produce(leader(world), batch([b"b"])))


@pytest.mark.sweep(quick=0)
def test_nodes_that_stand_still_together_do_not_take_each_other_for_lost(world: World) -> None:
    before = terms(world)
    for node in world.nodes.values():  # as when all of them apply the birth of a thousand partitions
        node.pause()
    world.run(2 * SILENT_SECONDS)
    for node in world.nodes.values():
        node.resume()
    world.run(0.5)
    assert terms(world) == before
    assert all(replica_of(node).raft.quiesced for node in world.nodes.values())
