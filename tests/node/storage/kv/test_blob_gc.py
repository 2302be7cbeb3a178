"""Garbage collection of blob files frees space within its budget, and never changes what is stored."""

import random
from contextlib import closing, suppress

import pytest

from dev.bench.storage import FOREVER, MB, Logs, written_bytes
from quorumlog.node.errors import StorageBusy, StorageCorrupt
from quorumlog.node.storage.datadir.database import DatabaseFolder
from quorumlog.node.storage.datadir.files import DataFolder
from quorumlog.node.storage.kv.blob_files import read_blobs
from quorumlog.node.storage.kv.interface import Family, Timing
from quorumlog.node.storage.kv.keys import all_groups_range, group_range, log_key
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.log.raft_log import delete_group
from quorumlog.node.storage.log.reads import find_damage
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


def wal_gap(path):
    return DatabaseFolder(DataFolder(path.parent), RocksStorage).wal_gap()


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_any_history_of_writes_rewrites_and_crashes_matches_a_dict(tmp_path, monkeypatch, seed):
    rng, model, races = random.Random(seed), {}, []
    storage = open_storage(tmp_path / "db", blob_files=False)

    def change(changes):
        batch = storage.new_batch()
        for _ in range(changes):
            group, index, draw = rng.randint(1, 3), rng.randrange(30), rng.random()
            key, end = log_key(group, index), log_key(group, index + rng.randrange(8))
            if draw < 0.8:
                model[key] = rng.randbytes(rng.choice([60, 200, 5000]))
                batch.put(Family.LOG, key, model[key])
            elif draw < 0.9:
                model.pop(key, None)
                batch.delete(Family.LOG, key)
            else:
                size_bytes = sum(len(model.pop(one)) for one in list(model) if key <= one < end)
                batch.count_deleted(size_bytes * 50, is_bulk=draw < 0.95)  # overstated, so that collection is due
                batch.delete_range(Family.LOG, key, end)
        while not batch.written:
            with suppress(StorageBusy):
                storage.write(batch)
        assert storage.sequence_number() == storage._database.latest_sequence_number()

    def read_then_change(self, family, keys, get_many=RocksStorage.get_many):
        values = get_many(self, family, keys)
        if len(races) < 30:
            races.append(keys)
            change(8)  # between the collector's read and its write
        return values

    monkeypatch.setattr(RocksStorage, "get_many", read_then_change)
    for step in range(30):
        if step >= 3:
            storage.enable_blob_files()
        action = rng.choice(["write", "flush", "rewrite", "rewrite", "collect", "crash"])
        if action == "crash":
            image, sequence = crash_image(storage, tmp_path / str(step)), storage.sequence_number()
            storage.close()
            assert wal_gap(image) is None
            storage = open_storage(image, blob_files=False)
            assert storage.sequence_number() == sequence
        elif action == "collect":
            for _ in range(rng.randint(1, 4)):  # a crash may interrupt the erase pass
                storage.collect_garbage(rng.choice([None, nearly_full(100 * MB)]), Timing(1e9 + step, erase_seconds=1))
        elif action == "rewrite" and (files := storage.blob_files()):
            storage.rewrite(rng.choice(files))
        else:
            change(40)
            if action == "flush":
                storage.flush()
        assert dict(storage.scan(Family.LOG, *all_groups_range())) == model
    storage.close()
    assert races


def test_a_batch_lost_just_before_a_rewrite_is_still_a_gap(storage, tmp_path):
    node = Logs(storage, 1, 1000)
    node.append(4000)
    storage.flush()
    node.append(4000)
    wal = max(storage.path.glob("*.log"))
    first_batch_bytes = wal.stat().st_size
    storage.rewrite(storage.blob_files()[0])
    node.append(4000)
    image = crash_image(storage, tmp_path / "killed")
    assert wal_gap(image) is None
    (image / wal.name).write_bytes(wal.read_bytes()[first_batch_bytes:])
    assert wal_gap(image) is not None


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
@linux
def test_mixed_retention_stays_within_the_write_budget_and_frees_space(storage):
    node, before = Logs(storage, 4, 32 << 10), written_bytes()
    for _ in range(12):
        node.append(4 * MB)
        node.retain([MB, FOREVER])
        collect(storage)
    assert written_bytes() - before < 2.5 * 48 * MB
    assert space_over_live(node) < 1.6
    assert_intact(node)


@pytest.mark.slow
def test_deleting_a_topic_frees_its_space_beyond_the_budget(storage):
    node = Logs(storage, 3, 8 << 10)
    node.append(24 * MB)
    batch, gone = storage.new_batch(), node.logs.pop()
    batch.count_deleted(gone.size_bytes, is_bulk=True)
    delete_group(batch, gone.group_id)
    node.write(batch)
    storage.reclaim(Family.LOG, [group_range(gone.group_id)])
    collect(storage)
    assert space_over_live(node) < 1.15
    assert_intact(node)


@pytest.mark.slow
def test_a_nearly_full_disk_gets_all_space_back_if_copies_fit(large_files, storage):
    node = Logs(storage, 8, 4 << 10)
    node.append(8 * MB)
    node.retain([0] + [FOREVER] * 7)
    collect(storage, nearly_full(1000))
    assert space_over_live(node) > 1.1
    collect(storage, nearly_full(4 * MB))
    assert space_over_live(node) < 1.05
    assert_intact(node)


def test_no_blob_file_is_written_until_enabled_and_older_entries_are_freed_too(tmp_path):
    with closing(open_storage(tmp_path, blob_files=False)) as storage:
        node = Logs(storage, 2, 8 << 10)
        node.append(4 * MB)
        storage.flush()
        assert not list(tmp_path.glob("*.blob"))
        storage.enable_blob_files()
        node.retain([0, FOREVER])
        collect(storage)
        assert space_over_live(node) < 1.1
        assert_intact(node)


@pytest.mark.slow
@pytest.mark.parametrize("at", [0, 9, 40, 500], ids=["key length", "value length", "key", "value"])
def test_a_damaged_blob_costs_one_entry_and_its_file_goes_after_the_repair(storage, at):
    node = Logs(storage, 1, 1000)
    node.append(100_000)
    storage.flush()
    (path,) = storage.path.glob("*.blob")
    blob = list(read_blobs(path))[69]
    value, content = blob.read_value(path), bytearray(path.read_bytes())
    content[blob.position + at] ^= 1
    path.write_bytes(content)
    node.retain([30_000])
    collect(storage, nearly_full(100 * MB))

    def erase(start):
        for seconds in range(start, start + 200, 10):
            storage.collect_garbage(None, Timing(1e9 + seconds, erase_seconds=100))

    erase(0)
    with pytest.raises(StorageCorrupt):
        storage.get(Family.LOG, blob.key)
    assert find_damage(storage, 1, node.logs[0].first_index(), 100) == [70]
    batch = storage.new_batch()
    batch.put(Family.LOG, blob.key, value)
    node.write(batch)
    erase(200)
    assert path.name not in [file.name for file in storage.blob_files()]
    assert_intact(node)
