"""Consumers with `archive=`, against a real node.

`topic.fill(10, 10)` sends numbered records, archives them as two files of ten, and trims them from the log.
`topic.send(5)` adds five that are only in the log. Record number N has the timestamp `EPOCH + N`.
"""

import asyncio
import json
import threading
from contextlib import suppress
from functools import partial
from itertools import islice
from operator import attrgetter

import pytest

import quorumlog
from quorumlog import ArchiveDamaged, ArchiveError, ArchiveUnavailable, OffsetOutOfRange, TopicPartition
from quorumlog.archive import writing
from quorumlog.archive.disk import DiskStore
from quorumlog.archive.links import Lineage, Link, Stage, write_link
from quorumlog.cli.main import main
from tests.harness.cluster import Cluster
from tests.harness.forking import run_cli
from tests.harness.waiting import until
from tests.tools.archiver.archived_topic import ArchivedTopic

pytestmark = [pytest.mark.slow, pytest.mark.processes]
EPOCH = ArchivedTopic.EPOCH
LONG_AGO = 1.0
"""A time before all records."""
FAR_FUTURE_MS = 2**62
"""An expiry up to this time leaves only the newest file."""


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
def read(client, tmp_path):
    """Reads a topic's numbers from its files and its log. With `offset`, it reads partition 0 from there."""

    def read(topic, *, offset=None, stop="latest", **options):
        new_consumer = partial(client.consumer, stop=stop, archive=tmp_path, **options)
        reader = new_consumer(topic.name) if offset is None else new_consumer(partitions={topic.name: {0: offset}})
        with reader:
            return numbers(reader)

    return read


def numbers(records):
    return [int(record.value) for record in records]


def span(start, end):
    return list(range(start, end))


@pytest.mark.main_path
def test_the_files_and_the_log_read_as_one(client, new_topic, tmp_path):
    topic = new_topic(partitions=3)
    topic.send(700)
    with client.producer() as producer:
        producer.send(topic.name, None, key=b"", headers=[("a", b""), ("a", None)], partition=1)
    with client.consumer(topic.name, stop="latest") as consumer:
        archived = list(consumer)
    topic.archive()
    topic.trim()
    topic.send(10)
    with client.consumer(topic.name, stop="latest") as consumer:
        local = list(consumer)
    with client.consumer(topic.name, stop="latest", archive=tmp_path) as consumer:
        whole = list(consumer)
    assert len(local) == 30
    expected = sorted(archived + local, key=attrgetter("topic", "partition", "offset"))
    assert sorted(whole, key=attrgetter("partition")) == expected


def test_starts_and_stops_reach_into_the_files(new_topic, read):
    topic = new_topic().fill(30, 30, 30, 10)
    topic.send(20)
    assert read(topic, offset=45, stop=75) == span(45, 75)
    assert read(topic, offset=99) == span(99, 120)
    assert read(topic, start="latest") == []
    for first, last in [(0, 30), (29, 61), (60, 100), (99, 110), (100, 101), (105, 120), (50, 50)]:
        assert read(topic, start=EPOCH + first - 0.5, stop=EPOCH + last) == span(first, last)
    assert read(topic, start=LONG_AGO) == span(0, 120)
    assert read(topic, start=EPOCH + 500) == []


def test_a_time_finds_the_first_record_after_it_although_timestamps_are_out_of_order(client, new_topic, read):
    topic = new_topic().fill(5)
    with client.producer() as producer:
        producer.send(topic.name, b"-1", timestamp=EPOCH + 1000)
    topic.fill(5, 5, 5, 5)
    assert read(topic, start=EPOCH + 22) == [-1, *span(22, 25)]
    assert topic.expire_files_before(11) == 2  # the second of them holds the record -1
    assert read(topic, start=EPOCH + 22) == span(22, 25)


