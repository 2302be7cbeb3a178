"""Quotas and limits with real clients. One large record at one byte a second is a debt that no test outlasts."""

import queue
import threading
from contextlib import closing
from functools import partial

import confluent_kafka as ck
import grpc
import pika
import pytest
from confluent_kafka.admin import NewTopic

import quorumlog
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import LogStub
from quorumlog.proto.quotas import DEFAULT_LIMITS
from tests.harness.programs import Program
from tests.harness.waiting import WAIT, until
from tests.node.listeners.amqp.site import Site, listen, numbers, pump, send
from tests.node.listeners.kafka.batches import batch_of, fetch_fields, produce_fields
from tests.node.listeners.kafka.cluster import KafkaCluster, fresh
from tests.node.listeners.kafka.wire import Wire

pytestmark = [pytest.mark.slow, pytest.mark.processes]

LARGE = b"x" * 50_000


@pytest.fixture(scope="module")
def node():
    with KafkaCluster(1) as started:
        yield started


@pytest.fixture
def client(node):
    yield node.native
    node.native.quotas.delete(None)
    node.native.limits.set(**DEFAULT_LIMITS)


@pytest.fixture
def site(node, client):
    made = Site([("127.0.0.1", int(node.amqp_addresses[0].split(":")[1]))])
    yield made
    client.quotas.delete(None)
    made.clean()


@pytest.fixture
def log(node):
    with grpc.insecure_channel(node.bootstrap) as channel:
        yield LogStub(channel)


def allow(client, **more):
    counts = {one.name: one.count for one in client.limits.list()}
    client.limits.set(**{name: counts[name] + count for name, count in more.items()})


def test_a_kafka_producer_that_ignores_the_throttle_time_waits_and_keeps_its_order(node, client):
    topic = node.topic()
    client.quotas.set(None, produce_bytes=1)
    with Wire(node.kafka) as wire:
        assert wire.call("Produce", 9, **produce_fields(topic, batch_of(b"first")))["throttle_time_ms"] > 0
        assert wire.call("Heartbeat", 4, group_id="g")["throttle_time_ms"] == 0
        for value in numbers(5):
            wire.send("Produce", 9, **produce_fields(topic, batch_of(value), acks=0))
    assert len(node.read(topic)) == 1
    client.quotas.set(None, produce_bytes="unlimited")
    until(lambda: client.offsets(topic) == {0: 6})
    assert [one.value() for one in node.read(topic)] == [b"first", *numbers(5)]


def test_kafka_requests_are_counted(node, client):
    client.quotas.set(None, requests=2)
    with Wire(node.kafka) as wire:
        until(lambda: wire.call("ListGroups", 3)["throttle_time_ms"], pause=0)
        assert wire.call("Heartbeat", 4, group_id="g")["throttle_time_ms"] == 0


def test_all_protocols_share_the_fetch_quota(node, client, log):
    topic = node.topic()
    node.send(topic, [LARGE])
    client.quotas.set(None, fetch_bytes=1)
    with Wire(node.kafka) as wire:
        first, second = (wire.call("Fetch", 12, **fetch_fields(topic)) for _ in range(2))
    assert LARGE in first["responses"][0]["partitions"][0]["records"]
    assert (second["responses"], second["throttle_time_ms"]) == ([], 5000)
    requests, pushed = queue.SimpleQueue(), []
    requests.put(pb.SubscribeRequest(open={"partitions": [{"topic": topic}], "credit_bytes": 1 << 20}))
    stream = log.Subscribe(iter(requests.get, None), timeout=WAIT)
    (reader := threading.Thread(target=lambda: pushed.extend(stream))).start()
    with pytest.raises(grpc.RpcError, match="over its quota of 1 fetch bytes per second") as refused:
        log.Fetch(pb.FetchRequest(partitions=[{"topic": topic}]))
    assert refused.value.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert not pushed
    client.quotas.delete(None)
    until(lambda: pushed)
    requests.put(None)
    reader.join()


