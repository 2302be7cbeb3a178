"""What a leader says to those whom it turns away while it hands over."""

from __future__ import annotations

from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import NodeId
from tests.simulation.scenes import answer, batch, leader, others, produce, replica_of, with_topic


def test_the_leader_of_a_partition_does_not_say_that_it_both_leads_and_does_not() -> None:
    world, _ = with_topic(1)
    node = leader(world)
    replica_of(node).raft.transfer_leadership(NodeId(others(world, node)[0].node_id))
    error = answer(world, produce(node, batch([b"a"]))).error
    assert error.code == pb.NOT_LEADER
    assert error.message.endswith("; that is changing hands just now")


def test_nor_does_a_coordinator() -> None:
    world, _ = with_topic(1)
    world.run(11.0)  # the preferred leaders lead
    asked = leader(world).broker
    assert asked is not None
    node = world.nodes[asked.groups.find_coordinator(pb.FindCoordinatorRequest(group="g")).coordinator.node_id]
    assert node.broker is not None
    for replica in node.broker.multi.replicas.values():
        if replica.leads:
            replica.raft.transfer_leadership(NodeId(others(world, node)[0].node_id))
    answers: list[pb.CommitOffsetsResponse] = []
    offset = pb.OffsetAndEpoch(partition=pb.TopicPartition(topic="t"))
    node.broker.groups.commit_offsets(pb.CommitOffsetsRequest(group="g", offsets=[offset]), answers.append)
    error = answer(world, answers).error
    assert error.code == pb.NOT_COORDINATOR
    assert error.message.endswith("; that is changing hands just now")
