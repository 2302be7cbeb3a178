"""The replicas of a wide topic are opened a few at a time."""

import pytest

from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.node.broker.core.cluster import replica_manager
from quorumlog.node.broker.core.cluster.replica_manager import ReplicaManager
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import group_range
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import acked, batch, founded, leader, produce, replica_of, restart

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

PARTITIONS = 8


@pytest.fixture
def world(monkeypatch):
    """Each node has opened two replicas of the topic, and opens no more until the patch is undone."""
    monkeypatch.setattr(replica_manager, "OPENED_AT_ONCE_MAX", 2)
    world = founded()
    world.run(1)
    monkeypatch.setattr(ReplicaManager, "open_next", lambda _: [])
    create_topic(world, "t", PARTITIONS)
    assert [len(broker.replica_manager.unopened) for broker in world.brokers().values()] == [PARTITIONS - 2] * 3
    return world


def test_all_become_voters_also_on_a_node_that_restarts_meanwhile(world, monkeypatch):
    world.run(0.2)
    restart(world, world.nodes[1])
    monkeypatch.undo()
    for partition in range(PARTITIONS):
        acked(world, produce(leader(world, partition), batch([b"x"]), partition=partition))
    world.run(1)
    assert all(replica_of(node, one).counting for node in world.nodes.values() for one in range(PARTITIONS))
    assert not any(broker.replica_manager.lost for broker in world.brokers().values())


def test_a_topic_that_is_deleted_meanwhile_leaves_nothing(world, monkeypatch):
    head = next(broker for broker in world.brokers().values() if broker.cluster.decides)
    groups = [partition.group_id for partition in head.catalogue.topics["t"].partitions]
    head.parts.admin.delete_topic(pb.DeleteTopicRequest(name="t"), [].append)
    world.run(1)
    monkeypatch.undo()
    world.run(1)
    for broker in world.brokers().values():
        assert broker.multi.replicas.keys().isdisjoint(groups)
        assert not [row for group in groups[2:] for row in broker._storage.scan(Family.META, *group_range(group))]