def test_a_grpc_producer_is_told_why_and_loses_nothing(node, client, log):
    topic = node.topic()
    client.quotas.set(None, produce_bytes=1)
    with client.producer() as producer:
        producer.send(topic, LARGE).result()
        for value in numbers(5):
            producer.send(topic, value)
        request = pb.ProduceRequest(batches=[{"topic": topic, "rows": {"records": [{"value": b"never"}]}}])
        errors = [one.error for response in log.Produce(iter([request] * 3)) for one in response.results]
        assert [(one.code, one.outcome) for one in errors] == [(pb.THROTTLED, pb.NOT_APPENDED)] * 3
        assert errors[0].retry_after_ms
        assert client.offsets(topic) == {0: 1}
        client.quotas.delete(None)
    assert [one.value() for one in node.read(topic)] == [LARGE, *numbers(5)]


def test_a_worker_over_its_quota_can_still_acknowledge(client):
    client.queues.create(name := fresh())
    client.quotas.set(None, fetch_bytes=1)
    with client.producer() as producer, client.worker(name) as worker:
        producer.send(name, LARGE).result()
        job = worker.get(timeout=WAIT)
        producer.send(name, b"next").result()
        job.ack().result(WAIT)
        assert worker.get(timeout=0.2) is None
        client.quotas.delete(None)
        assert worker.get(timeout=WAIT).value == b"next"


def test_an_amqp_publisher_is_blocked_while_its_other_channels_go_on(client, site):
    publisher, events = site.channel(confirm=False), []
    name, connection = site.queue(publisher), publisher.connection
    connection.add_on_connection_blocked_callback(lambda _, frame: events.append(frame.method.reason))
    connection.add_on_connection_unblocked_callback(lambda *_: events.append("unblocked"))
    client.quotas.set(None, produce_bytes=1)
    send(publisher, name, LARGE, *numbers(5))
    got = listen(consumer := connection.channel(), name)
    pump(consumer, lambda: got and events, "the first message, and connection.blocked")
    consumer.basic_ack(1)
    until(lambda: client.queues.describe(name).leased == 0)
    assert client.offsets(name) == {0: 1}
    client.quotas.delete(None)
    pump(consumer, lambda: len(got) == 6 and len(events) == 2, "the rest")
    assert [body for _, _, body in got] == [LARGE, *numbers(5)]
    assert events == ["over the user's quota", "unblocked"]


def test_amqp_deliveries_pause(client, site):
    name = site.queue(channel := site.channel())
    send(channel, name, LARGE, b"next")
    client.quotas.set(None, fetch_bytes=1)
    got = listen(channel, name)
    pump(channel, lambda: got, "the first message")
    channel.basic_ack(1)
    channel.connection.sleep(0.2)
    assert len(got) == 1
    client.quotas.delete(None)
    pump(channel, lambda: len(got) == 2, "the next one")


def test_kafkas_quota_apis(node, client):
    def alter(name, key, value, kind="user", remove=False, **more):
        ops = [{"key": key, "value": value, "remove": remove}]
        entries = [{"entity": [{"entity_type": kind, "entity_name": name}], "ops": ops}]
        return wire.call("AlterClientQuotas", 1, entries=entries, **more)["entries"][0]["error_code"]

    def names(**component):
        found = wire.call("DescribeClientQuotas", 1, components=[{"entity_type": "user"} | component])
        return {one["entity"][0]["entity_name"]: one["values"][0]["value"] for one in found["entries"]}

    with Wire(node.kafka) as wire:
        assert not alter("app", "producer_byte_rate", 1e6) + alter(None, "consumer_byte_rate", 2e6)
        assert not alter("other", "request_rate", 5, validate_only=True)
        wrong = [alter("app", "producer_byte_rate", float(value)) for value in ("0", "-1", "nan", "inf", "1.5")]
        assert {*wrong, alter("app", "request_percentage", 5), alter("app", "request_rate", 5, "client-id")} == {42}
        assert client.quotas.list() == [quorumlog.Quota(None, fetch_bytes=2_000_000), quorumlog.Quota("app", 1_000_000)]
        assert [names(match="app"), names(match_type=1)] == [{"app": 1e6}, {None: 2e6}]
        assert not alter("app", "producer_byte_rate", 0, remove=True)
        assert names(match_type=2) == {None: 2e6}


