"""Kafka consumers with `client.rack`. Each simulated node is in a rack of its own."""

import pytest

from quorumlog.chaos.sim.clients.kafka.client import decode_batches, fetch_request, partitions_of
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.node.api.kafka import racks
from quorumlog.node.listeners.kafka.errors import Code
from tests.simulation.helpers.kafka import with_kafka
from tests.simulation.scenes import acked, batch, isolate, leader, others, produce, with_topic
from tests.simulation.share_client import ShareClient

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def test_a_consumer_reads_from_its_rack_while_that_replica_can_serve_it(monkeypatch):
    def with_rack(node, plain=SimNode.descriptor):
        (descriptor := plain(node)).rack = f"rack{node.node_id}"
        return descriptor

    def fetch(client, offset, rack=None):
        fields = fetch_request(client.topic.topic_id, 0, offset)
        [row] = partitions_of(client.call("Fetch", rack_id=rack or f"rack{follower.node_id}", **fields))
        if row["preferred_read_replica"] >= 0:
            assert not row["records"]
            return world.nodes[row["preferred_read_replica"]]
        return row["error_code"] or [one.value for one in decode_batches(row["records"])]

    def write(value):
        acked(world, produce(leader(world), batch([value])))

    monkeypatch.setattr(SimNode, "descriptor", with_rack)
    monkeypatch.setattr(racks, "FALLBACK_SECONDS", 2)
    world, _ = with_topic(make=with_kafka)
    world.run(3)
    follower, third = others(world, leader(world))
    far, near = ShareClient(world, leader(world)), ShareClient(world, follower)
    write(b"a")
    assert fetch(near, 1) == [], "it waits to learn of the commit"
    assert fetch(far, 0, "nowhere") == fetch(far, 0, f"rack{leader(world).node_id}") == [b"a"]
    assert fetch(far, 0) is follower
    assert fetch(near, 0) == [b"a"]
    assert fetch(near, 9) == fetch(ShareClient(world, third), 0) == Code.NOT_LEADER_OR_FOLLOWER

    world.run(3)
    assert (fetch(far, 0), fetch(far, 1)) == ([b"a"], []), "it came back without progress"
    write(b"b")
    world.run(3)
    assert fetch(far, 2) is follower

    isolate(world, follower)
    write(b"c")
    world.run(3)
    assert {fetch(near, offset) for offset in (0, 2, 3)} == {Code.NOT_LEADER_OR_FOLLOWER}
    assert fetch(ShareClient(world, leader(world)), 2) == [b"c"]
