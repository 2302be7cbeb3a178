"""Failover, recovery, TLS, settings and limits, each on a cluster of its own."""

import random
import shutil
import ssl
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import confluent_kafka as ck
import pytest

from quorumlog.node.listeners.kafka.batches import to_kafka
from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.node.listeners.kafka.layout import parse_layout
from quorumlog.node.listeners.kafka.registry import APIS
from tests.harness.cluster import Cluster
from tests.harness.ports import free_ports
from tests.harness.programs import Program
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.batches import batch_of, fetch, fetch_fields, produce, produce_fields, stored
from tests.node.listeners.kafka.cluster import LOG, KafkaCluster
from tests.node.listeners.kafka.wire import Wire, request

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def make_nodes(tmp_path):
    made = []

    def make(count, **settings):
        made.append(Cluster(count, folder=tmp_path, bare=True))
        for node, port in zip(made[0].processes, free_ports(count), strict=True):
            node.kafka = f"127.0.0.1:{port}"
            node.configure(kafka_address=node.kafka, **settings)
        return made[0]

    yield make
    made[0].clean_up()
    for node in made[0].processes:
        assert "Traceback" not in node.output(), node.output()


def described(wire, topic):
    return wire.call("Metadata", 12, topics=[{"name": topic}])["topics"][0]


def epoch_end(wire, topic, epoch):
    response = wire.call("OffsetForLeaderEpoch", 4, topics=[{"topic": topic, "partitions": [{"leader_epoch": epoch}]}])
    (found,) = response["topics"][0]["partitions"]
    return found["leader_epoch"], found["end_offset"]


def test_a_killed_leader_loses_and_doubles_nothing():
    with KafkaCluster() as cluster, closing(cluster.consumer(auto_offset_reset="error")) as consumer:
        topic, reports, read = cluster.topic(), [], []
        producer = cluster.producer(enable_idempotence=True, batch_num_messages=25)
        consumer.assign([ck.TopicPartition(topic, 0, 0)])
        leader, expected = cluster.leaders(topic)[0], [(number, b"%d" % number) for number in range(6000)]

        def has_read(count):
            read.extend(consumer.consume(count - len(read), 0.1))
            return len(read) == count

        for number, value in expected:
            producer.produce(topic, value, on_delivery=lambda _, message: reports.append(message))
            if number == 100:
                until(lambda: has_read(100))
            if number == 5000:
                until(lambda: has_read(110), pause=0)
                cluster.kill(leader)
        assert producer.flush(WAIT) == 0
        until(lambda: has_read(6000))
        for messages in (reports, read, cluster.read(topic)):
            assert [(message.offset(), message.value()) for message in messages] == expected
        epochs = [message.leader_epoch() for message in read]
        with cluster.wire(topic) as wire:
            assert epoch_end(wire, topic, epochs[0]) == (epochs[0], epochs.count(epochs[0]))
            assert epoch_end(wire, topic, epochs[-1] + 99) == (-1, -1)


def test_leaders_are_found_without_the_coordination_plane_and_recovery_shows_as_truncation(make_nodes):
    nodes = make_nodes(3, coordination=False, kafka_auto_create_topics=False).up()
    nodes.create_topic("orders", replicas=2)
    leader = nodes.leader_process("orders")
    follower, outsider = sorted(set(nodes.processes) - {leader}, key=lambda node: node.replica("orders", 0) is None)
    with Wire(outsider.kafka) as wire:
        assert described(wire, "absent")["error_code"] == Code.UNKNOWN_TOPIC_OR_PARTITION
        until(lambda: described(wire, "orders")["partitions"][0]["leader_id"] == leader.node_id)
        before = described(wire, "orders")["partitions"][0]["leader_epoch"]
        with Wire(leader.kafka) as old:
            assert produce(old, "orders", batch_of()) == (0, 0)
        leader.kill()
        recover = ("cluster", "recover", "orders", 0, "--from", follower.node_id, "--accept-loss")
        Program(nodes.bootstrap).run(*recover)
        until(lambda: described(wire, "orders")["partitions"][0]["leader_id"] == follower.node_id)
        after = described(wire, "orders")["partitions"][0]["leader_epoch"]
    with Wire(follower.kafka) as wire:
        assert produce(wire, "orders", batch_of()) == (0, 1)
        assert fetch(wire, "orders", 5, current_leader_epoch=before)["error_code"] == Code.FENCED_LEADER_EPOCH
        assert [epoch_end(wire, "orders", epoch) for epoch in (before, after)] == [(before, 1), (after, 2)]


