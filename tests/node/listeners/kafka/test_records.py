"""Producing and fetching with real clients, and across protocols. The expected values are Apache Kafka's."""

import asyncio
from contextlib import closing

import aiokafka
import confluent_kafka as ck
import kafka
import pytest
from aiokafka.record.memory_records import MemoryRecords
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, OffsetSpec

from quorumlog.node.listeners.kafka.errors import Code
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.batches import batch_of, fetch, fetch_fields, produce, produce_fields
from tests.node.listeners.kafka.cluster import fresh
from tests.node.listeners.kafka.records import (
    HEADERS,
    list_offset,
    read_by_aiokafka,
    read_by_kafka_python,
    read_natively,
)
from tests.node.listeners.kafka.wire import Wire

pytestmark = [pytest.mark.slow, pytest.mark.processes]

CODECS = ("none", "gzip", "snappy", "lz4", "zstd")
RECORDS = [(None, b"v" * 999, HEADERS, 5000), (b"", b"", [], 1), (b"k", None, [], 2**41), (None, None, [("", b"x")], 7)]
AS_ARGUMENTS = [dict(zip(("key", "value", "headers", "timestamp"), one, strict=True)) for one in RECORDS]


def numbered(count):
    return [b"%d" % number for number in range(count)]


def values(messages):
    return [message.value() for message in messages]


@pytest.mark.main_path
def test_a_topic_is_created_on_first_use(cluster):
    topic, client = fresh(), kafka.KafkaProducer(bootstrap_servers=cluster.kafka)
    client.send(topic, b"Hello World!")
    client.close()
    assert [(one.partition, one.value) for one in read_natively(cluster, topic)] == [(0, b"Hello World!")]
    assert cluster.admin.list_topics("no spaces", WAIT).topics["no spaces"].error.code() == Code.INVALID_TOPIC_EXCEPTION


@pytest.mark.main_path
def test_keys_nulls_headers_and_timestamps_cross_protocols_both_ways(cluster):
    topic, expected = cluster.topic(), RECORDS * 2
    cluster.send(topic, AS_ARGUMENTS, compression_type="gzip")
    with cluster.native.producer(compression="zstd") as producer:
        for key, value, headers, at_ms in RECORDS:
            producer.send(topic, value, key=key, headers=headers, timestamp=at_ms / 1000)
    assert [(m.key(), m.value(), m.headers() or [], m.timestamp()[1]) for m in cluster.read(topic)] == expected
    for read in (read_by_aiokafka, read_by_kafka_python):
        assert [(r.key, r.value, list(r.headers), r.timestamp) for r in read(cluster, topic, 8)] == expected
    native = read_natively(cluster, topic)
    assert [(r.key, r.value, list(r.headers), round(r.timestamp * 1000)) for r in native] == expected


