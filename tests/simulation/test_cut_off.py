"""What a node that is cut off, or has just started, tells its Kafka and AMQP clients."""

from unittest.mock import patch

import pytest

from quorumlog.chaos.sim.clients.kafka.client import encode_batch, produce_request
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace
from quorumlog.node.api.amqp.cut_off import REFUSAL_SECONDS
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.api.readiness import why_not_ready
from quorumlog.node.broker.core.cluster.contact import CHECK_SECONDS, CUT_OFF_SECONDS
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.listeners.kafka.connection import OVERDUE_SECONDS
from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.proto import client_pb2 as pb
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.kafka import listed, with_kafka
from tests.simulation.helpers.links import WAYS, cut
from tests.simulation.helpers.moving import decider
from tests.simulation.scenes import answer, isolate, leader, others, with_topic
from tests.simulation.share_client import ShareClient

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

NOTICED_SECONDS = CUT_OFF_SECONDS + 2
T = [{"name": "t"}]


def cluster(nodes=3):
    world, _ = with_topic(pace=Pace(), make=lambda seed, **more: with_kafka(seed, nodes, groups_partitions=1, **more))
    world.run(CUT_OFF_SECONDS + 1)
    return world


def ask(client, name, **fields):
    """None if the node closes the connection."""
    client.send(name, **fields)
    client.world.run_until(lambda: client.methods or client.closed, 10, "no answer")
    return client.methods.pop() if client.methods else None


def lets_in(world, node):
    (client := AmqpClient(world, node)).log_in()
    client.send(Method.CONNECTION_TUNE_OK, 0, 0, 0)
    return client.call(Method.CONNECTION_OPEN, "/", b"", False).name == "Connection.OpenOk"


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("ways", WAYS)
def test_clients_are_sent_to_the_other_nodes_until_the_cut_heals(ways):
    world = cluster()
    node = world.nodes[3]
    idle, admin = AmqpClient(world, node).open(), ShareClient(world, node)
    assert ask(admin, "DescribeCluster")
    cut(world, 3, 1, ways), cut(world, 3, 2, ways)
    world.run(OVERDUE_SECONDS + CHECK_SECONDS)
    assert (idle.methods[0].reply_code, admin.closed, lets_in(world, node)) == (320, True, False)
    assert why_not_ready(node.api.host)
    assert [listed(world, one, "librdkafka") for one in world.nodes.values()] == [[1, 2]] * 3
    configs = {"resources": [{"resource_type": 2, "resource_name": "t"}]}
    for name, fields in ("Metadata", {"topics": None}), ("DescribeCluster", {}), ("DescribeConfigs", configs):
        assert ask(ShareClient(world, node), name, **fields) is None
    (client := ShareClient(world, node)).call("ApiVersions", client_software_name="librdkafka")
    [topic] = ask(client, "Metadata", topics=T)["topics"]
    assert (topic["error_code"], topic["partitions"]) == (Code.LEADER_NOT_AVAILABLE, [])
    world.cut.clear()
    world.run(2)
    assert (listed(world, node, ""), lets_in(world, node), why_not_ready(node.api.host)) == ([1, 2, 3], True, None)


@pytest.mark.sweep(quick=0)
def test_a_node_behind_one_cut_link_stays_listed():
    world = cluster()
    cut(world, 1, 3, "both")
    world.run(20)
    assert [listed(world, one, "") for one in world.nodes.values()] == [[1, 2, 3]] * 3


def test_an_election_or_a_brief_cut_closes_no_connection():
    world = cluster()
    first, second = others(world, old := decider(world))
    clients = [AmqpClient(world, one).open() for one in (first, second)]
    isolate(world, first)
    world.run(CUT_OFF_SECONDS - 1)
    world.cut.clear()
    world.run(1)
    old.crash()
    assert lets_in(world, second)
    assert ask(ShareClient(world, second), "Metadata", topics=None)["topics"][0]["partitions"]
    world.run(2 * NOTICED_SECONDS)
    assert not any(one.methods or one.closed for one in clients)


