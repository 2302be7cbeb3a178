"""Several node processes for each `host`, as on machines with many cores."""

import contextlib

import pytest

import quorumlog
from tests.harness.waiting import until
from tests.node.broker.controller.membership import MOVE_SECONDS, until_member, until_settled

pytestmark = pytest.mark.processes

HOSTS = dict(enumerate("aabcb", 1))


@pytest.fixture
def machines(make_cluster):
    cluster = make_cluster(len(HOSTS))
    for node in cluster.processes:
        node.configure(host=HOSTS[node.node_id], tick_seconds=0.1)
    cluster.start()
    for node in cluster.processes:
        node.until_waiting()
    return cluster


def until_spread(cluster, client, *, without=0):
    def spread():
        nodes = client.cluster.status().nodes
        groups = [replica.voters for node in nodes for replica in node.replicas]
        return all(node.reachable for node in nodes) and all(
            sorted(HOSTS[one] for one in voters) == ["a", "b", "c"] and without not in voters for voters in groups
        )

    until_settled(cluster)
    until(spread, "every Raft group has one voter on each host", seconds=MOVE_SECONDS)


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_a_cluster_that_was_grown_balanced_and_drained_survives_the_loss_of_a_machine(machines):
    with quorumlog.connect(machines.node(1).client_address) as client:
        client.cluster.init({node.node_id: node.peer_address for node in machines.processes[:3]})
        for node in machines.processes[:3]:
            until_member(node)
        client.topics.create("orders", partitions=4, replicas=3)
        with client.producer() as producer:
            for partition in range(4):
                producer.send("orders", b"before", partition=partition)

        client.cluster.add(machines.node(4).peer_address)
        until_member(machines.node(4))

        def balanced():
            client.cluster.balance()
            findings = [finding for node in client.cluster.status().nodes for finding in node.findings]
            return not any("share a host" in finding.message for finding in findings)

        until(balanced, "no replicas share a host", seconds=MOVE_SECONDS)
        until_spread(machines, client)

        client.cluster.add(machines.node(5).peer_address)
        until(lambda: 5 in machines.node(1).status().cluster_voters, "node 5 is fit", seconds=MOVE_SECONDS)

        def draining():
            with contextlib.suppress(quorumlog.InvalidRequest):  # while a busy node 5 misses heartbeats
                client.cluster.drain(3)
                return True

        until(draining, "the drain is accepted")
        until_spread(machines, client, without=3)

        machines.node(1).kill()
        machines.node(2).kill()
        client.topics.alter("orders", set={"retention.ms": "3600000"})
        with client.producer() as producer:
            for partition in range(4):
                producer.send("orders", b"after", partition=partition)
        with client.consumer("orders", group="billing", stop="latest") as consumer:
            assert sorted(record.value for record in consumer) == [b"after"] * 4 + [b"before"] * 4
