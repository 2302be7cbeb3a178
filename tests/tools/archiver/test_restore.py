"""`archive restore`, against a real node.

`topic.fill(10, 10)` sends numbered records, archives them as two files of ten, and trims them from the log.
`topic.send(5)` adds five that are only in the log. Record number N has the timestamp `EPOCH + N`.
"""

import json
from functools import partial

import pytest

from quorumlog.archive import writing
from quorumlog.archive.chain import Chain
from quorumlog.archive.location import open_store
from quorumlog.cli.main import main
from quorumlog.errors import TimedOut
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import encode_columns, header_for, seal
from quorumlog.proto.compression import deflate
from quorumlog.tools.archiver import restore_target
from tests.harness.cluster import Cluster
from tests.tools.archiver.archived_topic import ArchivedTopic
from tests.tools.archiver.files import CHAIN

pytestmark = [pytest.mark.slow, pytest.mark.processes]
EPOCH = ArchivedTopic.EPOCH


@pytest.fixture(scope="module")
def node():
    with Cluster(1, bare=True) as started:
        yield started


@pytest.fixture(scope="module")
def client(node):
    with node.connect() as connected:
        yield connected


@pytest.fixture
def new_topic(node, client, tmp_path, monkeypatch):
    monkeypatch.setattr(writing, "ROW_GROUP_BYTES", 2000)  # so that small files have several row groups
    return partial(ArchivedTopic, node, client, tmp_path)


@pytest.fixture
def restore(node, tmp_path):
    """Restores a topic as `target`, or else as TOPIC.copy. Returns the exit code: 1 if it fails, 2 for wrong usage."""

    def restore(topic, *options, target=None):
        names = [topic.name, "--as", target or f"{topic.name}.copy"]
        return main(["archive", "restore", str(tmp_path), *names, "-b", node.bootstrap, *map(str, options)])

    return restore


def contents(client, name, **options):
    with client.consumer(name, stop="latest", **options) as consumer:
        records = sorted(consumer, key=lambda record: record.partition)
    return [(one.partition, one.timestamp, one.key, one.value, one.headers) for one in records]


def numbers(client, name):
    return [int(value) for _, _, _, value, _ in contents(client, name)]


@pytest.mark.main_path
def test_records_come_back_as_they_were_although_their_topic_is_gone(client, new_topic, restore):
    topic = new_topic(partitions=3)
    client.topics.alter(topic.name, set={"max.message.bytes": 4 << 20})
    with client.producer() as producer:
        producer.send(topic.name, None, key=b"", headers=[("a", b""), ("a", None)], partition=1, timestamp=0.001)
        producer.send(topic.name, b"x" * 1_500_000, key=b"k", partition=2, timestamp=9e10)
    topic.send(50)
    expected = contents(client, topic.name)
    topic.archive()
    client.topics.delete(topic.name)
    assert restore(topic, target=topic.name) == 0
    assert contents(client, topic.name) == expected
    assert client.topics.describe(topic.name).configs["retention.ms"] == "-1"


@pytest.mark.sweep(quick=0)
def test_a_record_that_fits_a_topic_only_when_compressed_comes_back(client, new_topic, restore, tmp_path):
    topic = new_topic()
    client.topics.delete(topic.name)
    value = bytes(17 << 20)  # zstd would shrink it more than a node allows
    builder = writing.FileBuilder(CHAIN._replace(topic=topic.name), partition=0, previous=None)
    header = header_for(1, first_timestamp_ms=1, compression=pb.LZ4)
    builder.add(seal(header, deflate(pb.LZ4, encode_columns([value]))))
    Chain(open_store(tmp_path), CHAIN._replace(topic=topic.name), 0).append(builder.build())
    assert restore(topic) == 0
    assert [restored == value for _, _, _, restored, _ in contents(client, f"{topic.name}.copy")] == [True]


