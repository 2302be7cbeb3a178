"""Reads that fail, blocks that do not check and starts that meet an error cost time, and no record."""

import pytest

from quorumlog.chaos.sim.checks.invariants import Invariants
from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.device import Call
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.settled import laggard
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.storage.datadir.opened import NodeState
from quorumlog.node.storage.datadir.votes import get_hard_state, put_hard_state
from quorumlog.node.storage.kv.interface import Family, RecoveryMode
from quorumlog.node.storage.kv.keys import MetaRow, meta_key
from quorumlog.raft import NO_NODE, HardState, Term
from tests.simulation.scenes import FAST, acked, batch, leader, others, produce, replica_of, values_on

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

VALUES = [b"a", b"b", b"c"]


def watched() -> tuple[World, SimNode]:
    """A cluster under all invariants, and a node that follows in its topic and has folded its records."""
    world = World(1, pace=FAST, groups_partitions=1)
    Invariants(world)
    Admission(world)
    world.found()
    create_topic(world, "t", 1)
    for value in VALUES:
        acked(world, produce(leader(world), batch([value])))
    world.run(0.5)
    node = others(world, leader(world))[0]
    node.stop()
    node.start()
    return world, node


def heals(world: World, node: SimNode) -> None:
    def whole() -> bool:
        replicas = node.broker.multi.replicas.values() if node.broker is not None else ()
        return len(replicas) == 3 and not any(one.log.has_damage for one in replicas) and not laggard(world)

    world.run_until(whole, 30.0, f"node {node.node_id} does not heal")
    assert values_on(world, node) == VALUES


@pytest.mark.parametrize("call", Call)
@pytest.mark.parametrize("loss", ["nothing", "a table", "the database"])
@pytest.mark.sweep(quick=1)
def test_a_start_may_fail_at_any_call(call: Call, loss: str) -> None:
    world, node = watched()
    for count in range(1000):
        node.crash()
        node.database.damaged = loss if loss == "a table" else None
        if loss == "the database":
            node.database.refusing, node.robbed = frozenset(RecoveryMode), True
        node.device.fail_after(call, count)
        node.start()
        if node.running:
            break
        node.start()
        assert node.opened is not None
        assert node.opened.state is (NodeState.REPAIR if loss == "the database" else NodeState.WHOLE)
        heals(world, node)
    assert node.running
    assert count or (call, loss) == (Call.CHANGE, "nothing")


@pytest.mark.parametrize("family", Family)
def test_a_database_of_which_a_whole_family_cannot_be_read_is_replaced(family: Family) -> None:
    world, node = watched()
    corrupted, node.robbed = node.storage, True
    corrupted.corrupt(family, corrupted.keys(family))
    assert corrupted.corrupted
    world.run(1.0)
    node.crash()
    node.database.damaged = "a table"
    node.start()
    assert node.storage is not corrupted
    heals(world, node)


def test_a_node_that_meets_an_unreadable_row_of_meta_while_it_runs_comes_back_in_repair() -> None:
    world, node = watched()
    node.robbed = True
    node.storage.corrupt(Family.META, node.storage.keys(Family.META))
    node.enter(lambda: get_hard_state(node.storage, replica_of(node).group_id))  # as when a replica is placed anew
    assert not node.running
    node.start()
    assert node.opened is not None
    assert node.opened.state is NodeState.REPAIR
    heals(world, node)


def test_a_node_may_fail_in_the_moment_in_which_it_is_taken_in() -> None:
    world, node = watched()
    node.crash()
    node.lose_disk()
    node.start()
    node.device.fail_after(Call.READ, 0)
    world.run_until(lambda: node.device.failing is None, 30.0, "nothing is read")
    assert node.opened is None
    world.run(5.0)
    heals(world, node)


def test_a_term_that_never_reached_the_votes_file_may_go_with_its_block() -> None:
    world, node = watched()
    group_id, term = replica_of(node).group_id, replica_of(node).raft.term
    node.crash()
    late = node.storage.new_batch()
    put_hard_state(late, group_id, HardState(Term(term + 1), NO_NODE))
    node.storage.write(late)
    node.robbed = True
    node.storage.corrupt(Family.META, [meta_key(group_id, MetaRow.HARD_STATE)])
    node.start()
    heals(world, node)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("family", Family)
def test_a_node_does_without_scans_where_the_first_block_of_a_table_is_bad(family: Family) -> None:
    world, node = watched()
    node.crash()
    node.robbed = True
    node.storage.corrupt(family, node.storage.keys(family)[:1], outermost=True)
    node.database.damaged = "a table"
    node.start()
    heals(world, node)
