"""Real nodes survive bugs in a schedule, in reading a queue, and in requests."""

import os
from contextlib import suppress
from functools import partial
from urllib.request import urlopen

import amqp
import confluent_kafka
import pytest

import quorumlog
from quorumlog.proto import client_pb2 as pb
from tests.harness.ports import free_ports
from tests.harness.waiting import WAIT, until

pytestmark = [pytest.mark.slow, pytest.mark.processes]

NODE = """
import os, runpy, zlib, cronsim
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.broker.amqp.publisher import AmqpPublisher
from quorumlog.node.groups.kafka.coordinator import KafkaCoordinator

def seed(place, name):
    original = getattr(place, name)
    def buggy(*arguments, **options):
        if os.path.exists({armed!r}):
            raise IndexError("seeded")
        return original(*arguments, **options)
    setattr(place, name, buggy)

for site in {sites}:
    seed(*site)
runpy.run_module("quorumlog.node", run_name="__main__")
"""


def failed_parts(cluster):
    found = [one for node in cluster.processes for one in node.status().findings if one.code == "PART_FAILED"]
    return [one.message for one in found if one.severity == pb.PROBLEM]


def metric(cluster, name):
    lines = []
    for node in cluster.processes:
        with urlopen(f"http://{node.address('http_address')}/metrics") as page:
            lines += page.read().decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(name))


@pytest.mark.sweep(quick=0)
def test_each_bug_costs_only_its_owner(make_cluster, tmp_path):
    armed = tmp_path / "armed"
    sites = '(cronsim.CronSim, "__next__"), (zlib, "decompressobj"), (KafkaCoordinator, "describe_group")'
    cluster = make_cluster(program=["-c", NODE.format(armed=str(armed), sites=sites)])
    for node, port in zip(cluster.processes, free_ports(3), strict=True):
        node.configure(http_address=f"127.0.0.1:{port}")
    cluster.up()
    with cluster.connect() as client, client.producer(compression="gzip") as producer:
        for topic in "payments", "reports", "orders":
            client.topics.create(topic, partitions=1)
        producer.send("orders", os.urandom(4000).hex(), tag="eu").result()
        client.schedules.put("report", "reports", b"run", cron="* * * * * *")
        armed.touch()
        client.queues.create("invoices", topic="orders", tags=["eu"])
        until(lambda: all(name in str(failed_parts(cluster)) for name in ("invoices", "reports")), "both are reported")
        until(lambda: metric(cluster, "quorumlog_failed_parts") >= 2, "both are counted")
        with pytest.raises(quorumlog.QuorumlogError, match="internal error"):
            client.groups.describe("readers")
        with client.producer() as plain:
            plain.send("payments", b"after").result()

        fired = cluster.leader_process("reports").replica("reports", 0).high_watermark
        armed.unlink()
        assert client.queues.describe("invoices").ready == 1
        until(lambda: cluster.node(1).replica("reports", 0).high_watermark > fired, "the schedule runs again")
    logged = [line for node in cluster.processes for line in node.new_output().splitlines() if " ERROR " in line]
    assert all(node.is_alive() for node in cluster.processes)
    assert all("seeded" in line for line in logged)
    assert all(f"topic {topic} partition" in str(logged) for topic in ("reports", "orders", "__groups"))


def test_a_request_that_raises_at_once_is_counted_for_the_alert(make_cluster, tmp_path):
    def send():
        with client.producer(delivery_timeout=1) as producer:
            producer.send("orders", b"x").result()

    def send_by_kafka():
        producer = confluent_kafka.Producer({"bootstrap.servers": node.address("kafka_address"), "retries": 0})
        producer.produce("orders", b"x")
        producer.flush(WAIT)

    def publish():
        with amqp.Connection(node.address("amqp_address"), confirm_publish=True) as connection:
            connection.channel().basic_publish(amqp.Message("x"), routing_key="orders")

    def create():
        client.topics.create("other", timeout=1)

    def is_counted(request, before):
        with suppress(quorumlog.QuorumlogError, amqp.InternalError):
            request()
        return metric(cluster, "quorumlog_internal_errors_total") > before

    armed, sites = tmp_path / "armed", '(ClientApi, "produce"), (ClientApi, "create_topic"), (AmqpPublisher, "publish")'
    cluster = make_cluster(1, program=["-c", NODE.format(armed=str(armed), sites=sites)])
    node, ports = cluster.node(1), zip(("http", "kafka", "amqp"), free_ports(3), strict=True)
    node.configure(**{f"{name}_address": f"127.0.0.1:{port}" for name, port in ports})
    cluster.up()
    with cluster.connect() as client:
        client.queues.create("orders", partitions=1)
        armed.touch()
        for request in create, publish, send_by_kafka, send:
            until(partial(is_counted, request, metric(cluster, "quorumlog_internal_errors_total")), request.__name__)
    assert node.stop() == 0
    assert "IndexError: seeded" in node.new_output()