def test_tls_needs_a_client_certificate_and_follows_renewals(make_nodes, tmp_path):
    pki, renewed = tmp_path / "pki", tmp_path / "renewed"
    nodes = make_nodes(1, tls=pki / "node-1")
    node, program, own = nodes.node(1), Program(nodes.bootstrap), pki / "client-app"
    for folder in (pki, renewed):
        program.run("cert", folder, "--node=1=127.0.0.1", "--client=app")
    node.start()
    until(lambda: "is uninitialized" in node.output())
    program.run("cluster", "init", f"--node=1={node.peer_address}", "--tls", own, "--timeout", 60)
    files = {"ca": "ca.crt", "certificate": "tls.crt", "key": "tls.key"}
    settings = {"bootstrap.servers": node.kafka, "security.protocol": "SSL"}
    settings |= {f"ssl.{kind}.location": str(own / name) for kind, name in files.items()}
    producer, value = ck.Producer(settings, logger=LOG), random.Random(0).randbytes(500_000)
    producer.produce("orders", value)
    assert producer.flush(WAIT) == 0

    def connect(authority, identity):
        context = ssl.create_default_context(cafile=authority / "client-app/ca.crt")
        if identity is not None:
            context.load_cert_chain(identity / "client-app/tls.crt", identity / "client-app/tls.key")
        return Wire(node.kafka, context)

    for identity in (None, renewed):
        with connect(pki, identity) as wire, pytest.raises((ssl.SSLError, ConnectionError)):
            wire.call("ApiVersions", 0)
    with Wire(node.kafka) as plain:
        plain.send("ApiVersions", 0)
        until(lambda: node.output().count("this port needs TLS and a client certificate") == 3)
    shutil.copytree(renewed / "node-1", pki / "node-1", dirs_exist_ok=True)
    until(lambda: "reloaded its TLS files" in node.output())
    with connect(renewed, renewed) as wire:
        assert value in fetch(wire, "orders")["records"]


@pytest.mark.sweep(quick=0)
def test_the_second_listener_and_the_limits(make_nodes):
    (port,) = free_ports(1)
    second = {"kafka_external_address": f"127.0.0.1:{port}", "kafka_external_advertised": "outside.example:19092"}
    node = (
        make_nodes(1, connections_max=80, memory_bytes=512 << 20, kafka_auto_create_partitions=2, **second).up().node(1)
    )
    with Wire(f"127.0.0.1:{port}") as wire, ExitStack() as stack:
        (broker,) = wire.call("Metadata", 12)["brokers"]
        assert (broker["host"], broker["port"]) == ("outside.example", 19092)
        assert len(until(lambda: described(wire, "large")["partitions"])) == 2
        Program(node.client_address).run("produce", "large", "--partition", 0, stdin=("x" * 900_000 + "\n") * 9)
        # So many fill the pool of 64 MiB even if each holds only one record.
        *others, excess = [stack.enter_context(Wire(node.kafka)) for _ in range(80)]
        assert excess.is_closed()
        greedy = fetch_fields("large", partition_max_bytes=1 << 30) | {"max_bytes": 1 << 30}
        for never_reads in others:
            never_reads.socket.sendall(request("Fetch", 4, **greedy) * 1000)
        until(lambda: "in requests or unread responses" in node.output(), "the node to shed them")
        stack.close()
        until(lambda: fetch(wire, "large")["records"])
        assert "(connections_max)" in node.output()
        assert node.stop() == 0


@pytest.mark.sweep(quick=0)
@pytest.mark.needs_free_core  # the node has only a second to answer
def test_a_stopping_node_answers_requests_in_flight_but_does_not_wait_for_a_long_poll(make_nodes):
    nodes = make_nodes(1).up()
    nodes.create_topic("t")
    with Wire(nodes.node(1).kafka) as brief, Wire(nodes.node(1).kafka) as endless:
        for wire, wait_ms in ((endless, 3_600_000), (brief, 400)):
            until(lambda wire=wire: not fetch(wire, "t")["error_code"])
            wire.send("Fetch", 4, **fetch_fields("t", wait_ms=wait_ms))
        brief.send("Metadata", 12, topics=[{"name": "t"}])
        assert nodes.node(1).stop() == 0
        assert brief.receive()["responses"]
        assert brief.receive()["topics"][0]["name"] == "t"
        assert endless.is_closed()


@pytest.mark.sweep(quick=0)
@pytest.mark.needs_free_core
def test_producers_that_fill_the_memory_pool_with_half_sent_requests_all_finish(make_nodes):
    nodes = make_nodes(1, memory_bytes=512 << 20).up()
    nodes.create_topic("large", configs={"max.message.bytes": str(4 << 20)})
    batch = b"".join(next(to_kafka(stored([(bytes(3 << 20), None, 1, ())]), 0, 0)))
    frame = request("Produce", 3, **produce_fields("large", batch))

    def finish(wire):
        wire.socket.sendall(frame[3 << 19 :])
        return struct.unpack(">27xhq", wire.file.read(37))  # error code and offset

    with ExitStack() as stack, ThreadPoolExecutor(24) as threads:
        wires = [stack.enter_context(Wire(nodes.node(1).kafka)) for _ in range(24)]
        for wire in wires:
            wire.socket.sendall(frame[: 3 << 19])
            nodes.node(1).status()  # by then the node has read it
        assert sorted(threads.map(finish, wires)) == [(0, offset) for offset in range(24)]


