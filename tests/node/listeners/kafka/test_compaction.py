"""Compacted topics, tables and conditional appends, with real clients on three nodes."""

import asyncio
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import confluent_kafka as ck
import pytest
from confluent_kafka.admin import OffsetSpec

import quorumlog
from quorumlog.core.consumer.fetch_requests import Fetch
from tests.harness.waiting import until
from tests.node.listeners.kafka.records import (
    HEADERS,
    list_offset,
    read_by_aiokafka,
    read_by_kafka_python,
    read_natively,
)

pytestmark = [pytest.mark.slow, pytest.mark.processes]

EAGER = {"cleanup_policy": "compact", "segment_ms": 100, "min_cleanable_dirty_ratio": 0}
SENT = list(zip("abcdadacd", [b"1" * 100] * 4 + [b"2" * 100] * 2 + [b"3" * 100, None, b"3" * 100], strict=True))
LATEST = [(offset, SENT[offset][1]) for offset in (1, 6, 7, 8)]


def replicas(cluster, topic):
    return [one for node in cluster.native.cluster.status().nodes for one in node.replicas if one.topic == topic]


def wait_compacted(cluster, topic, end):
    until(lambda: [one.compaction.offset for one in replicas(cluster, topic)] == [end] * 3, "compaction", 0.3)


@pytest.fixture(scope="module")
def compacted(cluster):
    topic = cluster.topic(**EAGER)
    rows = [{"key": k, "value": v, "headers": HEADERS, "timestamp": 1000 + n} for n, (k, v) in enumerate(SENT)]
    cluster.send(topic, rows[:7], compression_type="lz4", linger_ms=50)
    with cluster.native.producer() as producer:
        for row in rows[7:]:
            producer.send(topic, **row | {"timestamp": row["timestamp"] / 1000})
    wait_compacted(cluster, topic, 9)
    return topic


def test_kafka_clients_read_the_latest_record_of_each_key_at_its_offset(cluster, compacted):
    got = [(one.offset(), one.value(), one.timestamp()[1], one.headers()) for one in cluster.read(compacted)]
    assert got == [(offset, value, 1000 + offset, HEADERS) for offset, value in LATEST]
    for read in (read_by_kafka_python, read_by_aiokafka):
        assert [(one.offset, one.value) for one in read(cluster, compacted, 4)] == LATEST
    assert cluster.read(compacted, offset=2)[0].offset() == 6
    assert list_offset(cluster, compacted, OffsetSpec.earliest())[0] == 0
    assert list_offset(cluster, compacted, OffsetSpec.for_timestamp(1003)) == (6, 1006)
    assert list_offset(cluster, compacted, OffsetSpec.max_timestamp()) == (8, 1008)


@pytest.mark.parametrize("kafka_batches", [True, False], ids=["as stored", "converted by the node"])
def test_a_consumer_starts_and_stops_in_gaps(cluster, compacted, kafka_batches, monkeypatch):
    def request(*arguments, make=Fetch.request, **options):
        made = make(*arguments, **options)
        made.kafka_batches = kafka_batches
        return made

    monkeypatch.setattr(Fetch, "request", request)
    assert [(one.offset, one.value) for one in read_natively(cluster, compacted)] == LATEST
    for start, stop, expected in ((0, 4, [1]), (3, 8, [6, 7]), (2, 5, [])):
        with cluster.native.consumer(partitions={compacted: {0: start}}, stop=stop) as consumer:
            assert [one.offset for one in consumer] == expected
    with cluster.native.consumer(compacted) as consumer:
        assert [consumer.poll(max_records=1, timeout=30)[0].offset for _ in LATEST] == [1, 6, 7, 8]


@pytest.mark.sweep(quick=0)
def test_topic_describe_shows_the_progress(cluster, compacted):
    command = [sys.executable, "-m", "quorumlog", "topic", "describe", compacted, "--bootstrap", cluster.bootstrap]
    (row,) = json.loads(subprocess.check_output([*command, "--output", "json"]))["compaction"]
    assert (row["compacted_offset"], row["end_offset"], row["state"]) == (9, 9, "idle")


def test_a_record_without_a_key_is_refused_alone(cluster):
    topic = cluster.topic(cleanup_policy="compact, delete")
    with pytest.raises(ck.KafkaException, match="INVALID_RECORD"):
        cluster.send(topic, [b"no key"])
    with cluster.native.producer() as producer:
        producer.send(topic, b"kept", key=b"")
        for send in (
            lambda: producer.send(topic, b"x"),
            lambda: producer.send_many(topic, [b"x", b"y"], keys=[b"k", None]),
            lambda: producer.send(topic, b"x", expected_offset=1),
        ):
            with pytest.raises(quorumlog.Fatal, match="has no key") as refused:
                send()
            assert refused.value.outcome is quorumlog.Outcome.NOT_APPENDED
    assert [one.value for one in read_natively(cluster, topic)] == [b"kept"]


