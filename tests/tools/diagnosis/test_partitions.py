"""Whether a partition keeps a majority when a node stops."""

import pytest

from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.diagnosis.partitions import depending_on


def answers(voters=(1, 2, 3), outgoing=(), leader=2, down=0, behind=0, catching_up=0, in_repair=0):
    for node in {1, 2, 3, 4, 5} - {down}:
        replica = pb.ReplicaStatus(voters=voters, outgoing=outgoing, counting=node != in_repair)
        if node == leader:
            replica.role = "leader"
            for peer in {1, 2, 3, 4, 5} - {leader}:
                replica.peers.add(node_id=peer, alive=True, out_of_sync=peer == behind)
        yield pb.StatusResponse(node_id=node, state="member", catching_up=node == catching_up, replicas=[replica])


@pytest.mark.parametrize(
    ("cluster", "needs_node_1"),
    [
        ({}, False),
        ({"leader": 1}, False),
        ({"behind": 1}, False),
        ({"voters": (1, 2, 3, 4, 5), "down": 3}, False),
        ({"voters": (2, 3, 4), "down": 3}, False),
        *(({trouble: 3}, True) for trouble in ("down", "behind", "catching_up", "in_repair")),
        ({"leader": 0}, True),
        ({"voters": (1, 2)}, True),
        ({"voters": (1,), "leader": 1}, True),
        ({"voters": (2, 4, 5), "outgoing": (1, 2, 3), "down": 3}, True),
    ],
)
def test_only_voters_that_answer_and_are_in_sync_count(cluster, needs_node_1):
    assert bool(depending_on(1, answers(**cluster))) == needs_node_1
