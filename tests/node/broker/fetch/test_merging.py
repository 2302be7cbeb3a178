"""Merged batches hold exactly the records of the stored ones, and cost few calls to read."""

import random
import sys
from dataclasses import replace
from itertools import pairwise

import pytest
from kafka.record import MemoryRecords
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from quorumlog.core.consumer.chunk import Chunk
from quorumlog.core.consumer.cursor import Cursor
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.core.resources.recoding import compressed, inflated
from quorumlog.node.broker.fetch import partition_reader
from quorumlog.node.broker.fetch.merging import append_times, merged_batches
from quorumlog.node.broker.queues.cache import RecordCache
from quorumlog.node.broker.queues.log import ReplicaQueueLog
from quorumlog.node.clock import ManualClock
from quorumlog.node.listeners.kafka.batches import kafka_slices, to_kafka
from quorumlog.node.storage.log.batches import entry_to_wire
from quorumlog.node.storage.log.entry import encode_entry
from quorumlog.node.telemetry import otel_traces
from quorumlog.node.telemetry.traffic import Traffic
from quorumlog.node.transactions.markers import make_marker
from quorumlog.node.transactions.partition import AbortedRanges
from quorumlog.node.util.conversions import Conversions
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import APPEND_TIME, TRANSACTIONAL, header_for, header_of, pack_stored, seal
from quorumlog.proto.columns import TRACE_HEADER, RecordColumns, encode_columns
from quorumlog.proto.compression import deflate
from quorumlog.proto.internal_pb2 import TransactionControl
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.kafka_records import encode_record
from quorumlog.proto.rows import batch_to_rows
from quorumlog.raft import Entry, EntryKind
from quorumlog.records import Offset, TopicPartition
from tests.node.broker.fetch.readers import KafkaClient, Node, fetch
from tests.node.broker.lone_broker import batch
from tests.node.listeners.kafka.batches import batch_of, produce_fields
from tests.node.listeners.kafka.wire import request

NOW_MS = 1_700_000_000_000
CONTENTS = [None, b"", b"a", b"b" * 61, b"c" * 300]
HEADERS = [(), (("ql-tag", b"red"),), ((TRACE_HEADER, b"00-1-2-01"), ("null", None), ("empty", b""))]
CHOICES = {
    "format": [pb.COLUMNS, pb.KAFKA],
    "flags": [0, 0, TRANSACTIONAL, TRANSACTIONAL, APPEND_TIME, TRANSACTIONAL | APPEND_TIME],
    "codec": [pb.NONE] * 6 + [pb.GZIP, pb.ZSTD, pb.LZ4, pb.SNAPPY],
    "producer": [1, 2],
    "count": [1, 1, 1, 1, 2, 4, 9, 17],
    "value": [*CONTENTS * 3, bytes(range(250)) * 28, bytes(range(250)) * 36],
    "key": CONTENTS,
    "headers": HEADERS,
    "time": [0, NOW_MS - 70, NOW_MS, NOW_MS + 1, NOW_MS + 10**10],
    "stride": [1] * 9 + [2],
}


def entry_of(sent, offset, term=1, appended_ms=NOW_MS):
    stored, count = pack_stored(header_of(sent), sent.payload), sent.last_offset_delta + 1
    data = encode_entry(EntryKind.RECORDS, 1, offset + 1, term, offset, count, appended_ms, stored, sent.crc)
    return Entry(offset + 1, term, EntryKind.RECORDS, data)


def random_batch(draw):
    count, form, codec = draw("count"), draw("format"), draw("codec")
    records = RecordColumns(*([draw(name) for _ in range(count)] for name in ("value", "key", "time", "headers")))
    times, stride = records.timestamps_ms, draw("stride") if form == pb.KAFKA else 1
    if form == pb.KAFKA:
        payload = b"".join(encode_record(records, index, index * stride, times[0]) for index in range(count))
    else:
        payload = encode_columns(records.values, records.keys, dict(enumerate(records.headers)), times)
    header = header_for(count, first_timestamp_ms=times[0], max_timestamp_ms=max(times), producer_id=draw("producer"))
    header = header._replace(format=form, flags=draw("flags"), compression=codec)
    return seal(header._replace(last_offset_delta=(count - 1) * stride), deflate(codec, payload))


