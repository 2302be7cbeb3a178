"""Clients that do not negotiate versions, but use those of one Kafka release."""

from contextlib import closing

import kafka
import pytest
from confluent_kafka.admin import ConfigResource
from kafka.protocol.broker_version_data import BROKER_API_VERSIONS

from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.node.listeners.kafka.registry import APIS
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.batches import batch_of, produce
from tests.node.listeners.kafka.cluster import KafkaCluster, fresh
from tests.node.listeners.kafka.wire import call

pytestmark = pytest.mark.processes

RELEASES = [release for release in BROKER_API_VERSIONS if release >= (0, 10)]


@pytest.fixture(scope="module")
def cluster():
    with KafkaCluster(1) as started:
        yield started


def test_no_version_up_to_kafka_4_is_missing():
    missing = {
        (APIS[key].name, version)
        for release in RELEASES
        for key, (lowest, highest) in BROKER_API_VERSIONS[release].items()
        for version in range(lowest, highest + 1)
        if release <= (4, 0) and key in APIS and not APIS[key].versions[0] <= version <= APIS[key].versions[1]
    }
    refused_anyway = {(f"{verb}DelegationToken", 0) for verb in ("Create", "Renew", "Expire", "Describe")}
    assert missing - refused_anyway == {("Fetch", one) for one in range(4)}
    # franz-go, and so Redpanda Console, ignores WriteTxnMarkers and UpdateFeatures when it infers the release.
    assert BROKER_API_VERSIONS[4, 0].keys() - APIS.keys() == {27, 57}


@pytest.mark.slow
def test_tools_can_read_the_release(cluster):
    broker = ConfigResource("broker", "1")
    configs = cluster.admin.describe_configs([broker])[broker].result(WAIT)
    assert configs["inter.broker.protocol.version"].value == "4.0-IV3"
    with closing(kafka.KafkaAdminClient(bootstrap_servers=cluster.kafka)) as admin:
        features = admin.describe_features()
    assert features["metadata.version"]["finalized"] == (25, 25)
    assert "transaction.version" not in features
    assert call(cluster, 1, "DescribeDelegationToken", 3)["error_code"] == Code.DELEGATION_TOKEN_AUTH_DISABLED


@pytest.mark.sweep(quick=4)
@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_kafka_python_pinned_to_each_release(cluster, release):
    topic, settings = cluster.topic(), {"bootstrap_servers": cluster.kafka, "api_version": release}
    producer = kafka.KafkaProducer(**settings, compression_type="gzip")
    assert producer.send(topic, b"value", key=b"key", timestamp_ms=5000).get(WAIT).offset == 0
    producer.close()
    settings |= {"api_version": max(release, (0, 11)), "fetch_max_wait_ms": 20, "consumer_timeout_ms": WAIT * 1000}
    consumer = kafka.KafkaConsumer(topic, group_id=topic, auto_offset_reset="earliest", **settings)
    record = next(consumer)
    consumer.commit()
    assert (record.key, record.value, record.timestamp) == (b"key", b"value", 5000)
    assert consumer.committed(kafka.TopicPartition(topic, 0)) == 1
    consumer.close()


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4"])
def test_librdkafka_produces_the_oldest_format(cluster, codec):
    topic, values = cluster.topic(), [b"a" * 500, None, b""]
    cluster.send(topic, values, api_version_request=False, broker_version_fallback="0.9.0", compression_type=codec)
    assert [(one.value(), one.timestamp()[1]) for one in cluster.read(topic)] == [(value, -1) for value in values]
    with cluster.native.consumer(topic, stop="latest") as consumer:
        assert [record.value for record in consumer] == values


@pytest.mark.slow
def test_versions_whose_answers_differ(cluster):
    topic = cluster.topic(retention_ms=1 << 40)
    with cluster.wire(topic) as wire:
        name = fresh()
        init = {"transactional_id": name, "transaction_timeout_ms": 60_000}
        until(lambda: not wire.call("FindCoordinator", 3, key=name, key_type=1)["error_code"])
        first = until(lambda: not (found := wire.call("InitProducerId", 5, **init))["error_code"] and found)
        who = {"transactional_id": name, "producer_id": first["producer_id"], "producer_epoch": first["producer_epoch"]}
        assert not wire.call("AddOffsetsToTxn", 4, group_id=name, **who)["error_code"]
        assert wire.call("EndTxn", 5, committed=True, **who)["producer_epoch"] == first["producer_epoch"] + 1

        produce(wire, topic, batch_of())
        ends = [{"name": topic, "partitions": [{"timestamp": -2}, {"timestamp": -1}]}]
        listed = wire.call("ListOffsets", 0, topics=ends)["topics"][0]["partitions"]
        assert [one["old_style_offsets"] for one in listed] == [[0], [1]]

        [described] = wire.call("DescribeConfigs", 0, resources=[{"resource_type": 2, "resource_name": topic}])[
            "results"
        ]
        assert [one["name"] for one in described["configs"] if not one["is_default"]] == ["retention.ms"]

        codes = [wire.call("DescribeGroups", one, groups=["unknown"])["groups"][0]["error_code"] for one in (5, 6)]
        assert codes == [Code.NONE, Code.GROUP_ID_NOT_FOUND]
