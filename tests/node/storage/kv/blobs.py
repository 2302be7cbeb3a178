"""Opens a database, and checks its blob files."""

import os
import shutil
from contextlib import suppress

import pytest

from dev.bench.storage import MB
from quorumlog.node.storage.kv.interface import DiskSpace
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.kv.rocks_options import MemoryBudget
from quorumlog.node.storage.log.reads import find_damage

linux = pytest.mark.skipif(not os.path.exists("/proc/self/io"), reason="reads /proc")


def open_storage(path, blob_files=True):
    storage = RocksStorage(path, memory=MemoryBudget(log_memtable_bytes=MB))
    storage.begin_compaction()
    if blob_files:
        storage.enable_blob_files()
    return storage


def collect(storage, disk=None):
    """Collect garbage until the storage has no further step to take."""
    while storage.collect_garbage(disk):
        pass


def crash_image(storage, folder):
    """What a killed process leaves. RocksDB's threads may be at work, so copy until nothing changed meanwhile."""

    def listing():
        return {file.name: file.stat().st_size for file in storage.path.iterdir()}

    while True:
        shutil.rmtree(folder, ignore_errors=True)
        with suppress(OSError):
            before = listing()
            shutil.copytree(storage.path, folder / "db")
            if listing() == before:
                return folder / "db"


def nearly_full(free_bytes):
    """A disk of 1 TiB with only so much free."""
    return DiskSpace(free_bytes, total_bytes=1 << 40, reserve_bytes=0)


def space_over_live(node):
    """The database's size divided by that of its logs: about 1 without garbage. `node` is a `Logs`."""
    return node.storage.size_bytes() / sum(log.size_bytes for log in node.logs)


def assert_intact(node):
    for log in node.logs:
        assert find_damage(node.storage, log.group_id, log.first_index(), log.last_index()) == []