def random_log(rng):
    """Stretches of similar batches, with transactions, elections and the gaps of compaction."""
    entries, offset, term, now_ms, began, aborted, usual = [], 0, 1, NOW_MS, {}, {1: [], 2: []}, {}
    for step in range(120):
        if step % 15 == 0:
            usual.update({name: rng.choices(some, k=rng.choice([1, 1, 3])) for name, some in CHOICES.items()})
        if began and rng.random() < 0.1:
            producer, first = began.popitem()
            action = rng.choice([TransactionControl.ABORT, TransactionControl.COMMIT])
            aborted[producer] += [first, offset] if action == TransactionControl.ABORT else []
            sent = make_marker(TransactionControl(action=action, producer_id=producer))
        elif (sent := random_batch(lambda name: rng.choice(usual[name]))).flags & TRANSACTIONAL:
            began.setdefault(sent.producer_id, offset)
        if rng.random() < 0.97:
            entries.append(entry_of(sent, offset, term, now_ms))
        offset += sent.last_offset_delta + 1
        term, now_ms = term + (rng.random() < 0.03), now_ms + (rng.random() < 0.3)
    return entries, AbortedRanges(aborted.items())


def as_native(batches):
    chunk = Chunk(Cursor(TopicPartition("t", 0), b"", Offset(0), "earliest"))
    chunk.batches.extend(batches)
    return list(chunk.records()), chunk.cursor.next_offset()


def as_kafka(batches):
    data = b"".join(part for one in map(inflated, batches) for parts in to_kafka(one, 0, 1 << 20) for part in parts)
    return [
        (one.offset, one.timestamp, one.timestamp_type, one.key, one.value, one.headers, some.is_transactional)
        for some in iter(MemoryRecords(data).next_batch, None)
        if not some.is_control_batch
        for one in some
    ]


@pytest.mark.slow
@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("seed", range(20))
def test_every_reader_gets_the_records_of_the_stored_batches(seed):
    entries, aborted = random_log(random.Random(seed))

    def read(merging, form=pb.BATCHES):
        answer = pb.FetchedPartition()
        partition_reader._add(
            answer, entries, pb.FetchPartition(merging=merging), form, 1 << 30, aborted, checked=False
        )
        return answer

    plain, merged = read(pb.MERGE_NONE).batches, read(pb.MERGE_SMALL).batches
    assert len(merged) < len(plain) == len(entries)
    assert as_native(merged) == as_native(plain)
    assert as_kafka(read(pb.MERGE_KEEPING_FLAGS).batches) == as_kafka(plain)
    visible = [one for one in plain if not aborted.hides(one, one.base_offset)]
    assert read(pb.MERGE_NONE, pb.ROWS).rows.records == [
        row for one in visible for row in batch_to_rows(one, OPEN_LIMITS)
    ]
    for one, run in merged_batches(entries, pb.MERGE_SMALL, checked=False):
        if one.merged_from:
            assert len(one.payload) < sum(len(entry.data) for entry in run)
            assert one.max_timestamp_ms == max(row.timestamp_ms for row in batch_to_rows(one, OPEN_LIMITS))
            assert append_times(run) == [
                part.append_time_ms for part in map(entry_to_wire, run) for _ in range(part.count)
            ]


def merge(entries):
    return [one for one, _ in merged_batches(entries, pb.MERGE_SMALL, checked=False)]


@pytest.mark.parametrize("codec", [pb.GZIP, pb.SNAPPY, pb.LZ4, pb.ZSTD])
def test_a_compressed_topic_is_merged_within_the_inflated_limits_and_stays_compressed(codec):
    sizes = [10, 400, 10, 400, 5000] + [4000] * 40
    values = [random.Random(number).randbytes(8).ljust(size) for number, size in enumerate(sizes)]
    batches = merge([entry_of(compressed(batch([value]), codec), at) for at, value in enumerate(values)])
    assert [(one.count, one.compression) for one in batches] == [(count, codec) for count in (4, 1, 31, 9)]
    assert [record.value for record in as_native(batches)[0]] == values


def test_equal_records_are_not_merged_into_a_decompression_bomb():
    batches = merge([entry_of(compressed(batch([bytes(4000)]), pb.ZSTD), offset) for offset in range(30)])
    assert sum(len(batch_to_rows(one, OPEN_LIMITS)) for one in batches) == 30


def test_damage_in_memory_gets_no_new_checksum():
    entries = [entry_of(batch([b"good"]), offset) for offset in range(5)]
    entries[3] = replace(entries[3], data=entries[3].data.replace(b"good", b"evil"))
    batches = merge(entries)
    assert len(as_native(batches[:3])[0]) == 3
    with pytest.raises(BatchInvalid) as raised:
        batch_to_rows(batches[3], OPEN_LIMITS)
    assert raised.value.code == pb.BATCH_CORRUPT


