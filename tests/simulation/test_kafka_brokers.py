"""The brokers that Kafka's Metadata lists. Clients ask only those for groups and transactions."""

import pytest

from quorumlog.node.listeners.kafka.metadata import LOST_BROKER_SECONDS
from tests.simulation.helpers.kafka import listed, with_kafka
from tests.simulation.scenes import isolate, restart, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def test_a_dead_node_stays_listed_for_librdkafka_but_not_for_java():
    world, _ = with_topic(make=with_kafka)
    world.run(1)
    world.nodes[3].crash()
    world.run(1.5)
    assert listed(world, world.nodes[1], "apache-kafka-java") == [1, 2]
    assert listed(world, world.nodes[1], "librdkafka") == [1, 2, 3]


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("software", ["librdkafka", "apache-kafka-java"])
def test_a_starting_node_lists_its_peers_until_they_have_had_time_to_connect(software):
    world, _ = with_topic(make=with_kafka)
    world.run(5)
    isolate(world, node := world.nodes[1])
    restart(world, node)
    world.run(0.2)
    node.broker.liveness.peers.clear()  # as after a start from a snapshot, which replays no node's registration
    assert listed(world, node, software) == [2, 3]
    world.run(LOST_BROKER_SECONDS)
    assert listed(world, node, software) == [2, 3]
    world.nodes[3].crash()
    world.cut.clear()
    world.run(LOST_BROKER_SECONDS + 2)
    assert listed(world, node, software) == [1, 2]
