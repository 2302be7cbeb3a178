"""Moves replicas between nodes while records are written."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.node.broker.broker import Broker
from quorumlog.node.metadata.topics import HostedGroup
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import FAST, acked, answer, batch, leader, produce

GROUPS_MAX = 8
"""How many Raft groups the cluster moves at once."""


def world_of(nodes: int, seed: int = 1, pace: Pace = FAST) -> World:
    """A founded cluster with a topic `t` of one partition and three replicas."""
    world = World(seed=seed, nodes=nodes, pace=pace)
    world.found()
    create_topic(world, "t", 1)
    leader(world)
    return world


def group_of(world: World) -> HostedGroup:
    """The topic's only group, as the leader of the metadata group knows it."""
    broker = decider(world).broker
    assert broker is not None
    topic = broker.catalogue.topic("t")
    assert topic is not None
    group = broker.catalogue.group(topic.partitions[0].group_id)
    assert group is not None
    return group


def decider(world: World) -> SimNode:
    """The node that leads the metadata group, once there is one."""

    def deciders() -> list[int]:
        return [node_id for node_id, broker in world.brokers().items() if broker.cluster.takes_requests]

    world.run_until(lambda: bool(deciders()), 5.0, "nobody decides")
    return world.nodes[deciders()[0]]


def reassign(world: World, *replicas: Iterable[int]) -> None:
    """Assign the topic's partitions to these nodes, from the first partition on. The request must be accepted."""
    response: pb.ReassignResponse = answer(world, ask_to_reassign(world, *replicas))
    assert not response.HasField("error"), response.error


def ask_to_reassign(world: World, *replicas: Iterable[int]) -> list[pb.ReassignResponse]:
    """Like `reassign`, but without waiting. The answer will be appended to the list returned."""
    node = decider(world)
    assert node.broker is not None
    answers: list[pb.ReassignResponse] = []
    request = pb.ReassignRequest()
    for partition, nodes in enumerate(replicas):
        request.placements.add(topic="t", partition=partition, replicas=nodes)
    node.broker.parts.members.reassign(request, answers.append)
    node.pump()
    return answers


@contextmanager
def without_surveys(world: World) -> Iterator[None]:
    """Let requests be decided at once, as if the nodes had answered a survey of their disks just before."""

    async def refresh() -> None:
        pass

    broker = decider(world).broker
    assert broker is not None
    with patch.object(broker.context.space, "refresh", refresh):
        yield


def drain(world: World, node_id: int, *, end: bool = False) -> None:
    """Have a node emptied, or end that."""
    node = decider(world)
    assert node.broker is not None
    answers: list[pb.DrainNodeResponse] = []
    node.broker.parts.members.drain_node(pb.DrainNodeRequest(node_id=node_id, end=end), answers.append)
    node.pump()
    response: pb.DrainNodeResponse = answer(world, answers)
    assert not response.HasField("error"), response.error


def settled(world: World, seconds: float = 20.0) -> None:
    """Wait until the topic's Raft group has reached its target assignment."""
    world.run_until(lambda: group_of(world).settled, seconds, "the group does not settle")
    world.run(0.5)


def hosts(world: World) -> list[int]:
    """Nodes that have a replica of the topic's group."""
    group_id = group_of(world).group_id
    return [node_id for node_id, broker in world.brokers().items() if group_id in broker.multi.replicas]


def written(world: World, first: int, count: int = 5) -> list[bytes]:
    """Write `count` numbers from `first` on, each acknowledged before the next. Returns them."""
    values = [b"%d" % number for number in range(first, first + count)]
    for value in values:
        acked(world, produce(leader(world), batch([value])))
    return values


def with_more_partitions_than_move_at_once() -> tuple[World, Broker]:
    """Four nodes with a topic `t`, and the broker that leads the metadata group."""
    world = World(seed=1, nodes=4, pace=FAST, groups_partitions=1)
    world.found()
    create_topic(world, "t", GROUPS_MAX + 1)
    world.run(1.0)
    broker = decider(world).broker
    assert broker is not None
    return world, broker
