"""What the block cache has to hold for reads of old entries to be cheap."""

from pathlib import Path

import pytest

from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.node.storage.kv.rocks import RocksStorage
from quorumlog.node.storage.kv.rocks_options import MemoryBudget

pytestmark = pytest.mark.slow

IO_COUNTS = Path("/proc/self/io")
ENTRIES = 240_000
"""Of one small record each: so many fill a table."""
ENTRY = bytes(125)


def bytes_read() -> int:
    return int(IO_COUNTS.read_text().split()[1])


def write_table(storage: RocksStorage, indexes: range) -> None:
    batch = storage.new_batch()
    for index in indexes:
        batch.put(Family.LOG, log_key(7, index), ENTRY)
    storage.write(batch)
    storage.flush()


@pytest.mark.skipif(not IO_COUNTS.exists(), reason="only Linux counts what a process reads")
def test_the_filter_of_a_table_of_small_entries_is_not_read_again_and_again(tmp_path: Path) -> None:
    storage = RocksStorage(tmp_path / "db", memory=MemoryBudget(log_memtable_bytes=64 << 20))
    write_table(storage, range(1))  # the filter of the oldest table is not asked
    write_table(storage, range(1, ENTRIES))
    storage.close()
    storage = RocksStorage(tmp_path / "db")  # with smaller memtables the filter is not pinned, as below level 0
    before = bytes_read()
    for first in range(1, 8192, 256):
        assert all(storage.get_many(Family.LOG, [log_key(7, index) for index in range(first, first + 256)]))
    read_bytes = bytes_read() - before
    storage.close()
    assert read_bytes < 4 * 8192 * len(ENTRY)
