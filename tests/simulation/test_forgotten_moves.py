"""A recovered `__cluster` may not know where a group has moved. That costs the group no copy."""

from dataclasses import replace

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import MetaRow, meta_key
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from tests.simulation.helpers.moving import decider, drain, group_of, hosts, reassign, settled, world_of
from tests.simulation.helpers.recovering import (
    admitted,
    go_on_from,
    left_alone,
    moved_back,
    moved_unknown_to,
    recover,
    recovered,
    settled_unknown_to_one,
    with_a_stray,
)
from tests.simulation.scenes import FAST, acked, answer, batch, leader, others, produce, replica_of, values_on

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def moved_soon_after_birth() -> tuple[World, list[SimNode], list[SimNode]]:
    """A catalogue that still waits for a group's first commit. Returns the nodes of its birth that are down, and those
    where it lives, all of them down.
    """
    world = World(1, nodes=7, pace=replace(FAST, tick_seconds=0.1))  # fast ticks of seven nodes are costly
    Admission(world)
    behind, before = settled_unknown_to_one(world)
    now = moved_unknown_to(world, behind, before)
    assert not group_of(world).settled
    return world, [one for one in others(world, behind) if one.node_id in before], now


def remove(world: World, node_id: int) -> pb.RemoveNodeResponse:
    node, answers = decider(world), list[pb.RemoveNodeResponse]()
    assert node.broker is not None
    node.broker.parts.members.remove_node(pb.RemoveNodeRequest(node_id=node_id), answers.append)
    node.pump()
    response: pb.RemoveNodeResponse = answer(world, answers)
    return response


@pytest.mark.sweep(quick=0)
def test_a_second_recovery_that_remembers_the_move_does_not_delete_what_has_moved_back() -> None:
    world = world_of(6)
    go_on_from(world, moved_back(world))
    world.start_all()
    settled(world)
    assert values_on(world, leader(world)) == [b"a", b"b"]


@pytest.mark.sweep(quick=0)
def test_a_replica_of_a_forgotten_wish_from_which_its_group_was_recovered_outlives_a_restart() -> None:
    world, stray = with_a_stray()
    recovered(world, stray, "t")
    world.run(2.0)
    acked(world, produce(stray, batch([b"a"])))
    stray.stop()
    world.start_all()
    settled(world)
    assert values_on(world, leader(world)) == [b"a"]


def test_a_late_report_of_the_first_commit_spares_the_replica_that_is_being_recovered() -> None:
    world, _, (last, *_) = moved_soon_after_birth()
    last.start()
    world.run(5.0)
    last.hold_syncs()
    assert not recover(last, "t", accept_loss=True)
    node, report = decider(world), internal_pb2.ClusterCommand()
    report.report_placement.groups.add(group_id=group_of(world).group_id)
    assert node.broker is not None
    node.broker.cluster.submit(report, 5.0, lambda _: None)
    node.pump()
    world.run(0.3)
    last.release_syncs()
    assert values_on(world, leader(world)) == [b"a"]


@pytest.mark.sweep(quick=0)
def test_voters_that_the_catalogue_does_not_know_are_repaired_like_any() -> None:
    world, _, now = moved_soon_after_birth()
    for node in now:
        node.start()
    world.run(8.0)
    group_id = group_of(world).group_id
    for node in now[:2]:
        node.stop()
        for row in (MetaRow.PREFIX, MetaRow.LAST):
            node.storage.damage(Family.META, meta_key(group_id, row), b"?")
        node.start()
        world.run(10.0)
        assert replica_of(node).counting
    assert not set(group_of(world).replicas) & set(replica_of(leader(world)).voters)
    assert values_on(world, leader(world)) == [b"a"]


def test_three_sound_copies_are_not_given_up_for_the_one_node_that_is_left_of_the_wish() -> None:
    world, born_on, _ = moved_soon_after_birth()
    for node in born_on[:2]:
        node.lose_disk()
    world.start_all()
    for _ in range(400):
        world.run(0.05)
        assert len(replica_of(leader(world)).voters) >= 3
    assert group_of(world).settled


def test_a_node_is_neither_called_empty_nor_removed_while_it_may_have_the_only_copy() -> None:
    world = world_of(4)
    settled(world)
    reassign(world, [1])
    settled(world)
    world.nodes[2].stop()
    world.run(3.0)
    reassign(world, [4])
    settled(world)
    acked(world, produce(leader(world), batch([b"a"])))
    go_on_from(world, world.nodes[2])
    world.cut |= {(1, 4), (4, 1)}  # so it cannot move back
    world.start_all()
    world.run(8.0)
    drain(world, 4)
    world.run(12.0)
    status = world.brokers()[2].parts.reporting.status()
    assert [one.leaving for one in status.moving if one.topic == "t"] == [[4]]
    assert "drained, and empty" not in [one.message for one in status.findings]
    assert "t partition 0" in remove(world, 4).error.message
    world.heal()
    world.run_until(lambda: hosts(world) == [1], 20.0, "it does not move back")
    world.run(2.0)
    assert not remove(world, 4).HasField("error")
    assert hosts(world) == [1]
    assert values_on(world, leader(world)) == [b"a"]


@pytest.mark.sweep(quick=0)
def test_one_new_node_is_enough_to_replace_a_dead_one_although_another_was_wiped() -> None:
    world, survivor = left_alone()
    Admission(world)
    wiped, dead = others(world, survivor)
    wiped.lose_disk()
    wiped.start()
    for topic, partition in [("__cluster", 0), ("t", 0), *((GROUPS_TOPIC, number) for number in range(16))]:
        recovered(world, survivor, topic, partition)
    new = admitted(world)
    world.run(6.0)
    drain(world, dead.node_id)
    world.run(8.0)
    assert not remove(world, dead.node_id).HasField("error")
    assert [values_on(world, node) for node in (survivor, wiped, new)] == [[b"a", b"b"]] * 3