def test_a_range_is_chosen_by_each_timestamp_or_by_offset(client, new_topic, restore, capsys):
    topic = new_topic().fill(10)
    with client.producer() as producer:
        producer.send(topic.name, b"-1", timestamp=EPOCH + 1000)
    topic.fill(10, 10)
    with client.producer() as producer:
        producer.send(topic.name, b"-2", timestamp=EPOCH + 6)
    topic.fill(10)
    topic.send(1)
    # This date is EPOCH + 5.
    assert restore(topic, "--from", "2023-11-14T22:13:25Z", "--to", f"@{EPOCH + 15}", "--output", "json") == 0
    assert numbers(client, f"{topic.name}.copy") == [*range(5, 15), -2]
    assert "not archived yet" in json.loads(capsys.readouterr().out)["notes"][0]
    assert restore(topic, "--from", 8, "--to", 13, target=f"{topic.name}.2") == 0
    assert numbers(client, f"{topic.name}.2") == [8, 9, -1, 10, 11]
    assert restore(topic, "--from", "2040-01-01", target="never") == 2
    assert restore(topic, "--from", 5, "--to", 5, target="never") == 2
    assert "never" not in [one.name for one in client.topics.list()]


def test_a_repeat_goes_on_and_stores_nothing_twice(client, new_topic, restore, monkeypatch):
    topic = new_topic(partitions=2).fill(20, 20)
    monkeypatch.setattr(restore_target, "BATCH_RECORDS", 7)
    append_at = restore_target.append_at

    async def append_twice_and_fail(*arguments):
        await append_at(*arguments)
        await append_at(*arguments)  # as a retry after a lost answer
        raise TimedOut("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(restore_target, "append_at", append_twice_and_fail)
        for _ in range(4):
            assert restore(topic, "--from", 3) == 1
    assert 0 < len(contents(client, f"{topic.name}.copy")) < 74  # all would be 37 in each partition
    assert restore(topic, "--from", 4) == 2  # another range does not match what is there
    assert restore(topic, "--from", 3) == restore(topic, "--from", 3) == 0
    assert numbers(client, f"{topic.name}.copy") == [*range(3, 40)] * 2


def test_a_topic_with_other_records_is_left_alone(client, new_topic, restore):
    topic = new_topic(partitions=2).fill(5)
    other = new_topic(partitions=2)
    with client.producer() as producer:
        producer.send(other.name, b"7", partition=1)
    small = new_topic(partitions=1)
    for target in (topic, other, small):
        before = contents(client, target.name)
        assert restore(topic, target=target.name) == 2
        assert contents(client, target.name) == before


@pytest.mark.parametrize("retention", ["retention.bytes", "retention.ms"])
def test_a_topic_whose_retention_would_empty_it_is_refused(client, new_topic, restore, retention, capsys):
    topic = new_topic().fill(5)
    target = f"{topic.name}.copy"
    client.topics.create(target, partitions=1, configs={retention: "60000"})
    assert restore(topic) == 2
    assert retention in capsys.readouterr().err
    assert not contents(client, target)


def test_missing_files_and_gaps_stop_it(client, new_topic, restore, capsys):
    topic = new_topic().fill(10, 10)
    topic.send(15)
    topic.trim(before=30)
    assert restore(topic) == 1
    assert topic.path(20).name in capsys.readouterr().err
    topic.archive(start=30)  # accepts the gap from 20 to 29
    intact = topic.path(10).read_bytes()
    topic.path(10).unlink()
    assert restore(topic, "--skip-gaps") == 1
    assert topic.path(10).name in capsys.readouterr().err
    topic.path(10).write_bytes(intact)
    assert restore(topic) == 1
    assert "20 to 29" in capsys.readouterr().err
    assert restore(topic, "--skip-gaps") == 0
    assert numbers(client, f"{topic.name}.copy") == [*range(20), *range(30, 35)]


def test_a_range_that_begins_among_lost_or_expired_records_says_so(client, new_topic, restore, capsys):
    topic = new_topic().fill(10, 10)
    topic.send(20)
    topic.archive(start=30)  # accepts the gap from 20 to 29
    assert restore(topic, "--from", f"@{EPOCH + 25}") == 1
    assert "20 to 29" in capsys.readouterr().err
    assert restore(topic, "--from", f"@{EPOCH + 31}") == 0
    assert topic.expire_files_before(10) == 1
    assert restore(topic, "--from", f"@{EPOCH + 5}", "--to", 15, target=f"{topic.name}.2") == 0
    assert "0 to 9" in capsys.readouterr().err
    assert numbers(client, f"{topic.name}.2") == [*range(10, 15)]