def test_of_two_nodes_the_one_that_votes_keeps_its_clients():
    (world := with_kafka(1, 2, groups_partitions=1)).found()
    [other] = others(world, voter := decider(world))
    stays, leaves = AmqpClient(world, voter).open(), AmqpClient(world, other).open()
    isolate(world, other)
    world.run(NOTICED_SECONDS)
    assert (stays.methods, leaves.methods[0].reply_code, lets_in(world, voter)) == ([], 320, True)


def test_a_leader_that_was_frozen_deletes_no_exclusive_queue_of_the_others():
    world = cluster()
    node, _ = others(world, frozen := decider(world))
    (client := AmqpClient(world, node).open()).declare("replies", exclusive=True)
    client.consume("replies")
    isolate(world, frozen)  # a frozen machine buffers no packets
    world.run(0.01)
    frozen.pause()
    world.run(15)
    for peer in others(world, frozen):
        world.break_stream(peer, frozen)
    world.cut.clear()
    frozen.resume()
    world.run(5)
    assert [one.name for one in node.broker.catalogue.amqp.transient.values()] == ["replies"]


@pytest.mark.parametrize("restarts", [True, False])
def test_a_node_that_comes_back_tells_the_current_partition_count(restarts):
    world, grown, found = cluster(), [], []
    node, other = others(world, decider(world))
    isolate(world, node)
    other.api.add_partitions(CALLER, pb.AddPartitionsRequest(name="t", total=4), grown.append)
    assert not answer(world, grown).error.code
    world.run(0.5)
    if restarts:
        node.stop(), node.start()
    world.after(0.5, world.cut.clear)
    node.api.metadata(CALLER, pb.MetadataRequest(topics=["t"]), found.append)
    [topic] = ask(ShareClient(world, node), "Metadata", topics=T)["topics"]
    assert len(topic["partitions"]) == len(answer(world, found).topics[0].partitions) == 4
    assert not restarts or all(one["leader_id"] > 0 for one in topic["partitions"])


def test_a_client_that_waits_for_leaders_does_not_keep_a_starting_node_busy():
    world = cluster()
    create_topic(world, "local", 1, replicas=1)
    node, _ = others(world, dead := leader(world, topic="local"))
    dead.crash(), node.stop(), node.start()
    with patch.object(node.api, "metadata", wraps=node.api.metadata) as lookups:
        assert ask(ShareClient(world, node), "Metadata", topics=None)
    assert 1 < lookups.call_count < 40


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("nodes", "replicas"), [(3, 1), (5, 3)])
def test_a_partition_with_its_majority_stays_usable_when_most_nodes_are_down(nodes, replicas):
    world, made = cluster(nodes), []
    create_topic(world, "local", 1, replicas=replicas)
    request = pb.CreateQueueRequest(name="jobs", topic="local", policy=pb.QueuePolicy(dead_letters=""))
    QueuesApi(decider(world).api).change_queue(CALLER, request, made.append)
    assert not answer(world, made).error.code
    node = leader(world, topic="local")
    (worker := AmqpClient(world, node).open()).consume("jobs")
    idle = AmqpClient(world, node).open()
    for node_id in world.nodes.keys() - node.broker.catalogue.topics["local"].partitions[0].replicas[:2]:
        world.nodes[node_id].crash()
    world.run(NOTICED_SECONDS)
    assert (idle.methods[0].reply_code, lets_in(world, node)) == (320, False)

    producer = ShareClient(world, node)
    for _ in range(2):
        found = ask(producer, "Metadata", topics=[{"name": "local"}])
        assert (len(found["brokers"]), found["topics"][0]["partitions"][0]["leader_id"]) == (nodes, node.node_id)
        ask(producer, "Produce", **produce_request("local", 0, encode_batch([b"job"], world.clock.wall_ms())))
        world.run(max(REFUSAL_SECONDS, OVERDUE_SECONDS) + CHECK_SECONDS)
    assert (worker.bodies(2), worker.methods, lets_in(world, node)) == ([b"job"] * 2, [], True)
    # Once they need more than this node has, they too must try the others.
    assert ask(producer, "Metadata", topics=[{"name": "local"}, {"name": "elsewhere"}]) is None
    worker.publish(b"result")
    assert worker.next().reply_code == 320