def test_every_codec_is_stored_as_it_came(cluster):
    topic, sent = cluster.topic(), [value * 2000 for value in numbered(30)]  # several snappy blocks

    async def send_by_aiokafka(codec):
        options = {"compression_type": codec, "max_batch_size": 1 << 18, "enable_idempotence": True}
        async with aiokafka.AIOKafkaProducer(bootstrap_servers=cluster.kafka, **options) as client:
            await asyncio.gather(*[await client.send(topic, value) for value in sent])

    for codec in CODECS:
        cluster.send(topic, sent, compression_type=codec)
        asyncio.run(send_by_aiokafka(None if codec == "none" else codec))
    assert values(cluster.read(topic)) == [one.value for one in read_natively(cluster, topic)] == sent * 10
    with cluster.wire(topic) as wire:
        batches = iter(MemoryRecords(fetch(wire, topic)["records"]).next_batch, None)
    assert {(one.base_offset // 60, one.compression_type) for one in batches} == {(n, n) for n in range(5)}


def test_every_client_reads_what_the_leader_has_compressed(cluster):
    topic, sent = cluster.topic(), [value * 4000 for value in numbered(30)]  # several LZ4 blocks
    for codec in CODECS[1:]:
        cluster.native.topics.alter(topic, set={"compression.type": codec})
        cluster.send(topic, sent, linger_ms=100)
        with cluster.native.producer() as producer:
            producer.send_many(topic, sent)
    assert values(cluster.read(topic)) == [one.value for one in read_natively(cluster, topic)] == sent * 8
    for read in (read_by_aiokafka, read_by_kafka_python):
        assert [one.value for one in read(cluster, topic, 240)] == sent * 8

    def codecs(software, version):
        with cluster.wire(topic) as wire:
            wire.call("ApiVersions", 3, client_software_name=software, client_software_version="1")
            fields = fetch_fields(topic, partition_max_bytes=4 << 20) | {"max_bytes": 4 << 20}
            records = wire.call("Fetch", version, **fields)["responses"][0]["partitions"][0]["records"]
        return {one.compression_type for one in iter(MemoryRecords(records).next_batch, None)}

    assert codecs("librdkafka", 10) == codecs("apache-kafka-java", 12) == {0, 1, 2, 3, 4}
    assert codecs("librdkafka", 9) == {0, 1, 2, 3}
    assert codecs("unknown", 12) == {0, 1}
    cluster.native.topics.alter(topic, reset=["compression.type"])
    assert codecs("unknown", 12) == {0, 1}


def test_a_high_compression_ratio_is_no_bomb(cluster):
    topic = cluster.topic()
    cluster.send(topic, [bytes(900_000)], compression_type="zstd")
    assert values(cluster.read(topic)) == [one.value for one in read_natively(cluster, topic)] == [bytes(900_000)]


def test_a_large_native_batch_is_read_in_pieces(cluster):
    topic = cluster.topic()
    with cluster.native.producer() as producer:
        producer.send_many(topic, numbered(9000))
    read = cluster.read(topic, offset=7, max_partition_fetch_bytes=40_000)
    assert [(one.offset(), one.value()) for one in read] == list(enumerate(numbered(9000)))[7:]


def test_offsets_by_time(cluster):
    topic, times = cluster.topic(), [1000, 3000, 2000, 9000, 500, 5000]
    assert list_offset(cluster, topic, OffsetSpec.max_timestamp()) == (-1, -1)
    for some in (times[:3], times[3:]):
        cluster.send(topic, [{"value": b"x" * 100, "timestamp": at} for at in some], compression_type="lz4")
    found = [list_offset(cluster, topic, OffsetSpec.for_timestamp(at)) for at in (0, 1001, 2000, 9000, 9001)]
    assert found == [(0, 1000), (1, 3000), (1, 3000), (3, 9000), (-1, -1)]
    specs = (OffsetSpec.earliest(), OffsetSpec.latest(), OffsetSpec.max_timestamp())
    assert [list_offset(cluster, topic, spec) for spec in specs] == [(0, -1), (6, -1), (3, 9000)]
    (deleted,) = cluster.admin.delete_records([ck.TopicPartition(topic, 0, 4)]).values()
    deleted.result(WAIT)
    assert [list_offset(cluster, topic, spec) for spec in specs] == [(4, -1), (6, -1), (5, 5000)]


def test_a_consumer_that_rewinds_to_an_earlier_leader_epoch_can_commit(cluster):
    (leader,) = cluster.leaders(topic := cluster.topic())
    for at in (1000, 2000):
        cluster.send(topic, [{"value": b"x", "timestamp": at}], enable_idempotence=True)
        cluster.move_leader(topic, 0, leader := leader % 3 + 1)
    cluster.await_leader(topic, leader)  # offsets_for_times does not look for another one
    with closing(cluster.consumer()) as consumer:
        found = [consumer.offsets_for_times([ck.TopicPartition(topic, 0, at)], WAIT)[0] for at in (1000, 2000)]
        consumer.assign(found[:1])
        consumer.commit(offsets=found[:1], asynchronous=False)
        assert [one.leader_epoch() for one in consumer.consume(2, WAIT)] == [one.leader_epoch for one in found]
        assert consumer.commit(asynchronous=False)[0].offset == 2


def test_log_append_time_replaces_the_producers(cluster):
    topic = cluster.topic(message_timestamp_type="LogAppendTime")
    (sent,) = cluster.send(topic, [{"value": b"x", "timestamp": 5}])
    stamp = (ck.TIMESTAMP_LOG_APPEND_TIME, round(read_natively(cluster, topic)[0].timestamp * 1000))
    assert cluster.read(topic)[0].timestamp() == sent.timestamp() == stamp
    assert stamp[1] > 5


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("settings", [{"enable_idempotence": True}, {"acks": 1}, {"acks": 0}], ids=str)
def test_pipelined_batches_keep_their_order(cluster, settings):
    topic = cluster.topic()
    # With idempotence, librdkafka sends batches of five or more records one at a time.
    cluster.send(topic, numbered(600), batch_num_messages=2, linger_ms=0, **settings)
    until(lambda: list_offset(cluster, topic, OffsetSpec.latest())[0] == 600, "records sent before the client left")
    assert values(cluster.read(topic)) == numbered(600)


def test_responses_keep_their_order_behind_a_long_poll(cluster):
    topic = cluster.topic()
    with cluster.wire(topic) as wire:
        wire.send("Fetch", 4, **fetch_fields(topic, wait_ms=60_000))
        wire.send("Produce", 3, **produce_fields(topic, batch_of(b"unanswered"), acks=0))
        wire.send("Produce", 3, **produce_fields(topic, batch_of(b"answered")))
        cluster.send(topic, [b"wakes"])
        assert b"wakes" in wire.receive()["responses"][0]["partitions"][0]["records"]
        assert wire.receive()["responses"][0]["partition_responses"][0]["base_offset"] == 2
    assert values(cluster.read(topic)) == [b"wakes", b"unanswered", b"answered"]


@pytest.mark.main_path
def test_idempotence(cluster):
    topic = cluster.topic()
    with cluster.wire(topic) as wire:
        who = wire.call("InitProducerId", 4)["producer_id"]
        for value, epoch, sequence, expected in [
            (b"x", 0, 1, (Code.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)),
            (b"a", 0, 0, (0, 0)),
            (b"b", 0, 1, (0, 1)),
            (b"a", 0, 0, (0, 0)),
            (b"x", 0, 5, (Code.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)),
            (b"c", 1, 0, (0, 2)),
            (b"x", 0, 2, (Code.INVALID_PRODUCER_EPOCH, -1)),
        ]:
            assert produce(wire, topic, batch_of(value, (who, epoch, sequence))) == expected
    assert values(cluster.read(topic)) == [b"a", b"b", b"c"]
    found = list_offset(cluster, topic, OffsetSpec.for_timestamp(1000))
    assert found == (0, 5000), "the node finds the largest timestamp"


def test_librdkafka_is_told_that_its_producer_id_is_unknown(cluster):
    topic = cluster.topic()
    with cluster.wire(topic) as wire:
        wire.call("ApiVersions", 3, client_software_name="librdkafka", client_software_version="2")
        who = wire.call("InitProducerId", 4)["producer_id"]
        assert produce(wire, topic, batch_of(b"x", (who, 0, 1))) == (Code.UNKNOWN_PRODUCER_ID, -1)


def test_fetch_errors(cluster):
    topic = cluster.topic()
    cluster.send(topic, [b"x"])
    epoch = cluster.read(topic, offset=500)[0].leader_epoch()  # after a reset
    with cluster.wire(topic) as wire:
        assert fetch(wire, topic, current_leader_epoch=epoch, partition_max_bytes=0)["records"]
        for asked, code in [
            ({"offset": 2}, Code.OFFSET_OUT_OF_RANGE),
            ({"offset": -5}, Code.OFFSET_OUT_OF_RANGE),
            ({"partition": -1}, Code.UNKNOWN_TOPIC_OR_PARTITION),
            ({"current_leader_epoch": epoch - 1}, Code.FENCED_LEADER_EPOCH),
            ({"current_leader_epoch": epoch + 1}, Code.UNKNOWN_LEADER_EPOCH),
        ]:
            found = fetch(wire, topic, **asked)
            assert (found["error_code"], found["high_watermark"], found["records"]) == (code, -1, b"")


def test_a_producer_carries_on_only_directly_behind_its_refused_first_batches(cluster):
    topic = cluster.topic(max_message_bytes=20)
    with cluster.wire(topic) as wire:
        who = wire.call("InitProducerId", 4)["producer_id"]
        sent = [(b"x" * 30, 0), (b"x" * 30, 1), (b"b", 3), (b"a", 2), (b"b", 3)]
        codes = [produce(wire, topic, batch_of(value, (who, 0, sequence)))[0] for value, sequence in sent]
    assert codes == [Code.MESSAGE_TOO_LARGE, Code.MESSAGE_TOO_LARGE, Code.NOT_LEADER_OR_FOLLOWER, 0, 0]


def test_an_idempotent_producer_carries_on_in_a_recreated_topic(cluster):
    async def write():
        async with aiokafka.AIOKafkaProducer(bootstrap_servers=cluster.kafka, enable_idempotence=True) as producer:
            await producer.send_and_wait(topic, b"old")
            cluster.native.topics.delete(topic)
            cluster.native.topics.create(topic, if_not_exists=True)
            cluster.await_metadata()
            return [(await producer.send_and_wait(topic, b"new")).offset for _ in range(2)]

    topic = cluster.topic()
    assert asyncio.run(write()) == [0, 1]


@pytest.mark.parametrize("first", [0, 40])
def test_pipelined_first_batches_keep_their_order_across_an_election(cluster, first):
    def send(node_id, *numbers):
        with Wire(cluster.addresses[node_id]) as wire:
            for number in numbers:
                wire.send("Produce", 9, **produce_fields(topic, batch_of(b"%d" % number, (who, 0, first + number))))
            return [wire.receive()["responses"][0]["partition_responses"][0]["error_code"] for _ in numbers]

    with Wire(cluster.addresses[1]) as wire:
        who = wire.call("InitProducerId", 4)["producer_id"]  # older than the topic
    (old,) = cluster.leaders(topic := cluster.topic())
    new = old % 3 + 1
    assert send(new, 0) == [Code.NOT_LEADER_OR_FOLLOWER]
    cluster.native.cluster.transfer(topic, 0, new)
    assert all(send(new, 1, 2)), "batch 0 can still come"
    until(lambda: any(send(node_id, 0, 1, 2) == [0, 0, 0] for node_id in cluster.addresses))
    assert values(cluster.read(topic)) == [b"0", b"1", b"2"]


@pytest.mark.main_path
@pytest.mark.parametrize("times", ["CreateTime", "LogAppendTime"])
def test_a_share_consumer_gets_the_records_that_a_consumer_gets(cluster, times):
    def fields(one):
        return one.offset(), one.key(), one.value(), one.headers(), one.timestamp()

    topic, got = cluster.topic(message_timestamp_type=times), {}
    records = [{"key": b"k", "value": bytes(300)}, {"key": b"", "value": b"v", "timestamp": 5}, {"key": b"k"}, b""]
    cluster.send(topic, [*records, {"value": b"v", "headers": [("h", None), ("h", b"1")]}], compression_type="zstd")
    cluster.send(topic, [b"later"])
    earliest = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    group = ConfigResource("group", topic, incremental_configs=[earliest])
    cluster.admin.incremental_alter_configs([group])[group].result(WAIT)
    settings = cluster.settings(group_id=topic, client_id="mailer", check_crcs=True, fetch_wait_max_ms=20)
    with ck.ShareConsumer(settings) as consumer:
        consumer.subscribe([topic])
        until(lambda: got.update({one.offset(): fields(one) for one in consumer.poll(0.1)}) or len(got) == 6)
        (queue,) = (one.name for one in cluster.native.queues.list() if one.topic == topic)
        assert "mailer" in cluster.native.queues.peek(queue)[-1].state.holder
    assert sorted(got.values()) == list(map(fields, cluster.read(topic)))
