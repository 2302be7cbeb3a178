"""Opens a database, and checks its blob files."""

import os

import pytest

from quorumlog.node.storage.kv.interface import DiskSpace
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.kv.rocks_options import MemoryBudget
from quorumlog.node.storage.log.reads import find_damage
from tests.bench.storage import MB

linux = pytest.mark.skipif(not os.path.exists("/proc/self/io"), reason="reads /proc")


def open_storage(path, blob_files=True):
    storage = RocksStorage(path, memory=MemoryBudget(log_memtable_bytes=MB))
    storage.begin_compaction()
    if blob_files:
        storage.enable_blob_files()
    return storage


def nearly_full(free_bytes):
    return DiskSpace(free_bytes, total_bytes=1 << 40, reserve_bytes=0)


def space_over_live(node):
    return node.storage.size_bytes() / sum(log.size_bytes for log in node.logs)


def assert_intact(node):
    for log in node.logs:
        assert find_damage(node.storage, log.group_id, log.first_index(), log.last_index()) == []
