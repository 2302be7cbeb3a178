"""The work of a reader follows what has changed: reads and conversions are counted."""

import random

import pytest

from quorumlog.node.broker.fetch import down_conversion, handler, merging
from quorumlog.node.broker.fetch.partition_reader import PartitionReader
from quorumlog.node.broker.fetch.subscribe import LogSubscription
from quorumlog.node.listeners.kafka import batches
from quorumlog.node.listeners.kafka.errors import Code
from quorumlog.node.listeners.kafka.fetch import sessions as fetch_sessions
from quorumlog.node.util.conversions import Conversions
from quorumlog.proto import client_pb2 as pb
from tests.node.broker.fetch.readers import WIDTH, KafkaClient, Node, fetch, opening, values_of
from tests.node.broker.lone_broker import batch
from tests.node.listeners.kafka.batches import batch_of, produce_fields
from tests.node.listeners.kafka.wire import request

ALL = dict.fromkeys(range(WIDTH), 0)
WANTED = [pb.FetchPartition(topic="t", partition=number) for number in ALL]


@pytest.fixture
def node():
    return Node()


@pytest.fixture
def calls_of(monkeypatch):
    def spy(owner, name):
        calls, real = [], getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given, **named: (calls.append(given), real(*given, **named))[1])
        return calls

    return spy


def test_a_fetch_that_waits_for_min_bytes_reads_each_batch_once(node, calls_of):
    answers = fetch(node, *WANTED, min_bytes=1 << 20, max_wait_ms=1000)
    reads, decodes = calls_of(PartitionReader, "read"), calls_of(merging, "entry_to_wire")
    for _ in range(30):
        node.produce("t", batch([b"x"]), partition=3)
    node.pass_time(1.1)
    found = answers[0].partitions[3]
    assert ([one.base_offset for one in found.batches], found.high_watermark) == (list(range(30)), 30)
    assert len(reads) == len(decodes) == 30


def test_a_waiting_fetch_keeps_to_the_limit_of_a_partition(node):
    answers = fetch(node, pb.FetchPartition(topic="t", max_bytes=2500), min_bytes=9000, max_wait_ms=1000)
    for _ in range(3):
        node.produce("t", batch([bytes(1000)]))
    assert len(answers[0].partitions[0].batches) == 2


def test_a_waiting_fetch_returns_no_records_that_expired_meanwhile(node):
    node.create("brief", retention_ms="1000")
    node.produce("brief", batch([b"x"]))
    answers = fetch(node, pb.FetchPartition(topic="brief"), min_bytes=9000, max_wait_ms=60_000)
    node.until(lambda: answers, 61)
    assert (answers[0].partitions[0].error.code, answers[0].partitions[0].batches) == (pb.OUT_OF_RANGE, [])


def test_a_record_visits_only_the_subscriptions_and_positions_of_its_partition(node, calls_of):
    sent = []
    for wanted in [WANTED, *[WANTED[1:]] * 5]:
        node.broker.parts.subscribing.open(opening(1 << 20, *wanted), sent.append)
    reads, visits = calls_of(PartitionReader, "read"), calls_of(LogSubscription, "push")
    node.produce("t", batch([b"x"]))
    assert (len(sent), len(set(visits)), {wanted.partition for _, wanted in reads}) == (1, 1, {0})


@pytest.mark.parametrize("version", [12, 16])
def test_a_kafka_session_reads_and_lists_only_what_has_changed(node, calls_of, version):
    client = KafkaClient(node, version)
    assert client.fetch(ALL) == {number: [] for number in ALL}
    reads = calls_of(PartitionReader, "read")
    client.send({}, max_wait_ms=9000)
    node.produce("t", batch([b"a"]), partition=3)
    assert client.receive() == client.fetch({}) == {3: [b"a"]}, "only the client moves its position"
    node.produce("t", batch([b"b"]), partition=4)
    assert client.fetch({3: 1}, forget=[4]) == {}
    assert len(reads) == 3
    assert client.fetch({5: 9}) == client.fetch({}) == {5: Code.OFFSET_OUT_OF_RANGE}
    node.broker.parts.admin.delete_topic(pb.DeleteTopicRequest(name="t"), lambda _: None)
    node.pass_time(1)
    gone = Code.UNKNOWN_TOPIC_ID if version > 12 else Code.UNKNOWN_TOPIC_OR_PARTITION
    assert client.fetch({}) == dict.fromkeys(ALL.keys() - {4}, gone)