def test_a_move_that_does_not_fit_is_refused_with_the_figures(make_nodes):
    def refusal():
        topics = [{"name": "t", "partitions": [{"replicas": [2]}]}]
        return wire.call("AlterPartitionReassignments", 0, topics=topics)["responses"][0]["partitions"][0]

    nodes = make_nodes(2)
    small = nodes.node(2)
    # Its disk is not full, but is inside the margin for copies.
    small.configure(kafka_address=small.kafka, disk_free_bytes_min=shutil.disk_usage(nodes.folder).free * 3 // 4)
    nodes.up()
    with Wire(nodes.node(1).kafka) as wire, nodes.connect() as client, client.producer() as producer:
        on_1 = {"name": "t", "num_partitions": -1, "replication_factor": -1, "assignments": [{"broker_ids": [1]}]}
        wire.call("CreateTopics", 7, topics=[on_1])
        producer.send("t", random.randbytes(500_000)).result()
        until(lambda: refusal()["error_code"] == Code.INVALID_REPLICA_ASSIGNMENT)
        assert "KiB on node 2" in refusal()["error_message"]


@pytest.mark.sweep(quick=0)
def test_with_nodes_down_a_move_can_be_cancelled_and_groups_are_listed_completely_or_not_at_all(make_nodes):
    def reassign(replicas):
        response = wire.call(
            "AlterPartitionReassignments", 0, topics=[{"name": "t", "partitions": [{"replicas": replicas}]}]
        )
        return not response["error_code"] and not response["responses"][0]["partitions"][0]["error_code"]

    def moves():
        topics = wire.call("ListPartitionReassignments", 0)["topics"]
        return [(one["adding_replicas"], one["removing_replicas"]) for topic in topics for one in topic["partitions"]]

    nodes = make_nodes(3, transaction_timeout_seconds_max=3600).up()
    with Wire(nodes.node(1).kafka) as wire:
        for timeout_ms in (3_600_000, 3_600_001):
            code = wire.call("InitProducerId", 4, transactional_id="x", transaction_timeout_ms=timeout_ms)["error_code"]
            assert (code == Code.INVALID_TRANSACTION_TIMEOUT) == (timeout_ms > 3_600_000)
        on_3 = {"name": "t", "num_partitions": -1, "replication_factor": -1, "assignments": [{"broker_ids": [3]}]}
        wire.call("CreateTopics", 7, topics=[on_3])
        until(lambda: reassign([3, 2]))
        until(lambda: not moves())
        nodes.node(3).kill()
        until(lambda: reassign([3, 1]))
        assert until(moves) == [([1], [2])]
        until(lambda: reassign(None))
        assert described(wire, "t")["partitions"][0]["replica_nodes"] == [3, 2]
        nodes.node(2).kill()
        until(lambda: wire.call("ListGroups", 5)["error_code"] == Code.COORDINATOR_LOAD_IN_PROGRESS)


def extreme(rng, kind, fields=()):
    if kind == "{}":
        return {f.name: None if f.nullable and rng.random() < 0.2 else extreme(rng, f.type, f.fields) for f in fields}
    if kind.startswith("[]"):
        return [extreme(rng, kind[2:] or "{}", fields) for _ in range(rng.choice((0, 1, 1, 2)))]
    if kind.startswith("int"):
        limit = 1 << int(kind[3:]) - 1
        return rng.choice((-limit, -3, -1, -1, 0, 0, 0, 1, 2, min(limit - 1, 10_000), limit - 1))
    strings = ("", "t", "t", "t", "t", "consumer", "__groups", "\0\n", "x" * 32767)
    choices = {"bool": (False, True), "string": strings, "bytes": (b"", batch_of()), "uuid": (bytes(16), b"u" * 16)}
    choices["uint16"] = (0, 65535)
    choices["float64"] = (0.0, -1.0, 1e308, float("inf"), float("nan"))
    return rng.choice(choices[kind])


@pytest.mark.sweep(quick=0)
def test_extreme_values_in_any_api_cause_no_internal_error(make_nodes):
    node, rng = make_nodes(1).up().node(1), random.Random(1)
    for api in APIS.values():
        for _ in range(40):
            with Wire(node.kafka) as wire, suppress(TimeoutError):
                described(wire, "t")
                wire.send(api.name, rng.randint(*api.versions), **extreme(rng, "{}", parse_layout(api.request)))
                wire.socket.settimeout(0.05)  # long polls and joins are abandoned
                wire.is_closed()
    assert node.stop() == 0
    assert "internal error" not in node.output()