def test_a_reader_that_trims_overtake_returns_to_the_files(client, new_topic, tmp_path):
    topic = new_topic().fill(10)
    found = []
    with client.consumer(topic.name, archive=tmp_path, prefetch_bytes=1) as consumer:
        for _ in range(3):
            topic.send(5)
            found += numbers(islice(consumer, topic.sent - len(found) - 2))  # all but the last two
            consumer.pause()
            topic.fill(20, 20)
            consumer.resume()
        found += numbers(islice(consumer, topic.sent - len(found)))
        assert found == span(0, topic.sent)
        consumer.seek(topic.name, 0, 3)
        assert numbers(islice(consumer, 2)) == [3, 4]
        assert consumer.lag() == {TopicPartition(topic.name, 0): topic.sent - 5}


def test_a_group_commits_and_rebalances_within_the_files(client, new_topic, tmp_path):
    topic = new_topic(partitions=2).fill(100, 100)
    topic.send(10)
    member = partial(client.consumer, topic.name, group=topic.name, archive=tmp_path)
    with member() as consumer:
        found = consumer.poll(max_records=7, timeout=30)
        consumer.commit()
    with member() as first:
        found += first.poll(max_records=7, timeout=30)
        first.pause()
        with member() as second:

            def poll_both():
                """Returns None, so `until` polls and then checks what follows the `or`."""
                found.extend(first.poll(max_records=20, timeout=0.01) + second.poll(max_records=20, timeout=0.01))

            until(lambda: poll_both() or second.assignment())
            first.resume()
            until(lambda: poll_both() or len(found) >= 420)  # 210 in each partition
    for partition in topic.partitions:
        assert numbers(record for record in found if record.partition == partition) == span(0, 210)


def test_markers_and_aborted_records_leave_holes(client, new_topic, read):
    topic = new_topic()
    with client.producer(transactional_id=topic.name) as producer:
        for number in range(6):
            with suppress(KeyError), producer.transaction():
                producer.send(topic.name, b"%d" % number).result()
                if number % 2:
                    raise KeyError  # aborts the transaction
    until(lambda: len(read(topic)) == 3)
    topic.archive()
    topic.trim()
    assert read(topic) == read(topic, group=topic.name) == [0, 2, 4]
    assert read(topic, group=topic.name) == []  # the group has committed what it read


def test_codecs_lists_and_tables(client, new_topic, tmp_path):
    topic = new_topic().fill(600, 600)
    topic.send(5)
    consumer = partial(client.consumer, topic.name, stop="latest", archive=str(tmp_path))
    with consumer(value_codec=quorumlog.JSON) as reader:
        assert reader.to_arrow()["value"].to_pylist() == span(0, 1205)
    with consumer() as reader:
        assert [int(value) for values in reader.values() for value in values] == span(0, 1205)
    with consumer() as reader:
        assert [len(records) for records in reader.batches(size=1000, wait=30)] == [1000, 205]


def test_a_damaged_or_missing_file_is_named_after_the_records_before_it(client, new_topic, read, tmp_path):
    topic = new_topic().fill(10, 10, 10, 10)
    for name_offset in (0, 10, 30):
        path = topic.path(name_offset)
        intact = path.read_bytes()
        change_one_byte = partial(path.write_bytes, intact[:20] + b"?" + intact[21:])
        for damage in (path.unlink, change_one_byte):
            damage()
            found = []
            with (
                client.consumer(topic.name, stop="latest", archive=tmp_path, reset="earliest") as consumer,
                pytest.raises(ArchiveDamaged, match=path.name),
            ):
                found.extend(consumer)
            assert numbers(found) == span(0, name_offset)
            with pytest.raises(ArchiveDamaged, match=path.name):
                read(topic, start=EPOCH + name_offset + 5)
        path.write_bytes(intact)
    # Neither damage before the start nor a stray file disturbs a reader.
    topic.path(10).write_bytes(b"")
    topic.path(30).with_suffix(".saved").touch()
    assert read(topic, offset=35) == read(topic, start=EPOCH + 35) == span(35, 40)


