"""A disk below `disk_free_bytes_min`: partitions with a replica on it take no records, and everything else goes on."""

from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.node.broker.leadership.balancer import BALANCE_SECONDS
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import NodeId
from tests.simulation.helpers.findings import TOLD_SECONDS, find
from tests.simulation.helpers.moving import reassign, settled, world_of
from tests.simulation.scenes import (
    FAST,
    acked,
    answer,
    batch,
    find_replica,
    leader,
    leaders,
    others,
    produce,
    replica_of,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
def test_a_partition_takes_no_records_while_the_disk_of_any_replica_is_full() -> None:
    world, _ = with_topic()
    node = leader(world)
    full = others(world, node)[0]
    acked(world, produce(node, batch([b"a"], producer_id=7)))
    find(world, full, full=True)
    for sequence in (1, 2):
        refused = answer(world, produce(node, batch([b"b"], producer_id=7, sequence=sequence))).error
        assert (refused.code, refused.outcome, refused.retriable) == (pb.STORAGE_FULL, pb.NOT_APPENDED, True)
        assert f"partition 0 of topic 't' has a replica on node {full.node_id}" in refused.message
        assert f"free disk space on node {full.node_id}" in refused.hint
    find(world, full, full=False)
    for sequence in (1, 2):
        acked(world, produce(node, batch([b"b"], producer_id=7, sequence=sequence)))


def test_a_full_node_that_does_not_lead_sends_producers_on() -> None:
    """Its disk is no news to go elsewhere by, and the partition may have left it long ago."""
    world, _ = with_topic()
    node = leader(world)
    full = others(world, node)[0]
    find(world, full, full=True)
    refused = answer(world, produce(full, batch([b"a"]))).error
    assert (refused.code, refused.leader.node_id) == (pb.NOT_LEADER, node.node_id)


@pytest.mark.sweep(quick=0)
def test_a_partition_on_its_way_to_a_node_stays_where_it_is_while_the_disk_there_is_full() -> None:
    world = world_of(4)
    settled(world)
    node = leader(world)
    spare = next(one for one in world.nodes.values() if find_replica(one) is None)
    keeps, leaves = (one for one in others(world, node) if one is not spare)
    reassign(world, [node.node_id, keeps.node_id, spare.node_id])
    world.run_until(lambda: find_replica(spare) is not None, 10.0, "nothing is copied")
    find(world, spare, full=True)
    world.run(10.0)
    assert replica_of(leader(world)).voters == tuple(sorted((node.node_id, keeps.node_id, leaves.node_id)))
    acked(world, produce(leader(world), batch([b"a"])))
    find(world, spare, full=False)
    world.run_until(lambda: find_replica(leaves) is None, 10.0, "the partition does not move")
    acked(world, produce(leader(world), batch([b"b"])))


def test_a_full_node_that_is_stopped_holds_nobody_up() -> None:
    world, _ = with_topic()
    node = leader(world)
    full = others(world, node)[0]
    find(world, full, full=True)
    assert answer(world, produce(node, batch([b"a"]))).error.code == pb.STORAGE_FULL
    world.run(FAST.tick_seconds / 2)  # a heartbeat that arrives after the disconnect would count as a sign of life
    full.stop()
    world.run(TOLD_SECONDS)
    acked(world, produce(node, batch([b"a"])))


def test_all_replicas_drop_what_has_expired_while_one_is_full() -> None:
    world, _ = with_topic(configs={"retention.ms": "1000"})
    node = leader(world)
    acked(world, produce(node, batch([b"old"])))
    find(world, others(world, node)[0], full=True)
    world.run(3.0)
    assert [replica_of(one).log_start_offset for one in world.nodes.values()] == [1, 1, 1]


def test_new_partitions_avoid_a_full_node_and_others_take_records() -> None:
    world, _ = with_topic(make=partial(World, nodes=4))
    full = leader(world)
    find(world, full, full=True)
    create_topic(world, "u", 4)
    for number in range(4):
        assert find_replica(full, number, "u") is None
        acked(world, produce(leader(world, number, "u"), batch([b"a"]), partition=number, topic="u"))


def test_no_node_is_drained_onto_a_full_one() -> None:
    world, _ = with_topic(make=partial(World, nodes=4))
    world.run(2.0)  # until it is known where the groups are
    (spare,) = (node for node in world.nodes.values() if find_replica(node) is None)
    find(world, spare, full=True)
    deciding = next(node for node in world.nodes.values() if node.broker is not None and node.broker.cluster.decides)
    assert deciding.broker is not None
    answers: list[pb.DrainNodeResponse] = []
    deciding.broker.parts.members.drain_node(pb.DrainNodeRequest(node_id=leader(world).node_id), answers.append)
    deciding.pump()
    assert f"nodes {spare.node_id} are down, full or being drained" in answer(world, answers).error.message


@pytest.mark.sweep(quick=0)
def test_a_full_node_is_not_given_its_leadership_back() -> None:
    world, _ = with_topic(pace=Pace())
    world.run(2 * BALANCE_SECONDS)  # until the preferred replica leads
    full = leader(world)
    find(world, full, full=True)
    replica = replica_of(full)
    replica.raft.transfer_leadership(NodeId(others(world, full)[0].node_id))
    assert full.broker is not None
    full.broker.multi.touch(replica)
    full.pump()
    world.run(2 * BALANCE_SECONDS)
    assert leader(world) is not full
    find(world, full, full=False)
    world.run_until(lambda: leaders(world) == [full], 2 * BALANCE_SECONDS, "the preferred replica does not lead")
