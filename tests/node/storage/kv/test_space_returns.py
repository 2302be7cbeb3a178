"""The space of bulk deletions comes back soon and cheaply, while regular trims wait for whole files.

Large entries are kept in RocksDB's blob files. To free a file that is partly dead, collection copies its live entries.
"""

import random
from contextlib import closing
from itertools import pairwise
from unittest.mock import Mock

import pytest

from dev.bench.storage import MB, Logs, written_bytes
from quorumlog.node.storage.kv.blob_files import read_blobs
from quorumlog.node.storage.kv.bulk_deletions import MARK_NAME
from quorumlog.node.storage.kv.dead_ranges import KeyRange, TableFile, join_ranges
from quorumlog.node.storage.kv.interface import DiskSpace, Family, NextStep, Timing
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.node.storage.kv.rocks_options import blob_file_bytes
from quorumlog.node.storage.log.raft_log import delete_group
from quorumlog.node.storage.log.trim_history import TrimHistory
from tests.node.storage.kv.blobs import (
    assert_intact,
    collect,
    crash_image,
    linux,
    nearly_full,
    open_storage,
    space_over_live,
)


@pytest.fixture
def storage(tmp_path):
    with closing(open_storage(tmp_path / "db")) as storage:
        yield storage


def remove(node, position):
    """Delete the log at this position, as the deletion of its topic does. Returns its size."""
    gone = node.logs.pop(position)
    batch = node.storage.new_batch()
    batch.count_deleted(gone.size_bytes, is_bulk=True)
    delete_group(batch, gone.group_id)
    node.write(batch)
    return gone.size_bytes


def reclaimable_bytes(node):
    entries = sum(log.last_index() + 1 - log.first_index() for log in node.logs)
    return node.storage.reclaimable_bytes(sum(log.size_bytes for log in node.logs), entries)


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@linux
@pytest.mark.parametrize("how", ["removed", "trimmed"])
def test_one_of_seven_topics_is_freed_without_copying_the_others(storage, how):
    node = Logs(storage, partitions=7, entry_bytes=8 << 10)
    node.append(14 * MB)
    storage.flush()
    assert reclaimable_bytes(node) == 0
    deleted_bytes = node.logs[3].size_bytes
    if how == "removed":
        remove(node, 3)
    else:
        batch = storage.new_batch()
        node.logs[3].compact(batch, node.logs[3].last_index())
        node.write(batch)
    assert reclaimable_bytes(node) == pytest.approx(deleted_bytes, rel=0.02)
    before = written_bytes()
    collect(storage)
    assert written_bytes() - before < 2 * deleted_bytes
    assert reclaimable_bytes(node) < 0.1 * deleted_bytes
    assert space_over_live(node) < 1.05
    assert not (storage.path / MARK_NAME).exists()
    assert_intact(node)


@pytest.mark.sweep(quick=2)
@pytest.mark.slow
@pytest.mark.parametrize("steps", [0, 1, 4, 9])
def test_a_kill_during_collection_loses_nothing_and_the_work_goes_on(large_files, storage, tmp_path, steps):
    node = Logs(storage, partitions=7, entry_bytes=8 << 10)
    node.append(14 * MB)
    remove(node, 3)
    for _ in range(steps):
        assert storage.collect_garbage()
        node.append(64 << 10)
    storage.sync()
    node.storage = open_storage(crash_image(storage, tmp_path / "killed"))
    with closing(node.storage):
        assert reclaimable_bytes(node) > MB / 2
        collect(node.storage, nearly_full(1000))
        assert not node.storage.is_reclaiming(), "it waits for room"
        collect(node.storage)
        assert reclaimable_bytes(node) < MB / 5
        assert_intact(node)


