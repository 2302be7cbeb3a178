"""Kafka clients ignore metadata with a lower leader epoch than they have seen, so a wrong one would stop them."""

import pytest

from quorumlog.node.coordination.view import LeaderHint, NoCoordination
from tests.simulation.helpers.kafka import with_kafka
from tests.simulation.scenes import leader, others, replica_of, with_topic
from tests.simulation.share_client import ShareClient

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def test_the_term_of_a_coordination_hint_is_not_given_as_an_epoch(monkeypatch):
    def described():
        [partition] = client.call("Metadata", topics=None)["topics"][-1]["partitions"]
        return partition["leader_id"], partition["leader_epoch"]

    world, _ = with_topic(make=with_kafka)
    world.run(1)
    first = leader(world)
    client = ShareClient(world, node := others(world, first)[0])
    assert described() == (first.node_id, replica_of(first).raft.term)
    for other in world.nodes.values():
        other.hold_syncs()  # so that nobody is elected
    first.crash()
    world.run(2)
    monkeypatch.setattr(NoCoordination, "leader_hint", lambda *_: LeaderHint(node.node_id, 1000))
    assert described() == (node.node_id, -1)
    client.start_fetch()
    assert [row["current_leader"]["leader_epoch"] for row in client.rows()] == [-1]
