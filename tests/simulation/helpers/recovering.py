"""Recovers Raft groups that have lost their majority."""

from collections.abc import Sequence

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from tests.simulation.helpers.moving import decider, group_of, hosts, reassign, settled, world_of
from tests.simulation.scenes import FAST, acked, answer, batch, leader, others, produce, replica_of, restart, with_topic


def recover(
    node: SimNode, topic: str, *, accept_loss: bool, partition: int = 0, from_quarantine: bool = False, folder: str = ""
) -> list[pb.RecoverResponse]:
    """Ask a node to recover a partition. Its answer will be appended to the list returned."""
    assert node.broker is not None
    answers: list[pb.RecoverResponse] = []
    request = pb.RecoverRequest(
        topic=topic, partition=partition, accept_loss=accept_loss, from_quarantine=from_quarantine, folder=folder
    )
    node.broker.parts.recovery.recover(request, answers.append)
    node.pump()
    return answers


def go_on_from(world: World, node: SimNode) -> None:
    """Stop whatever runs, start one node, and recover the metadata group from it."""
    for node_id in world.brokers():
        world.nodes[node_id].stop()
    node.start()
    world.run(3.0)
    recovered(world, node, "__cluster")


def left_alone(producer_ids: int = 0, pace: Pace = FAST) -> tuple[World, SimNode]:
    """Returns a world whose topic has two records, and the one node of three that has not crashed. Before that,
    `producer_ids` ids were allocated.
    """
    world, _ = with_topic(pace=pace)
    node = leader(world)
    if producer_ids:
        allocate(world, node, producer_ids)
    acked(world, produce(node, batch([b"a", b"b"])))
    world.run(0.5)
    survivor = others(world, node)[0]
    for one in others(world, survivor):
        one.crash()
    world.run(3.0)
    return world, survivor


def allocate(world: World, node: SimNode, count: int, times: int = 1) -> None:
    """Allocate `count` producer ids, as a node does that has none left. It sends `times` such commands at once."""
    assert node.broker is not None
    incarnation = node.broker.catalogue.nodes[node.node_id].incarnation
    ids = internal_pb2.AllocateProducerIds(node_id=node.node_id, incarnation=incarnation, count=count)
    outcomes: list[object] = []
    for _ in range(times):
        node.broker.cluster.submit(internal_pb2.ClusterCommand(allocate_producer_ids=ids), 5.0, outcomes.append)
    node.pump()
    world.run_until(lambda: len(outcomes) == times, 5.0, "no ids")


def recovered(world: World, node: SimNode, topic: str, partition: int = 0) -> pb.RecoverResponse:
    """Recover a partition from this node, accepting loss. Returns the response, which must be no error."""
    response: pb.RecoverResponse = answer(world, recover(node, topic, accept_loss=True, partition=partition))
    assert not response.HasField("error"), response.error
    return response


def survivor_that_lacks(world: World, lost: int) -> SimNode:
    """Recover `__cluster` and `t` from one node, and return it. It has missed a few elections, `lost` records of `t`,
    and as many new topics. The other two nodes are down.
    """
    survivor = others(world, leader(world))[0]
    world.run(0.5)
    survivor.crash()
    for _ in range(3):
        restart(world, leader(world))
    for number in range(lost):
        acked(world, produce(leader(world), batch([b"lost%d" % number])))
        create_topic(world, f"lost{number}", 1, replicas=1)
    world.run(0.5)
    for one in others(world, survivor):
        one.crash()
    survivor.start()
    world.run(3.0)
    recovered(world, survivor, "__cluster")
    recovered(world, survivor, "t")
    return survivor


def moved_unknown_to(world: World, behind: SimNode, before: Sequence[int]) -> list[SimNode]:
    """Move `t` away from the nodes `before` and write to it, while `behind` is down. Then recover the metadata group
    from `behind`. Returns the nodes that have the topic now, all of them down.
    """
    new_hosts = [node for node_id, node in world.nodes.items() if node_id not in before and node is not behind][:3]
    reassign(world, [node.node_id for node in new_hosts])
    settled(world)
    acked(world, produce(leader(world), batch([b"a"])))
    world.run(1.0)
    for one in others(world, behind):
        one.crash()
    behind.start()
    world.run(3.0)
    recovered(world, behind, "__cluster")
    return new_hosts


def settled_unknown_to_one(world: World) -> tuple[SimNode, Sequence[int]]:
    """Bootstrap a cluster with a topic. Returns a node that went down before the topic's Raft group had settled, and
    the ids of the nodes that had its first replicas.
    """
    world.found()
    world.run(3.0)
    create_topic(world, "t", 1)
    behind = decider(world)
    before = group_of(world).replicas
    assert not group_of(world).settled
    behind.crash()
    world.run(5.0)
    settled(world)
    return behind, before


def admitted(world: World) -> SimNode:
    """Add a node, as an operator does, and return it once it runs."""
    node = world.add_node()
    broker = decider(world).broker
    assert broker is not None
    broker.parts.members.add_node(node.descriptor(), lambda _: None)
    world.run_until(lambda: node.running, 10.0, "it is not taken in")
    return node


def with_a_stray(pace: Pace = FAST) -> tuple[World, SimNode]:
    """Returns a world whose topic has no leader, and a node with an empty replica of it. The reassignment that placed
    this replica was lost in a recovery of the metadata group.
    """
    world = world_of(5, pace=pace)
    settled(world)
    group = group_of(world)
    node = decider(world)
    stray = next(one for one in others(world, node) if one.node_id not in group.replicas)
    down = [one for one in others(world, node) if one.node_id in group.replicas][:2]
    for one in down:
        one.crash()
    world.run(3.0)
    allocate(world, node, 1, times=50)  # the log that is given up is by far the longer one
    reassign(world, [*group.replicas, stray.node_id])
    world.run(1.0)
    assert stray.node_id in hosts(world)
    go_on_from(world, down[0])
    stray.start()
    world.run(10.0)
    return world, stray


def moved_back(world: World) -> SimNode:
    """Move `t`, and lose that move in a recovery of the metadata group. The topic goes back to its first nodes, and
    takes a record there. Returns a node that has been down since before the recovery, and remembers the move.
    """
    settled(world)
    before = group_of(world).replicas
    world.nodes[before[0]].crash()
    remembers, *_ = moved_unknown_to(world, world.nodes[before[0]], before)
    for node in others(world, remembers):
        if not node.running:
            node.start()
    world.run(15.0)
    assert set(replica_of(leader(world)).voters) == set(before)
    acked(world, produce(leader(world), batch([b"b"])))
    return remembers
