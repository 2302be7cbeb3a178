"""When this node's catalogue counts as caught up with that of the leader of `__cluster`."""

from __future__ import annotations

from quorumlog.node.broker.core.metadata_group import MetadataGroup
from quorumlog.node.clock import ManualClock
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID
from quorumlog.node.replica.machine import CommandMachine
from quorumlog.node.timers import Timers
from quorumlog.proto import client_pb2, internal_pb2, peer_pb2
from quorumlog.raft import NodeId, Term
from tests.node.replica.rig import WALL_MS, Answers, Rig


def test_a_catalogue_has_not_caught_up_while_its_snapshot_waits_to_be_installed() -> None:
    rig, catalogue, answers = Rig(), Catalogue(), Answers()
    asked: list[peer_pb2.Forwarded] = []
    replica = rig.add(CLUSTER_GROUP_ID, voters=(1, 2, 3), machine=CommandMachine(catalogue))
    cluster = MetadataGroup(
        catalogue=catalogue,
        multi=rig.multi,
        clock=ManualClock(),
        timers=Timers(),
        leader_of=lambda _: client_pb2.Leader(node_id=2),
        send_forward=lambda _, forwarded: asked.append(forwarded),
        send_result=lambda _, result: None,
        first_correlation_id=1,
    )
    cluster.catch_up(answers)
    snapshot = internal_pb2.GroupSnapshot(
        group_id=CLUSTER_GROUP_ID,
        index=9,
        term=1,
        configuration=internal_pb2.GroupConfiguration(voters=[1, 2, 3]),
        append_time_ms=WALL_MS,
        state=Catalogue().snapshot(),
    )
    replica.install(snapshot, NodeId(2), Term(1))
    cluster.on_forwarded_result(peer_pb2.ForwardedResult(correlation_id=asked[0].correlation_id, index=9))
    assert answers.results == [], "whoever looks into the catalogue now sees that of before"
    rig.multi.touch(replica)
    rig.settle()
    cluster.on_applied(replica.applied)
    assert answers.results == [True]