def test_expired_offsets_and_accepted_gaps_follow_reset(new_topic, read):
    topic = new_topic().fill(10, 10)
    topic.send(15)
    topic.trim(before=30)
    with pytest.raises(ArchiveDamaged, match="20 to 29"):
        read(topic)
    topic.archive(start=30)  # accepts the gap
    topic.trim()
    assert topic.expire_files_before(10) == 1
    # Offsets 0 to 9 have expired, and 20 to 29 are the gap.
    for offset, goes_on_at in [(5, 10), (None, 30)]:
        with pytest.raises(OffsetOutOfRange) as refused:
            read(topic, offset=offset)
        assert refused.value.log_start_offset == goes_on_at
    assert read(topic, offset=5, reset="earliest") == span(10, 20) + span(30, 35)
    assert read(topic, reset="latest") == span(10, 20)


def test_a_time_within_an_accepted_gap_does_not_pass_over_it(new_topic, read):
    topic = new_topic().fill(10)
    topic.send(20)
    topic.trim(before=20)
    chain = topic.chain()
    accepted_gap = writing.FileBuilder(topic.id, partition=0, previous=chain.newest().footer, start=20).build()
    assert chain.append(accepted_gap)
    for _ in ("the later records are in the log", "they are in a file"):
        for bounds in ({"start": EPOCH + 15}, {"stop": EPOCH + 15}):
            with pytest.raises(OffsetOutOfRange, match="10 to 19"):
                read(topic, **bounds)
        assert read(topic, start=EPOCH + 15, reset="earliest") == span(20, topic.sent)
        assert read(topic, start=EPOCH + 21) == span(21, topic.sent)
        topic.fill(1)


def test_a_link_leads_to_the_older_life_up_to_its_offset(client, new_topic, read):
    """A life is one of several topics that have had the same name. `archive continue` links it to an older one."""
    old = new_topic().fill(10, 10)
    client.topics.delete(old.name)
    new = new_topic(name=old.name)
    new.sent = 100  # its values are 100 above its offsets, which tells the two topics apart
    new.send(30)
    new.trim(before=15)
    with pytest.raises(ArchiveError, match="archive continue"):
        read(new)
    lineage = Lineage((Stage(new.id, start=15), Stage(old.id, start=0)), inherited_below=15)
    write_link(new.store, new.id, Link(new.id, continues=old.id, partitions={0: lineage}, sequence=1))
    assert read(new) == span(0, 15) + span(115, 130)
    new.archive(start=15)
    new.fill(5, 5)
    assert read(new, group=new.name, stop=12) + read(new, group=new.name) == span(0, 15) + span(115, 140)
    assert read(new, start=EPOCH + 17) == span(115, 140)
    link = new.lake / new.id.folder / "_link.parquet"
    saved = link.rename(new.lake / "saved")
    with pytest.raises(ArchiveDamaged, match=link.name):
        read(new)
    saved.rename(link)
    assert new.expire_files_before(30) == 1
    assert read(new) == read(new, start=LONG_AGO) == span(130, 140)


def test_a_wrong_location_is_an_error_but_another_topic_needs_no_archive(client, new_topic, tmp_path):
    archived = new_topic().fill(3)
    plain = new_topic()
    plain.send(3)
    plain.trim(before=2)
    with (
        client.consumer(archived.name, archive=tmp_path / "typo") as consumer,
        pytest.raises(ArchiveError, match="typo"),
    ):
        consumer.poll(timeout=30)
    with client.consumer(archived.name, plain.name, stop="latest", archive=tmp_path) as consumer:
        assert sorted(numbers(consumer)) == [0, 1, 2, 2]  # `plain` has only its record 2 left


def test_a_store_that_hangs_or_fails_holds_up_only_the_partitions_that_need_it(node, new_topic, tmp_path, monkeypatch):
    archived = new_topic().fill(10)
    live = new_topic()
    live.send(5)
    released = threading.Event()
    failures = [ArchiveUnavailable("the disk is away")] * 2
    read_tail = DiskStore.read_tail

    def hang_then_fail(*arguments):
        assert released.wait(60)
        if failures:
            raise failures.pop()
        return read_tail(*arguments)

    async def consume():
        partitions = {archived.name: {0: 0}, live.name: {0: 0}}
        async with (
            quorumlog.aio.connect(node.bootstrap) as client,
            client.consumer(partitions=partitions, stop="latest", archive=tmp_path) as consumer,
        ):
            first = await consumer.poll(timeout=30)
            released.set()
            return first + [record async for record in consumer]

    monkeypatch.setattr(DiskStore, "read_tail", hang_then_fail)
    assert numbers(asyncio.run(consume())) == span(0, 5) + span(0, 10)
    assert not failures