def test_a_table_follows_its_topic(cluster, compacted):
    client, topic = cluster.native, cluster.topic(3, cleanup_policy="compact")
    with client.table(compacted) as raw:
        assert (sorted(raw), raw["b"], raw.get("c")) == ([b"a", b"b", b"d"], b"1" * 100, None)
    with pytest.raises(quorumlog.Closed):
        len(raw)
    table = client.table(topic, key_codec=str, value_codec=quorumlog.JSON)
    assert table == {}
    with client.producer(value_codec=quorumlog.JSON) as producer:
        producer.send_many(topic, [1, 2, 3, None, 5], keys=list("abcba"))
        producer.flush()
        table.sync()
        assert table == {"a": 5, "c": 3}
        client.topics.add_partitions(topic, total=4)
        producer.send(topic, 6, key="d", partition=3)
    until(lambda: table.get("d") == 6)
    with pytest.raises(quorumlog.InvalidRequest, match="not a codec"):
        client.table(topic, key_codec=int)
    with pytest.raises(quorumlog.DecodeFailed):
        client.table(topic, key_codec=quorumlog.JSON)
    client.topics.delete(topic)
    with pytest.raises(quorumlog.UnknownTopic):
        until(lambda: not table)


def test_a_table_is_complete_though_its_partitions_turns_end_early(cluster, monkeypatch):
    monkeypatch.setattr("quorumlog.core.consumer.turns.TURN_SECONDS_MAX", 0)
    topic, keys = cluster.topic(2, cleanup_policy="compact"), list(map(str, range(6000)))
    with cluster.native.producer() as producer:
        for first in range(0, len(keys), 600):
            producer.send_many(topic, keys[first : first + 600], keys=keys[first : first + 600]).result()
    with cluster.native.table(topic) as table:
        assert len(table) == len(keys)


def test_a_table_that_missed_a_tombstone_reloads(cluster):
    topic = cluster.topic(delete_retention_ms=0, **EAGER)

    def send(*pairs):
        cluster.send(topic, [{"key": key, "value": value} for key, value in pairs])

    async def run():
        async with quorumlog.aio.connect(cluster.bootstrap) as client, client.table(topic) as table:
            assert table == {b"a": b"1"}
            send(("b", "1"))  # ends the fetch in flight; these calls block the table's event loop
            send(("a", None), ("b", "2"))
            until(lambda: len(read_natively(cluster, topic)) == 1, "the tombstone's removal", 0.5)
            await table.sync()
            assert table == {b"b": b"2"}

    send(("a", "1"))
    asyncio.run(run())


def test_competing_conditional_appends_never_interleave(cluster):
    topic = cluster.topic()

    def write(_):
        with cluster.native.producer() as producer:
            end = wins = 0
            while wins < 5:
                try:
                    sent = producer.send_many(topic, [str(end), str(end + 1)], expected_offset=end)
                except quorumlog.OffsetConflict as conflict:
                    end, outcome = conflict.end_offset, conflict.outcome
                    assert outcome is quorumlog.Outcome.NOT_APPENDED
                else:
                    assert sent.result()[0].base_offset == end
                    end, wins = end + 2, wins + 1

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(write, range(3)))
    assert [int(one.value()) for one in cluster.read(topic)] == list(range(30))


def test_a_conditional_append_checks_its_arguments_and_follows_buffered_records(cluster):
    topic = cluster.topic(2)
    with cluster.native.producer(linger=0.1) as producer:
        for error, text, arguments in (
            (quorumlog.InvalidRequest, "one partition", {"key": None}),
            (quorumlog.InvalidRequest, "out of range", {"expected_offset": -1}),
            (quorumlog.InvalidRequest, "delay", {"delay": 1}),
            (quorumlog.UnknownPartition, "not 2", {"partition": 2}),
            (quorumlog.RecordTooLarge, "bytes", {"value": bytes(2 << 20)}),
            (quorumlog.RecordTooLarge, "bytes", {"value": bytes(40 << 20)}),
            (quorumlog.OffsetConflict, "ends at offset 0", {"expected_offset": 5}),
        ):
            with pytest.raises(error, match=text):
                producer.send(topic, **{"value": b"x", "key": "k", "expected_offset": 0, "timeout": 20} | arguments)
        producer.send(topic, b"first", key="k")
        assert producer.send(topic, b"second", key="k", expected_offset=1).result().offset == 1
