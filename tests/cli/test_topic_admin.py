"""Adding partitions and deleting records with the Python client and the command line."""

import json
import math
import time
from itertools import islice

import pytest

import quorumlog
from quorumlog.cli.main import main
from quorumlog.core.consumer.fetcher import FetchCore
from quorumlog.node.metadata.features import NEWEST
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture
def client(shared):
    with quorumlog.connect(shared.bootstrap) as connected:
        yield connected


@pytest.fixture
def cli(shared, capsys):
    def run(*arguments, code=0):
        assert main([*arguments, "-b", shared.bootstrap, "--output", "json"]) == code
        printed = capsys.readouterr()
        return printed.err if code else json.loads(printed.out)

    return run


def test_a_running_producer_and_consumer_notice_added_partitions(shared, client, monkeypatch):
    monkeypatch.setattr("quorumlog.aio.cluster.KEEP_UP_SECONDS", 0.2)
    client.topics.create("grown")
    with (
        quorumlog.connect(shared.bootstrap) as other,
        other.producer() as producer,
        other.consumer("grown", start="latest") as consumer,
    ):
        until(lambda: producer.send("grown", b"old").result() and consumer.poll(timeout=0.1), "it reads")
        client.topics.add_partitions("grown", total=3)
        with client.producer() as first:
            first.send("grown", b"first", partition=2)
        until(lambda: b"first" in [r.value for r in consumer.poll(timeout=0.1)], "it reads the new partition")
        sent = [producer.send("grown", b"new", key=b"%d" % key) for key in range(30)]
        assert {future.result().partition for future in sent} == {0, 1, 2}


def test_an_explicit_partition_and_a_group_need_no_periodic_refresh(shared, client):
    client.topics.create("explicit")
    with (
        quorumlog.connect(shared.bootstrap) as writer,
        quorumlog.connect(shared.bootstrap) as reader,
        writer.producer() as producer,
        reader.consumer("explicit", group="explicit") as consumer,
    ):
        producer.send("explicit", b"0")
        assert next(consumer).value == b"0"
        client.topics.add_partitions("explicit", total=2)
        producer.send("explicit", b"1", partition=1)
        client.topics.add_partitions("explicit", total=3)
        producer.send_many("explicit", [b"2"], partition=2)
        assert {(record.partition, record.value) for record in islice(consumer, 2)} == {(1, b"1"), (2, b"2")}
        with pytest.raises(quorumlog.UnknownPartition, match="only 0 to 2"):
            producer.send("explicit", b"3", partition=3)


def test_a_group_that_starts_at_the_latest_reads_partitions_that_were_added_while_it_was_stopped(client):
    def read(*topics):
        with client.consumer(*topics, group="stopped", start="latest", stop="latest") as consumer:
            return [record.value for record in consumer]

    with client.producer() as producer:
        for topic in ("stopped", "not-read-before"):
            client.topics.create(topic, partitions=1)
            producer.send(topic, b"history").result()
        assert read("stopped") == []
        client.topics.add_partitions("stopped", total=2)
        producer.send("stopped", b"added", partition=1).result()
    assert read("stopped", "not-read-before") == [b"added"]


def test_a_partition_that_moves_before_its_latest_offset_is_known_does_not_pass_for_added(client, monkeypatch):
    def leader_of_one_is_late(core, cursor):
        if cursor.tp.partition == 1 and time.monotonic() < found_at:
            cursor.retry_at = time.monotonic() + 0.05
            return None
        return leader(core, cursor)

    def has_a_start(consumer):
        assert consumer.poll(timeout=0.05) == []
        return max(consumer.positions().values(), default=-1) >= 0

    client.topics.create("young", partitions=2)
    with client.producer() as producer:
        producer.send("young", b"history", partition=1).result()
    leader, found_at = FetchCore._leader, math.inf
    monkeypatch.setattr(FetchCore, "_leader", leader_of_one_is_late)
    with client.consumer("young", group="young", start="latest") as first:
        until(lambda: has_a_start(first), "partition 0 has its start")
        with client.consumer("young", group="young", start="latest") as second:
            found_at = time.monotonic() + 0.5
            until(lambda: has_a_start(second), "partition 1 has moved")
            assert (second.poll(timeout=0.3), second.positions()) == ([], {("young", 1): 1})


def test_the_command_line_adds_partitions(client, cli):
    client.topics.create("cli", partitions=2)
    assert len(cli("topic", "alter", "cli", "-p", "5", "--dry-run")["partitions"]) == 5
    for _ in range(2):
        altered = cli("topic", "alter", "cli", "-p", "3", "-c", "segment.ms=5")
        assert altered["configs"] == {"segment.ms": "5"}
        assert [bool(partition["leader"]) for partition in altered["partitions"]] == [True] * 3


def test_records_are_deleted_by_offset_and_time_and_not_at_all_on_bad_input(client, cli):
    client.topics.create("trimmed", partitions=2)
    with client.producer() as producer:
        for number in range(20):
            producer.send("trimmed", b"x", partition=number % 2, timestamp=1_700_000_000.0 + number // 2)
    for before, error in (
        ({0: 5, 1: 11}, quorumlog.OffsetOutOfRange),
        ({0: 5, 2: 0}, quorumlog.UnknownPartition),
        ({0: -1}, quorumlog.InvalidRequest),
        (5, quorumlog.InvalidRequest),
    ):
        with pytest.raises(error):
            client.topics.delete_records("trimmed", before=before)
    assert cli("topic", "delete-records", "trimmed", "--before", "end", "-d")["partitions"][0]["log_start_offset"] == 10
    assert client.offsets("trimmed", at="earliest") == {0: 0, 1: 0}
    cli("topic", "delete-records", "trimmed", "--before", "9", "-p", "1")
    assert client.topics.delete_records("trimmed", before=1_700_000_008.0) == {0: 8, 1: 9}
    with client.consumer("trimmed", stop="latest") as consumer:
        assert sorted((record.partition, record.offset) for record in consumer) == [(0, 8), (0, 9), (1, 9)]


def test_a_new_cluster_is_at_the_newest_level(cli):
    assert cli("cluster", "status")["feature_level"] == cli("cluster", "upgrade")["previous_feature_level"] == NEWEST
    assert "cannot be lowered" in cli("cluster", "upgrade", "--to", "1", code=1)
