"""Deleted entries leave the database's files in time, for few writes and at a limited rate."""

import os
from contextlib import closing, suppress
from unittest.mock import Mock

import pytest

from dev.bench.storage import MB, Logs, written_bytes
from quorumlog.node.storage.kv.erase_schedule import EraseSchedule
from quorumlog.node.storage.kv.interface import Family, Timing
from quorumlog.node.storage.kv.keys import group_range, log_key
from quorumlog.node.storage.log.raft_log import delete_group
from tests.harness.waiting import until
from tests.node.storage.kv.blobs import assert_intact, linux, nearly_full, open_storage, space_over_live

SECRET = b"top secret"
ERASE_SECONDS = 600


@pytest.fixture
def storage(tmp_path):
    with closing(open_storage(tmp_path / "db")) as storage:
        yield storage


def run(storage, first, last, disk=None):
    for second in range(first, last):
        while storage.collect_garbage(disk, Timing(1e9 + second, ERASE_SECONDS)):
            pass


def has_secret(storage):
    while True:
        with suppress(FileNotFoundError):
            return any(SECRET in file.read_bytes() for file in storage.path.iterdir())


def put_secret(node, size_bytes, index=1):
    batch = node.storage.new_batch()
    batch.put(Family.LOG, log_key(99, index), SECRET * (size_bytes // len(SECRET)))
    node.write(batch)


def delete_secrets(node, size_bytes):
    batch = node.storage.new_batch()
    batch.count_deleted(size_bytes, is_bulk=True)
    delete_group(batch, 99)
    node.write(batch)
    node.storage.reclaim(Family.LOG, [group_range(99)])


@pytest.mark.slow
@linux
def test_a_few_entries_leave_blobs_tables_and_the_wal_by_the_deadline_despite_a_restart(storage):
    node = Logs(storage, 2, 16 << 10)
    run(storage, 0, 1)
    for index in range(8):
        put_secret(node, 1000 if index % 2 else 50, index)
        node.append(MB // 8)
    storage.flush()
    node.append(7 * MB)
    delete_secrets(node, 4200)
    run(storage, 1, 200)
    storage.close()
    with closing(open_storage(storage.path)) as node.storage:
        put_secret(node, 1000)
        delete_secrets(node, 1000)
        run(node.storage, 200, 290)
        assert has_secret(storage)
        before = written_bytes()
        run(node.storage, 290, 400)
        until(lambda: not has_secret(storage), "RocksDB deletes its old files")
        assert written_bytes() - before < 2 * MB, "files without deleted entries are not copied"
        assert_intact(node)
        node.storage.log_sizes = node.storage.compact_log = asked = Mock()
        run(node.storage, 400, 2000)
        assert not asked.called


def test_most_of_a_small_database_leaves_within_seconds(storage):
    node = Logs(storage, 1, 1000)
    node.append(100_000)
    put_secret(node, 200_000)
    storage.flush()
    delete_secrets(node, 200_000)
    run(storage, 0, 20)
    until(lambda: not has_secret(storage), "RocksDB deletes its old files")
    assert space_over_live(node) < 1.5
    assert_intact(node)


def test_a_file_that_a_copy_shares_is_not_overwritten(storage, tmp_path):
    node = Logs(storage, 1, 1000)
    node.append(100_000)
    put_secret(node, 1000)
    storage.flush()
    os.link(next(storage.path.glob("*.blob")), tmp_path / "link")
    delete_secrets(node, 1000)
    run(storage, 0, 400)
    until(lambda: not has_secret(storage), "RocksDB deletes its old files")
    assert SECRET in (tmp_path / "link").read_bytes()
    assert_intact(node)


@pytest.mark.slow
def test_a_pass_is_paced_waits_for_room_and_frees_files_as_it_goes(large_files, storage):
    node = Logs(storage, 1, 16 << 10)
    run(storage, 0, 1)
    for index in range(32):
        put_secret(node, 1000, index)
        node.append(MB // 2)
    storage.flush()
    delete_secrets(node, 32_000)
    storage.rewrite = Mock(wraps=storage.rewrite)
    run(storage, 1, 301)
    assert 0 < (at_first := storage.rewrite.call_count) <= 8
    run(storage, 301, 500, disk=nearly_full(1000))
    assert storage.rewrite.call_count == at_first
    while storage.collect_garbage(None, Timing(1e9 + 500, ERASE_SECONDS)):
        assert space_over_live(node) < 1.6
    until(lambda: not has_secret(storage), "RocksDB deletes its old files")
    assert_intact(node)


@pytest.mark.parametrize("shrinks", [False, True])
def test_a_pass_begins_early_if_most_data_goes_but_not_for_steady_turnover(tmp_path, shrinks):
    schedule = EraseSchedule(tmp_path, small_bytes=MB)
    for second in range(20):
        deleted_bytes = 10 * MB * second
        schedule.on_deleted(second, deleted_bytes, 10 * MB, 200 * MB - deleted_bytes if shrinks else 50 * MB)
    assert schedule.is_due(Timing(30, ERASE_SECONDS)) == shrinks


def test_small_deletions_share_a_compaction(storage):
    node = Logs(storage, 1, 1000)
    node.append(500_000)
    storage.flush = Mock(wraps=storage.flush)
    for second in range(100):
        put_secret(node, 1000)
        delete_secrets(node, 1000)
        run(storage, second, second + 1)
    assert storage.flush.call_count == 1


@pytest.mark.sweep(quick=0)
def test_copying_after_regular_trims_is_spread_over_time(large_files, storage):
    node = Logs(storage, 3, 8 << 10)
    node.append(24 * MB)
    run(storage, 0, 2)
    batch = storage.new_batch()
    node.logs[0].compact(batch, node.logs[0].last_index())
    batch.bulk_deleted_bytes = 0  # stands for many small trims
    node.write(batch)
    storage.rewrite = Mock(wraps=storage.rewrite)
    run(storage, 2, 3)
    assert 0 < (at_first := storage.rewrite.call_count) <= 12
    run(storage, 3, 10)
    assert storage.rewrite.call_count > at_first + 2
    assert_intact(node)