@pytest.mark.parametrize(
    ("senders", "named"), [([(7, 4), (7, 5), (7, 6)], (7, 4)), ([(7, 4), (8, 5), (7, 5)], (0, 0))], ids=["one", "two"]
)
def test_a_merged_batch_names_a_producer_only_if_it_sent_all(senders, named):
    (one,) = merge([entry_of(batch([b"x"], producer=(who, 0, number)), at) for at, (who, number) in enumerate(senders)])
    assert (one.producer_id, one.base_sequence) == named


def test_overlapping_batches_of_equal_records_share_no_conversion():
    entries, cache = [entry_of(batch([b"x"]), offset) for offset in range(9)], Conversions(1 << 20)
    for start in 2, 0:
        (one,) = merge(entries[start : start + 5])
        assert [part.next_offset for part in cache.slices(pb.FetchedPartition(), one, 2, 999, kafka_slices)] == [
            start + 5
        ]


def test_each_sampled_record_of_a_merged_batch_gets_a_fetch_span_in_its_own_trace(monkeypatch):
    def traced(number):
        headers = {0: [(TRACE_HEADER, b"00-%032x-%016x-0%d" % (number, number, number != 2))]}
        return entry_of(seal(header_for(1, first_timestamp_ms=0), encode_columns([b"x"], None, headers)), number)

    exporter = InMemorySpanExporter()
    monkeypatch.setattr(otel_traces, "OTLPSpanExporter", lambda: exporter)
    tracing = otel_traces.Tracing(Traffic(ManualClock(0.0), 10), Resource({}))
    (merged,) = merge([traced(number) for number in (1, 2, 3, 4)])
    tracing.on_fetched(pb.FetchResponse(partitions=[{"topic": "t", "batches": [merged]}]))
    tracing.provider.shutdown()
    assert [span.context.trace_id for span in exporter.get_finished_spans()] == [1, 3, 4]


def replica_of(node):
    return node.broker.router.find(node.topic_id, "", 0).replica


def test_merged_fetches_keep_to_their_bytes_and_to_their_share_of_a_turn(monkeypatch):
    node = Node()
    wanted = [pb.FetchPartition(topic="t", partition=number, merging=pb.MERGE_SMALL) for number in range(2)]
    for number in range(2):
        node.produce("t", *[batch([bytes(100)])] * 600, partition=number)

    def batches(**limits):
        return [one for part in fetch(node, *wanted, **limits)[0].partitions for one in part.batches]

    assert [one.count for one in batches()] == [500, 100] * 2
    assert 2000 < sum(len(one.payload) for one in batches(max_bytes=5000)) <= 5000
    monkeypatch.setattr(partition_reader, "ITEMS_MAX", 100)
    assert [one.count for one in batches()] == [500]


def queue_log(node):
    context = node.broker.context
    return ReplicaQueueLog(context, context.leaders.of(replica_of(node)), RecordCache(), lambda: None)


def test_the_jobs_of_a_backlog_keep_their_append_times():
    node = Node()
    for _ in range(5):
        node.produce("t", batch([b"x"]))
        node.pass_time(1)
    times_ms = [appended_ms for _, appended_ms in queue_log(node).read_run(0, 5)[1]]
    assert [round(later - earlier, -2) for earlier, later in pairwise(times_ms)] == [1000] * 4


def calls_in(action):
    events, before = [], sys.getprofile()
    sys.setprofile(lambda frame, event, _: events.append(event))
    try:
        action()
    finally:
        sys.setprofile(before)
    return events.count("call")


@pytest.mark.slow
@pytest.mark.parametrize("writer", ["native", "kafka"])
def test_a_record_that_was_sent_alone_takes_few_python_calls_to_read(writer):
    node, count = Node(), 500
    client = KafkaClient(node)
    client.fetch({0: 0}, session_epoch=-1)  # the first one builds the codecs
    for _ in range(count):
        if writer == "native":
            node.produce("t", batch([b"v"]))
        else:
            client.connection.on_data(request("Produce", 9, **produce_fields("t", batch_of())))
            node.pass_time(0)

    def read_native():
        answers = fetch(node, pb.FetchPartition(topic="t", merging=pb.MERGE_SMALL), kafka_batches=True)
        node.settle()
        assert len(as_native(answers[0].partitions[0].batches)[0]) == count

    def read_kafka():
        client.send({0: 0}, session_epoch=-1)
        node.pass_time(0)

    def read_jobs():
        assert len(queue_log(node).read_run(0, count)[0]) == count

    assert calls_in(read_jobs) < 2 * count
    for calls_max in 4, 6:  # from the cache, then from storage
        client.received.clear()
        assert calls_in(read_native) < calls_max * count
        assert calls_in(read_kafka) < calls_max * count
        assert client.received
        assert client.receive() == {0: [b"v"] * count}
        replica_of(node).log.drop_tail()