def test_memory_is_bounded_over_all_partitions(client, new_topic, tmp_path):
    topic = new_topic(partitions=12).fill(1, padding=500_000)
    with client.consumer(topic.name, stop="latest", archive=tmp_path, prefetch_bytes="2MiB") as consumer:
        buffered_bytes = [consumer._consumer._core.buffered_bytes for _ in consumer]
    assert len(buffered_bytes) == 12
    assert max(buffered_bytes) < 2 << 20


def test_the_consume_command_starts_within_the_files(node, new_topic, tmp_path, capfd):
    topic = new_topic().fill(10, 10)
    topic.send(3)

    def consume(*options):
        """Returns the offsets that the command prints."""
        command = ["consume", topic.name, "-b", node.bootstrap, "--archive", str(tmp_path), "--output", "json"]
        assert main([*command, *options]) == 0
        return [json.loads(line)["offset"] for line in capfd.readouterr().out.splitlines()]

    assert consume("-o", "start", "--until", "end") == span(0, 23)
    assert consume("-o", f"@{EPOCH + 8}", "-n", "4") == span(8, 12)
    assert consume("--last", "5") == span(18, 23)
    assert consume("-o", "-100", "--until", "end") == span(0, 23)
    topic.chain().expire(FAR_FUTURE_MS)
    assert consume("-o", "-100", "--until", "end") == span(10, 23)
    assert consume("-o", "2", "--skip-gaps", "--until", "end") == span(10, 23)


@pytest.mark.sweep(quick=0)
def test_a_group_is_reset_into_the_files(node, new_topic, read, tmp_path):
    topic = new_topic().fill(10, 10)
    topic.send(3)

    def reset(to):
        """Returns the exit code. The group is named like its topic."""
        options = ["-t", topic.name, "-b", node.bootstrap, "--archive", str(tmp_path)]
        return main(["group", "reset", topic.name, *options, "--to", to])

    for to, first in [("start", 0), (f"@{EPOCH + 8}", 8), ("15", 15), (f"@{EPOCH + 21}", 21), ("end", 23)]:
        assert reset(to) == 0
        assert read(topic, group=topic.name) == span(first, 23)
    topic.path(0).unlink()
    assert reset("start") == 1
    assert reset("10") == 0
    assert read(topic, group=topic.name) == span(10, 23)
    topic.send(5)
    assert reset("end") == 0  # or it would hold back the trim
    topic.fill(0).chain().expire(FAR_FUTURE_MS)
    assert reset("10") != 0  # that offset has expired


@pytest.mark.sweep(quick=0)
def test_a_partition_that_retention_emptied_before_archiving_began_lacks_no_file(node, client, new_topic, read):
    topic = new_topic(partitions=2)
    topic.send(5)
    client.topics.delete_records(topic.name, before={0: 5, 1: 2})
    command = ["archive", "run", str(topic.lake), topic.name, "--local", "0s", "--until-idle", "-b", node.bootstrap]
    assert run_cli(command).returncode == 0
    assert read(topic) == [2, 3, 4]


@pytest.mark.sweep(quick=0)
def test_an_aborted_record_does_not_decide_where_a_read_from_a_time_begins(client, new_topic, read):
    topic = new_topic()
    with client.producer(transactional_id=topic.name) as producer, suppress(InterruptedError), producer.transaction():
        producer.send(topic.name, b"99", timestamp=EPOCH + 99).result()
        raise InterruptedError
    topic.send(5)
    until(lambda: client.offsets(topic.name, at="latest")[0] == 7, "the transaction has ended")
    from_the_log = read(topic, start=EPOCH + 3)
    topic.archive()
    topic.trim()
    assert from_the_log == read(topic, start=EPOCH + 3) == span(3, 5)
