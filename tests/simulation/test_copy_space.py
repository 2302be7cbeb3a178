"""Moves and rebuilds wait for disk space, and say so."""

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.node.telemetry.metrics import Metric
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.findings import reported
from tests.simulation.helpers.moving import (
    ask_to_reassign,
    decider,
    drain,
    group_of,
    hosts,
    reassign,
    settled,
    world_of,
)
from tests.simulation.scenes import acked, answer, batch, find_replica, leader, others, produce, replica_of

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

FLOOR_BYTES = 10_000_000
"""The free disk space below which a node takes no copy of a partition."""


def filled(nodes, batches=10):
    """A cluster of `nodes` nodes. Three of them have the topic `t`, with `batches` batches of 100 kB."""
    world = world_of(nodes)
    settled(world)
    for _ in range(batches):
        acked(world, produce(leader(world), batch([bytes(100_000)])))
    return world


def give_room(node, room_bytes):
    """Set the node's free disk space to this much above the floor; below it, if negative."""
    node.broker.gate.copy_floor_bytes = FLOOR_BYTES
    node.broker.gate.disk_free_bytes = FLOOR_BYTES + room_bytes


def findings(world):
    return {one.code: one for one in decider(world).broker.parts.reporting.status().findings}


def wait_for_route_to_leader(world, node):
    """Wait until the node would send requests for `t` to its real leader."""
    router = node.broker.context.router
    world.run_until(lambda: router.live_leader(group_of(world).group_id)[0] == leader(world).node_id, 2.0, "no route")


@pytest.mark.sweep(quick=1)
@pytest.mark.main_path
@pytest.mark.parametrize("way_out", ["space", "cancel"])
def test_a_move_pauses_below_the_floor_while_writes_go_on(way_out):
    world = filled(nodes=4)
    before = list(group_of(world).replicas)
    (spare,) = (node for node in world.nodes.values() if find_replica(node) is None)
    target = [*before[:2], spare.node_id]
    give_room(spare, 500_000)  # half of what the partition takes
    assert answer(world, ask_to_reassign(world, target)).error.code == pb.INVALID_REQUEST

    give_room(spare, 5_000_000)
    world.run(0.1)
    reassign(world, target)
    give_room(spare, -1)
    world.run(5.0)
    acked(world, produce(leader(world), batch([b"a"])))
    assert not replica_of(leader(world)).configuration.learners
    (moving,) = decider(world).broker.parts.reporting.status().moving
    assert (list(moving.paused_on), sorted(moving.before)) == ([spare.node_id], sorted(before))
    assert list(findings(world)["REASSIGNMENT_PAUSED"].node_ids) == [spare.node_id]
    assert reported(world, f"node {spare.node_id}", Metric.COPIES_WAITING) == (["WARNING"], 1)
    assert reported(world, "", Metric.LEADERLESS).total == 0
    wait_for_route_to_leader(world, spare)

    if way_out == "space":
        give_room(spare, 5_000_000)
    else:
        world.nodes[before[2]].broker.gate.disk_full = "full, which is why the partition was to leave"
        world.run(1.0)
        reassign(world, before)
    settled(world)
    assert hosts(world) == sorted(target if way_out == "space" else before)


def test_a_rebuild_waits_for_room_and_tells_what_is_left():
    world = filled(nodes=3)
    wiped = others(world, decider(world))[0]
    Admission(world)  # the members now admit a node that starts with an empty disk
    wiped.crash()
    wiped.lose_disk()
    wiped.start()
    world.run_until(lambda: wiped.broker is not None, 20.0, "it is not admitted")
    give_room(wiped, 500_000)
    world.run(8.0)
    assert find_replica(wiped) is None
    (moving,) = decider(world).broker.parts.reporting.status().moving  # the small internal partitions are back
    assert moving.left_bytes == pytest.approx(1_000_000, rel=0.01)
    assert reported(world, "", Metric.COPY_LEFT).total == moving.left_bytes
    told = findings(world)
    assert f"node {wiped.node_id}" in told["NO_ROOM_FOR_REPLICA"].message
    assert "bring nodes back" not in told["TOO_FEW_REPLICAS"].fix

    give_room(wiped, 5_000_000)
    world.run_until(lambda: wiped.node_id in replica_of(leader(world)).voters, 20.0, "it is not rebuilt")


def test_a_voter_catches_up_below_the_floor():
    world = filled(nodes=3)
    behind = others(world, leader(world))[0]
    give_room(behind, -1)
    behind.pause()
    acked(world, produce(leader(world), batch([bytes(200_000)])))
    behind.resume()
    world.run_until(lambda: replica_of(behind).high_watermark == 11, 10.0, "it stays behind")


@pytest.mark.sweep(quick=0)
def test_the_time_left_follows_the_rate_of_copying():
    world = filled(nodes=4, batches=50)
    (spare,) = (node for node in world.nodes.values() if find_replica(node) is None)
    spare.link_bytes_per_second = 250_000
    reassign(world, [*group_of(world).replicas, spare.node_id])
    world.run(8.0)
    estimate = decider(world).broker.parts.reporting.status().moving_seconds_left
    assert "BYTES_TO_COPY" in findings(world)
    began = world.clock.now()
    settled(world, 60.0)
    assert estimate == pytest.approx(world.clock.now() - began, rel=0.4)


@pytest.mark.sweep(quick=0)
def test_a_paused_move_keeps_no_node_unready():
    world = filled(nodes=5)
    before = list(group_of(world).replicas)
    low, roomy = (node for node in world.nodes.values() if find_replica(node) is None)
    low.link_bytes_per_second = 100_000
    reassign(world, [*before[:2], low.node_id])
    give_room(low, -1)
    world.run(2.0)
    reassign(world, [before[0], roomy.node_id, low.node_id])
    world.run(2.0)
    roomy.crash()
    roomy.start()
    world.run_until(lambda: roomy.broker and not roomy.broker.parts.catch_up.waits_for, 20.0, "a rollout would stop")
    assert reported(world, "", Metric.LEADERLESS).total == 0


@pytest.mark.sweep(quick=0)
def test_a_paused_replica_blocks_no_election_and_no_drain_and_names_no_former_leader():
    world = filled(nodes=4)
    before = list(group_of(world).replicas)
    (spare,) = (node for node in world.nodes.values() if find_replica(node) is None)
    spare.link_bytes_per_second = 250_000
    reassign(world, [*before, spare.node_id])
    world.run(2.0)
    give_room(spare, -1)
    world.run(5.0)
    assert replica_of(spare).log.size_bytes
    assert "--cancel" not in findings(world)["REASSIGNMENT_PAUSED"].fix, "that would lower the replication factor"

    reassign(world, [*reversed(before), spare.node_id])
    former = leader(world)
    former.pause()
    world.run_until(lambda: any(replica_of(one).leads for one in others(world, former)), 20.0, "no election")
    former.resume()
    world.run(5.0)
    acked(world, produce(leader(world), batch([b"a"])))
    wait_for_route_to_leader(world, spare)

    reassign(world, [*before[:2], spare.node_id])
    drain(world, spare.node_id)
    world.run_until(lambda: hosts(world) == sorted(before), 20.0, "the node is not emptied")
