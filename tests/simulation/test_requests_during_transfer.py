"""Requests that meet a group while its leadership is being handed over."""

from collections.abc import Callable
from typing import Any

import pytest

from quorumlog.node.broker.broker import Broker
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import NodeId
from tests.simulation.scenes import answer, batch, leader, others, produce, replica_of, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

REASSIGNED = pb.ReassignRequest(placements=[pb.PartitionPlacement(topic="t", partition=0, replicas=[1, 2])])
REQUESTS: dict[str, Callable[[Broker, Callable[[Any], None]], None]] = {
    "reassign": lambda broker, reply: broker.parts.members.reassign(REASSIGNED, reply),
    "create": lambda broker, reply: broker.parts.admin.create_topic(
        pb.CreateTopicRequest(name="u", partitions=1), reply
    ),
    "delete": lambda broker, reply: broker.parts.admin.delete_topic(pb.DeleteTopicRequest(name="t"), reply),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_they_are_told_to_come_again(name: str) -> None:
    world, _ = with_topic()
    world.run(8.0)  # until it is known where the groups are
    node = next(node for node in world.nodes.values() if node.broker is not None and node.broker.cluster.decides)
    assert node.broker is not None
    raft = node.broker.multi.replicas[CLUSTER_GROUP_ID].raft
    raft.transfer_leadership(NodeId(others(world, node)[0].node_id))
    assert node.broker.cluster.takes_requests
    answers: list[Any] = []
    REQUESTS[name](node.broker, answers.append)
    node.pump()
    assert answer(world, answers).error.code == pb.NO_LEADER
    assert answers[0].error.retriable


def test_the_leader_of_a_partition_does_not_say_that_it_both_leads_and_does_not() -> None:
    world, _ = with_topic(1)
    node = leader(world)
    successor = others(world, node)[0]
    successor.hold_syncs()  # for longer than the answer waits for it
    replica_of(node).raft.transfer_leadership(NodeId(successor.node_id))
    error = answer(world, produce(node, batch([b"a"]))).error
    assert error.code == pb.NOT_LEADER
    assert error.message.endswith("; leadership is being transferred")


@pytest.mark.sweep(quick=0)
def test_nor_does_a_coordinator() -> None:
    world, _ = with_topic(1)
    world.run(11.0)  # the preferred leaders lead
    asked = leader(world).broker
    assert asked is not None
    node = world.nodes[asked.parts.groups.find_coordinator(pb.FindCoordinatorRequest(group="g")).coordinator.node_id]
    assert node.broker is not None
    for replica in node.broker.multi.replicas.values():
        if replica.leads:
            replica.raft.transfer_leadership(NodeId(others(world, node)[0].node_id))
    answers: list[pb.CommitOffsetsResponse] = []
    offset = pb.OffsetAndEpoch(partition=pb.TopicPartition(topic="t"))
    node.broker.parts.groups.commit_offsets(pb.CommitOffsetsRequest(group="g", offsets=[offset]), answers.append)
    error = answer(world, answers).error
    assert error.code == pb.NOT_COORDINATOR
    assert error.message.endswith("; leadership is being transferred")