def test_limits_on_topics_partitions_and_queues(node, client):
    allow(client, topics=1, partitions=2, queues=5)
    with pytest.raises(quorumlog.LimitExceeded, match="2 more"):  # with its dead-letter queue
        client.queues.create(fresh(), partitions=1)
    topic = node.topic(2)
    with pytest.raises(quorumlog.LimitExceeded, match="limit set --partitions"):
        client.topics.add_partitions(topic, total=3)
    with pytest.raises(ck.KafkaException, match=r"POLICY_VIOLATION.*limit set --topics"):
        node.admin.create_topics([NewTopic("more", 1)])["more"].result()
    client.topics.delete(topic)
    client.topics.create(topic)
    with pytest.raises(quorumlog.QuorumlogError, match="there is no limit 'topic'"):
        client.limits.set(topic=5)


def test_limits_on_the_amqp_topology(client, site):
    allow(client, queues=1, exchanges=1, bindings=1)
    connection, name = site.connect(), fresh()
    for limit, declare in {
        "queues": lambda channel, suffix: channel.queue_declare(name + suffix, exclusive=True),
        "exchanges": lambda channel, suffix: channel.exchange_declare(name + suffix),
        "bindings": lambda channel, suffix: channel.queue_bind(name, name, suffix),
    }.items():
        declare(connection.channel(), "")
        with pytest.raises(pika.exceptions.ChannelClosedByBroker, match=f"406.*limit set --{limit}"):
            declare(connection.channel(), "2")
        declare(connection.channel(), "")


def test_limits_on_groups_producers_and_transactional_ids(node, client):
    topic = node.topic()
    allow(client, groups=1, transactional_ids=1)
    client.limits.set(producers=1)
    node.send(topic, [b"first"], enable_idempotence=True)
    with pytest.raises(ck.KafkaException, match="POLICY_VIOLATION"):
        node.send(topic, [b"second"], enable_idempotence=True)
    with pytest.raises(quorumlog.DeliveryFailed, match="reuse producers"), client.producer() as producer:
        producer.send(topic, b"third").result()

    with client.consumer(topic, group="first") as consumer:
        assert next(consumer).value == b"first"
        with pytest.raises(quorumlog.LimitExceeded, match="--groups"), client.consumer(topic, group="more") as other:
            other.poll(timeout=WAIT)
        consumer.commit()
    for protocol in "classic", "consumer":
        with closing(node.consumer(group_protocol=protocol)) as member:
            member.subscribe([topic])
            assert "Policy violation" in member.poll(WAIT).error().str()

    for _ in range(2):
        node.producer(transactional_id="first").init_transactions(WAIT)
    with Wire(node.kafka) as wire:
        ask = partial(wire.call, "InitProducerId", 4, transactional_id="more", transaction_timeout_ms=1000)
        until(lambda: ask()["error_code"] == 44)


def test_the_commands(node, client):
    program = Program(node.bootstrap)
    assert program.json("quota", "set", "User:app", "--produce-bytes", "10MB/s", "--requests", "unlimited") == [
        {"user": "app", "produce_bytes": 10**7, "fetch_bytes": None, "requests": "unlimited"}
    ]
    assert program.json("quota", "delete", "app") == []
    assert program.lines("limit", "set", "--topics", 77)[1].split()[:2] == ["topics", "77"]


@pytest.mark.main_path
def test_a_quota_follows_the_login(node, client):
    topic = node.topic()
    client.users.create("billing", "billing-password")
    client.quotas.set("billing", produce_bytes=1)
    with (
        quorumlog.connect(node.bootstrap, user="billing", password="billing-password") as user,
        user.producer() as producer,
    ):
        producer.send(topic, LARGE).result()
    with Wire(node.kafka) as wire:
        wire.call("SaslHandshake", 1, mechanism="PLAIN")
        assert not wire.call("SaslAuthenticate", 1, auth_bytes=b"\0billing\0billing-password")["error_code"]
        wire.send("Produce", 9, **produce_fields(topic, batch_of(b"last")))
        node.send(topic, [b"anonymous"])
        client.quotas.delete("billing")
        wire.receive()
    assert [one.value() for one in node.read(topic)] == [LARGE, b"anonymous", b"last"]