def copy_half_a_file(node):
    """What a kill leaves if only the first part of a rewrite has been flushed."""
    storage = node.storage
    file = max(storage.blob_files(), key=lambda one: one.live_bytes)
    keys = [blob.key for blob in read_blobs(storage.path / file.name)]
    storage._rewrite_keys(keys[: len(keys) // 2])
    node.append(MB // 4)  # into the same file as the copies
    storage.compact_log(whole=True)


def test_collection_ends_although_a_kill_has_left_a_file_half_copied(large_files, storage):
    node = Logs(storage, partitions=7, entry_bytes=8 << 10)
    node.append(4 * MB)
    storage.flush()
    copy_half_a_file(node)
    assert reclaimable_bytes(node) > MB / 4
    steps = 0
    while storage.collect_garbage(nearly_full(100 * MB)):
        steps += 1
        assert steps < 50
    assert reclaimable_bytes(node) == 0
    assert_intact(node)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(1, 6))
def test_a_half_copied_file_does_not_end_the_work_of_a_bulk_deletion_early(large_files, storage, tmp_path, seed):
    """Its first half is copied again. That only moves garbage to another file, so the space is still owed."""
    node = Logs(storage, partitions=7, entry_bytes=8 << 10)
    node.rng.seed(seed)
    node.append(8 * MB)
    remove(node, 3)
    storage.compact_log(whole=True)
    copy_half_a_file(node)
    node.storage = open_storage(crash_image(storage, tmp_path / "killed"))
    with closing(node.storage):
        collect(node.storage)
        assert reclaimable_bytes(node) < MB / 10  # a file with very little garbage is not worth copying
        assert_intact(node)


def test_a_file_that_is_flushed_during_the_copying_of_a_half_copied_one_can_be_freed(large_files, storage, monkeypatch):
    node = Logs(storage, partitions=7, entry_bytes=8 << 10)
    node.append(4 * MB)
    storage.flush()
    copy_half_a_file(node)
    rewrite_keys = storage._rewrite_keys

    def rewrite_and_flush(keys):
        copied = rewrite_keys(keys)
        storage.flush()
        return copied

    monkeypatch.setattr(storage, "_rewrite_keys", rewrite_and_flush)
    collect(storage, nearly_full(100 * MB))
    before = storage.blob_files()
    for file in before:
        storage.rewrite(file)
    storage.compact_log(whole=True)
    assert not {file.name for file in before} & {file.name for file in storage.blob_files()}
    assert_intact(node)


@pytest.mark.slow
def test_copying_rests_beyond_the_base_rate_unless_the_disk_is_nearly_full(large_files, storage):
    node = Logs(storage, partitions=7, entry_bytes=8 << 10)
    node.append(21 * MB)
    remove(node, 3)
    at_deletion = Timing(now=1e9, erase_seconds=1e6)
    while storage.collect_garbage(None, at_deletion):
        pass
    assert space_over_live(node) > 1.1, "more deletions may follow"
    soon = at_deletion._replace(now=at_deletion.now + 3)
    while (next_step := storage.collect_garbage(None, soon)) is NextStep.AT_ONCE:
        pass
    assert next_step is NextStep.AFTER_REST
    assert storage.collect_garbage(nearly_full(100 * MB), soon) is NextStep.AT_ONCE


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_regular_trims_wait_for_whole_files_until_the_disk_fills(large_files, storage):
    node = Logs(storage, partitions=7, entry_bytes=8 << 10)
    for trim in range(12):
        if trim == 1:  # the first cannot be told from a one-off
            storage.rewrite = Mock(wraps=storage.rewrite)
        node.append(4 * MB)
        batch = storage.new_batch()
        node.logs[3].compact(batch, node.logs[3].last_index())
        node.write(batch)
        collect(storage, DiskSpace(free_bytes=1000 * MB, total_bytes=4000 * MB, reserve_bytes=0))
    assert sum(call.args[0].live_bytes for call in storage.rewrite.mock_calls) < MB
    collect(storage, DiskSpace(free_bytes=100_000 * MB, total_bytes=1_000_000 * MB, reserve_bytes=0))
    assert space_over_live(node) > 1.1, "others have filled the disk, and copying would not help"
    with pytest.MonkeyPatch.context() as patch:  # without the margin, this disk is filling but not nearly full
        patch.setattr("quorumlog.node.storage.kv.blob_gc._MARGIN_BYTES", 0)
        collect(storage, DiskSpace(free_bytes=100 * MB, total_bytes=1000 * MB, reserve_bytes=0))
    assert space_over_live(node) < 1.05
    assert_intact(node)


@pytest.mark.sweep(quick=0)
@linux
@pytest.mark.slow
def test_a_trim_on_a_nearly_full_disk_compacts_few_of_the_keys(storage):
    node = Logs(storage, partitions=1, entry_bytes=1000)
    value = bytes(100)  # stays in the tables, which so grow quickly
    for first in range(0, 40_000, 100):
        batch = storage.new_batch()
        for group in range(1, 9):
            batch.put_many(Family.LOG, [log_key(group, first + index) for index in range(100)], [value] * 100)
        node.write(batch)
    full = DiskSpace(free_bytes=100 * MB, total_bytes=1000 * MB, reserve_bytes=200 * MB)
    collect(storage, full)
    table_bytes = storage.log_sizes().tables
    batch = storage.new_batch()
    for group in (1, 8):  # the first and the last in key order; each loses 1000 values of 100 bytes
        batch.delete_range(Family.LOG, log_key(group, 0), log_key(group, 1000))
        batch.put(Family.LOG, log_key(group, 40_000), value)  # the entry that orders the trim
    batch.count_deleted(200_000, is_bulk=False)
    node.write(batch)
    before = written_bytes()
    collect(storage, full)
    assert written_bytes() - before < table_bytes / 2
    assert storage.log_sizes().tables < table_bytes - 180_000


def test_joined_ranges_cover_every_key_and_skip_only_large_gaps():
    rng = random.Random(1)
    # Keys are single bytes. Each table has ten keys and 10 bytes, so a gap of 20 bytes is at least 20 keys wide.
    tables = [TableFile(KeyRange(bytes([first]), bytes([first + 9])), 10) for first in range(0, 250, 10)]
    for _ in range(200):
        starts = rng.sample(range(200), rng.randrange(6))
        ranges = [KeyRange(bytes([start]), bytes([start + rng.randrange(50)])) for start in starts]
        joined = join_ranges(ranges, tables, gap_bytes_min=20)
        assert all(any(big.start <= one.start and one.end <= big.end for big in joined) for one in ranges)
        assert all(after.start[0] - before.end[0] >= 20 for before, after in pairwise(joined))
    far_apart = [KeyRange(b"\1", b"\2"), KeyRange(b"\x70", b"\x71")]
    assert join_ranges(far_apart, tables, gap_bytes_min=20) == far_apart


@pytest.mark.parametrize(
    ("trims", "is_bulk"),
    [
        ([(900, 1000)], True),
        ([(10, 1000)], False),
        ([(90, 100), (100, 110), (130, 140)], False),
        ([(10, 1000), (10, 1000), (500, 1000)], True),
        ([(300, 1000), (400, 710)], True),
    ],
    ids=["first and large", "small", "archiver", "shortened retention", "shortened twice"],
)
def test_a_large_trim_is_a_bulk_deletion_unless_it_is_regular(trims, is_bulk):
    """Each trim is (the bytes that it drops, the log's bytes before it). `is_bulk` is about the last."""
    history = TrimHistory()
    assert [history.add_and_judge(*trim) for trim in trims][-1] == is_bulk


def test_a_terabyte_has_few_more_blob_files_than_flushes():
    flush_bytes = 16 * MB
    # The files that each further gigabyte adds. None is larger than a flush.
    files = sum(1e9 / min(flush_bytes, blob_file_bytes(flush_bytes, gigabytes * 10**9)) for gigabytes in range(1000))
    assert files < 1.3 * 1e12 / flush_bytes