def test_full_kafka_fetches_do_not_read_quiet_partitions_again(node, calls_of):
    client = KafkaClient(node)
    quiet = client.fetch(ALL, session_epoch=-1)
    reads = calls_of(PartitionReader, "read")
    node.produce("t", batch([b"a"]), partition=3)
    assert client.fetch(ALL, session_epoch=-1) == quiet | {3: [b"a"]}
    assert client.fetch({0: 0}, session_epoch=-1) == {0: []}
    assert (len(reads), client.session_id) == (1, 0)


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_session_returns_the_same_records_as_the_log_holds(node, seed):
    rng, client, offsets, logs = random.Random(seed), KafkaClient(node), dict(ALL), {number: [] for number in ALL}
    client.fetch(ALL)
    for step in range(150):
        moved, forgotten = rng.sample(range(WIDTH), 2)
        offsets[moved] = rng.choice([len(logs[moved]), rng.randint(0, len(logs[moved]))])
        offsets.pop(forgotten, None)
        actions = ["send", *rng.choices(range(WIDTH), k=rng.randrange(3))]
        for action in rng.sample(actions, len(actions)):
            if action == "send":
                client.send({moved: offsets[moved]}, [forgotten], min_bytes=1 << 19, max_wait_ms=10)
            else:
                logs[action].append(b"%d" % step)
                node.produce("t", batch(logs[action][-1:]), partition=action)
        found = {number: values for number, values in client.receive().items() if values}
        assert found == {number: logs[number][at:] for number, at in offsets.items() if logs[number][at:]}


def test_partitions_of_a_session_take_turns(node):
    client = KafkaClient(node)
    client.fetch(ALL)
    for number in ALL:
        node.produce("t", batch([b"x"]), partition=number)
    assert {number for _ in ALL for number, values in client.fetch({}, max_bytes=1).items() if values} == set(ALL)


def test_a_session_serves_only_its_connection_its_version_and_the_next_epoch(node):
    client = KafkaClient(node)
    client.fetch(ALL)
    assert KafkaClient(node).fetch({}, session_id=client.session_id, session_epoch=1) == Code.FETCH_SESSION_ID_NOT_FOUND
    assert client.fetch({}, session_epoch=2) == Code.INVALID_FETCH_SESSION_EPOCH
    client.version = 16
    assert client.fetch({}) == Code.FETCH_SESSION_TOPIC_ID_ERROR


@pytest.mark.slow
def test_sessions_are_bounded_and_end_with_their_connections(node, monkeypatch):
    room_bytes = 1.5 * WIDTH * fetch_sessions.PARTITION_BYTES
    monkeypatch.setattr(fetch_sessions, "POOL_SHARE", room_bytes / node.api.pool.size_bytes_max)
    first, second = KafkaClient(node), KafkaClient(node)
    assert first.fetch(ALL) == second.fetch(ALL)
    assert (bool(first.session_id), second.session_id) == (True, 0)
    node.pass_time(fetch_sessions.IDLE_SECONDS + 1)
    second.fetch(ALL)
    assert (first.fetch({}), second.fetch({})) == (Code.FETCH_SESSION_ID_NOT_FOUND, {})
    second.send({}, max_wait_ms=9000)
    for client in first, second:
        client.connection.on_closed()
    node.pass_time(0.1)
    assert (node.api.pool.held_bytes, node.broker.parts.fetching._watchers._waiting) == (0, {})


@pytest.mark.slow
def test_a_fetch_of_ten_thousand_partitions_is_read_over_several_turns(node, calls_of):
    reads = calls_of(PartitionReader, "read")
    answers = fetch(node, *WANTED[:10] * 1000)
    assert len(reads) == handler.TURN_READS_MAX
    node.pass_time(0)
    assert [one.partition for one in answers[0].partitions] == list(range(10)) * 1000


def test_kafka_readers_with_different_limits_share_one_conversion(node, calls_of):
    values = [b"%01000d" % number for number in range(400)]
    node.produce("t", batch(values[:300], compression=pb.GZIP), batch(values[300:]))
    opened = calls_of(batches, "open_batch")
    for limit in 1 << 20, 70_000, 200_000:
        client, read = KafkaClient(node), []
        while len(read) < len(values):
            read += client.fetch({0: len(read)}, limit=limit)[0]
        assert read == values
    assert len(opened) == 2


def test_grpc_readers_share_one_conversion(node, calls_of):
    KafkaClient(node).connection.on_data(request("Produce", 9, **produce_fields("t", batch_of())))
    node.pass_time(0.1)
    opened = calls_of(down_conversion, "open_batch")
    assert fetch(node, WANTED[0]) == fetch(node, WANTED[0])
    assert len(opened) == 1


def test_the_cache_is_bounded_and_tells_apart_batches_at_the_same_offset():
    cache = Conversions(10_000)
    for value in [b"%0500d" % number for number in range(50)]:
        (converted,) = cache.slices(pb.FetchedPartition(), batch([value]), 0, 1 << 20, batches.kafka_slices)
        assert values_of(b"".join(converted.chunks)) == [value]
        assert 0 < cache.size_bytes <= 10_000
