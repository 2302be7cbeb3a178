"""A node whose disk goes back to what it was a while ago is found out by its peers: no acknowledged record is lost."""

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.storage.datadir.opened import NodeState
from tests.simulation.scenes import CALM, acked, batch, leader, others, produce, replica_of, values_on, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def state_of(node: SimNode) -> NodeState | None:
    return None if node.opened is None else node.opened.state


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("damage", [None, "a table"])
def test_an_older_copy_elects_nobody_without_an_acknowledged_record(damage: str | None) -> None:
    world, _ = with_topic()
    world.run(1.0)  # every group has elected somebody
    node = leader(world)
    lossy, away = others(world, node)
    copy = lossy.copy_disk()
    for value in (b"a", b"b"):
        acked(world, produce(node, batch([value])))
        world.run(0.2)
    away.crash()
    acked(world, produce(node, batch([b"c"])))

    node.crash()
    lossy.crash()
    lossy.restore_disk(copy)
    lossy.database.damaged = damage
    lossy.start()
    away.start()  # lacks the last record as well, and remembers what it was told of the other
    world.run(5.0)
    assert not replica_of(away).leads
    assert state_of(lossy) is NodeState.REPAIR

    node.start()
    world.run(5.0)
    assert replica_of(lossy).counting
    assert values_on(world, lossy) == [b"a", b"b", b"c"]


@pytest.mark.sweep(quick=0)
def test_an_older_copy_elects_nobody_either_after_it_was_started_and_stopped_alone() -> None:
    world, _ = with_topic(partitions=40)
    for partition in range(40):
        acked(world, produce(leader(world, partition), batch([b"a"]), partition=partition))
    world.run(1.0)
    node = leader(world)
    lossy, away = others(world, node)
    copy = lossy.copy_disk()
    for value in (b"b", b"syncs what each has heard of the others"):
        acked(world, produce(node, batch([value])))
        world.run(0.2)
    away.crash()
    acked(world, produce(node, batch([b"c"])))
    held = lossy.storage.sequence_number()

    node.crash()
    lossy.crash()
    lossy.restore_disk(copy)
    lossy.start()
    lossy.stop()
    assert lossy.storage.sequence_number() > held, "by the fold of each partition"
    lossy.start()
    away.start()
    world.run(5.0)
    assert not replica_of(away).leads
    assert state_of(lossy) is NodeState.REPAIR


def test_a_node_whose_damaged_database_was_replaced_by_a_copy_is_let_in() -> None:
    world, _ = with_topic(pace=CALM)
    node = leader(world)
    lossy = others(world, node)[0]
    for _ in range(100):
        acked(world, produce(node, batch([b"a"])))
    world.run(1.0)
    held = lossy.storage.sequence_number()
    for _ in range(2):
        lossy.crash()
        lossy.database.damaged = "a table"
        lossy.start()
        assert lossy.storage.sequence_number() < held, "the copy has numbers of its own"
        world.run(1.0)
        assert state_of(lossy) is NodeState.WHOLE


def test_an_older_copy_that_has_voted_since_is_wiped() -> None:
    world, _ = with_topic(pace=CALM)
    lossy = others(world, leader(world))[0]
    copy = lossy.copy_disk()
    leader(world).crash()
    world.run(3.0)
    leader(world)
    world.start_all()
    world.run(1.0)

    lossy.crash()
    lossy.restore_disk(copy)
    lossy.start()
    world.run(1.0)
    assert state_of(lossy) is NodeState.WIPED


@pytest.mark.sweep(quick=0)
def test_a_copy_from_before_an_admission_is_taken_in_again() -> None:
    world, _ = with_topic(pace=CALM)
    Admission(world)
    acked(world, produce(leader(world), batch([b"a"])))
    lossy = others(world, leader(world))[0]
    lossy.crash()
    lossy.lose_disk()
    lossy.start()
    copy = lossy.copy_disk()
    world.run(10.0)
    assert replica_of(lossy).counting

    lossy.crash()
    lossy.restore_disk(copy)
    lossy.start()
    world.run(10.0)
    assert replica_of(lossy).counting
    assert values_on(world, lossy) == [b"a"]


@pytest.mark.sweep(quick=0)
def test_a_cluster_goes_on_from_backups_that_were_made_while_it_was_stopped() -> None:
    world, _ = with_topic(pace=CALM)
    acked(world, produce(leader(world), batch([b"a"])))
    for node in world.nodes.values():
        node.stop()
    copies = [node.copy_disk() for node in world.nodes.values()]
    restart(world)
    acked(world, produce(leader(world), batch([b"b"])))

    for node, copy in zip(world.nodes.values(), copies, strict=True):
        node.crash()
        node.restore_disk(copy)
    restart(world)
    assert {state_of(node) for node in world.nodes.values()} == {NodeState.WHOLE}
    assert values_on(world, leader(world)) == [b"a"]


def restart(world: World) -> None:
    world.start_all()
    world.run(3.0)
