"""Transfers leadership, and leaves replicas behind."""

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import (
    FAST,
    acked,
    batch,
    isolate,
    leader,
    leaders,
    others,
    produce,
    replica_of,
    with_topic,
)

CONFIGS = {"retention.bytes": "1000", "max.message.bytes": "900"}
"""The settings of a topic whose log is trimmed after a few records."""


def transfer(node: SimNode, target: int, *, validate_only: bool = False) -> list[pb.TransferLeadershipResponse]:
    """Ask a node to make `target` the leader of `t`. Its answer will be appended to the list returned."""
    assert node.broker is not None
    answers: list[pb.TransferLeadershipResponse] = []
    request = pb.TransferLeadershipRequest(topic="t", partition=0, to_node_id=target, validate_only=validate_only)
    node.broker.parts.transfers.transfer(request, answers.append)
    node.pump()
    return answers


def deposed_leader(world: World, tail: list[bytes]) -> tuple[SimNode, SimNode]:
    """Returns a leader that is cut off and does not know of its successor, and that successor. `tail` is what the old
    leader has appended alone.
    """
    old = leader(world)
    acked(world, produce(old, batch([b"a"])))
    world.run(0.1)
    isolate(world, old)
    for value in tail:
        produce(old, batch([value]))
    rest = others(world, old)
    for node in rest:
        replica = replica_of(node)
        replica.raft.report_unreachable(replica.raft.leader_id)
    rest[0].enter(replica_of(rest[0]).raft.campaign)  # a split vote would outlast the old leader
    world.run_until(lambda: any(node in rest for node in leaders(world)), 20.0, "the majority does not elect a leader")
    new = leaders(world)[0]
    assert replica_of(old).leads, "the scene needs a leader that does not know better"
    return old, new


def behind(partitions: int = 1, pace: Pace = FAST) -> tuple[World, SimNode, SimNode]:
    """Returns the world, the leader of partition 0, and a node that is down. In every partition, the others have
    trimmed entries that this node lacks.
    """
    world, _ = with_topic(configs=CONFIGS, partitions=partitions, pace=pace)
    world.run(6.0)  # the preferred leaders lead
    node = leader(world)
    dead = others(world, node)[0]
    dead.crash()
    for partition in range(partitions):
        led_by = leader(world, partition)
        for number in range(40):
            records = batch([b"%03d" % number * 20], producer_id=number % 3 + 1, sequence=number // 3)
            acked(world, produce(led_by, records, partition=partition))
    world.run(2.0)
    assert all(replica_of(node, partition).raft.first_index > 20 for partition in range(partitions))
    return world, node, dead
