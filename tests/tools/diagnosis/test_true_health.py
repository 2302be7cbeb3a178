"""Mistakes in the settings are named, and `doctor` and the metrics report nothing that is not so."""

import json
import socket

import pika
import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.node.config.loopback import loopback_findings
from quorumlog.node.config.sources import load_config
from quorumlog.proto import client_pb2 as pb
from tests.harness.cluster import Cluster
from tests.harness.collector import Scrape
from tests.harness.forking import run_cli
from tests.harness.node import NodeProcess
from tests.harness.ports import free_ports
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def findings(address):
    """What `doctor` finds, by code."""
    told = json.loads(run_cli(["doctor", "--output", "json", "-b", address]).stdout)
    return {one["code"]: one for one in told["findings"]}


def test_a_name_that_resolves_to_loopback_is_named(tmp_path, monkeypatch, capsys):
    node = NodeProcess(1, tmp_path, {"peer_address": "node1:7170", "kafka_address": "localhost:9092"})
    config = load_config(node.config, {})
    assert not list(loopback_findings(config, {"node1": ["127.0.1.1", "192.0.2.1"], "localhost": ["127.0.0.1"]}))

    # Debian resolves a host's own name to this address.
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", ("127.0.1.1", 0))])
    assert main(["config", "check", "--insecure", "--config", str(node.config)]) == 0
    (warning,) = capsys.readouterr().err.splitlines()
    assert all(word in warning for word in ("node1", "127.0.1.1", "peer_address"))


def test_an_empty_folder_with_a_cluster_id_is_a_problem(tmp_path):
    node = NodeProcess(1, tmp_path, {"cluster_id": "00" * 16})
    node.start()
    try:
        until(lambda: (node.status() or pb.StatusResponse()).state == "waiting")
        assert findings(node.client_address)["DATA_MISSING"]["severity"] == "PROBLEM"
        assert "cluster_id is set" in node.output()
    finally:
        node.clean_up()


def test_nodes_behind_one_address_are_a_problem():
    cluster = Cluster(2, bare=True)
    shared, *ports = free_ports(3)
    for node, port in zip(cluster.processes, ports, strict=True):
        node.configure(client_external_address=f"127.0.0.1:{port}", client_external_advertised=f"127.0.0.1:{shared}")
    with cluster:
        for address in cluster.bootstrap, f"127.0.0.1:{ports[0]}":
            found = until(lambda address=address: findings(address).get("DUPLICATE_ADDRESS"))
            assert (found["severity"], found["node_ids"]) == ("PROBLEM", [1, 2])
            assert f"127.0.0.1:{shared}" in found["message"]
            assert "client_external_advertised" in found["fix"]


@pytest.fixture(scope="module")
def watched():
    """A cluster, and each node's address for metrics."""
    cluster = Cluster(4, bare=True)
    addresses = {}
    for node in cluster.processes:
        http, amqp = (f"127.0.0.1:{port}" for port in free_ports(2))
        node.configure(http_address=http, amqp_address=amqp)
        addresses[node.node_id] = http
    with cluster:
        yield cluster, addresses


@pytest.mark.sweep(quick=0)
def test_describing_a_group_is_no_refusal_but_a_diverged_reader_is(watched):
    cluster, addresses = watched
    with cluster.connect() as client, client.producer() as producer:
        client.topics.create("read", partitions=1)
        producer.send("read", b"first").result()
        with client.consumer("read", group="readers", start="earliest") as consumer:
            (record,) = until(lambda: consumer.poll(timeout=1))
            consumer.commit()
        follower = next(
            one for one in client.topics.describe("read").partitions[0].replicas if one != cluster.leader("read")
        )
        cluster.move_leader("read", partition=0, node_id=follower)
        producer.send("read", b"second").result()
        assert client.groups.describe("readers").lag == 1
    assert "CLIENT_REFUSED" not in findings(cluster.bootstrap)
    assert not Scrape(*addresses.values()).sum("quorumlog_fetch_errors_total", error_type="DIVERGED")

    # This reader claims to have the second record from the first leader, which did not write it.
    wanted = pb.FetchPartition(topic="read", offset=2, last_leader_epoch=record.leader_epoch)
    cluster.leader_process("read").log.Fetch(pb.FetchRequest(partitions=[wanted]))
    assert "DIVERGED" in findings(cluster.bootstrap)["CLIENT_REFUSED"]["message"]


@pytest.mark.parametrize("kind", ["quorum", "stream"])
def test_deliveries_of_queues_count_as_fetched(watched, kind):
    cluster, addresses = watched
    with pika.BlockingConnection(pika.URLParameters(cluster.amqp_urls[0])) as connection:
        channel = connection.channel()
        channel.queue_declare(kind, durable=True, arguments={"x-queue-type": kind})
        channel.confirm_delivery()
        channel.basic_qos(prefetch_count=10)
        for _ in range(3):
            channel.basic_publish("", kind, b"job")
        messages = channel.consume(kind, arguments={"x-stream-offset": "first"} if kind == "stream" else None)
        for _ in range(3):
            delivery, _properties, _body = next(messages)
            channel.basic_ack(delivery.delivery_tag)
    scrape = Scrape(*addresses.values())
    assert scrape.sum("quorumlog_fetch_records_total", messaging_destination_name=kind) == 3


@pytest.mark.sweep(quick=0)
def test_a_removed_node_has_no_leaderless_replicas(watched):
    cluster, addresses = watched
    cluster.kill(1)  # so that it keeps its replicas
    with quorumlog.connect(cluster.node(2).client_address) as client:
        client.cluster.drain(1)
    remove = ["cluster", "remove", "1", "-b", cluster.node(2).client_address]
    until(lambda: run_cli(remove).returncode == 0, pause=0.5, seconds=120)
    removed = cluster.node(1)
    removed.start()
    until(lambda: (removed.status() or pb.StatusResponse()).state == "removed")
    assert removed.status().replicas
    assert not {"MAJORITY_LOST", "NO_LEADER"} & {one.code for one in removed.status().findings}
    assert not Scrape(addresses[1]).sum("quorumlog_raft_leaderless")
