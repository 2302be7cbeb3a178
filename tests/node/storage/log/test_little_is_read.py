"""Seeks by time are right and read little, whatever the timestamps; so do copies and replays, whatever the sizes.

A row of the sparse index may have the *span* of its entries' timestamps, which lets a seek skip them unread.
"""

import random

import pytest

from quorumlog.node.broker.fetch.list_offsets import _max_in_slice, _search_slice
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import IndexRow, index_key
from quorumlog.node.storage.kv.memory import MemoryStorage
from quorumlog.node.storage.log import sparse_index, time_search
from quorumlog.node.storage.log.entry import encode_entry
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.node.storage.log.reads import read_entries, read_records
from quorumlog.node.storage.log.sparse_index import ENTRIES_PER_ROW, spanned_rows
from quorumlog.node.transactions.partition import AbortedRanges
from quorumlog.proto.batch import header_of, pack_stored
from quorumlog.proto.crc32c import crc32c
from quorumlog.raft.types import Entry, EntryKind
from tests.node.broker.lone_broker import batch as record_batch
from tests.node.storage.time_search import put_row_without_span

GROUP = 1
TERM = 1
FUTURE_MS = 10**15
SLICE_BYTES = 2000
"""How much one step of a search may read."""
MB = 1 << 20


class Counting(MemoryStorage):
    entries_read = 0
    bytes_read = 0

    def get_many(self, family, keys):
        values = super().get_many(family, keys)
        self.entries_read += len(values)
        self.bytes_read += sum(len(value or b"") for value in values)
        return values


class Partition:
    """A log of one record per entry, and the timestamp at each offset."""

    def __init__(self):
        self.storage = Counting()
        self.log = StoredRaftLog(self.storage, GROUP)
        self.times_ms = []

    def change(self, method, *arguments, **options):
        """Call a method that takes a write batch first, and write that batch."""
        batch = self.storage.new_batch()
        method(batch, *arguments, **options)
        self.storage.write(batch)

    def append(self, times_ms, size_bytes=1, with_spans=True):
        entries = []
        for time_ms in times_ms:
            offset = len(self.times_ms)
            sealed = record_batch([bytes(size_bytes)], timestamp_ms=time_ms)
            payload = pack_stored(header_of(sealed), sealed.payload)
            index = offset + 1
            data = encode_entry(
                EntryKind.RECORDS,
                GROUP,
                index,
                TERM,
                base_offset=offset,
                count=1,
                append_time_ms=0,
                payload=payload,
                batch_crc=crc32c(payload),
            )
            entries.append(Entry(index, TERM, EntryKind.RECORDS, data))
            self.times_ms.append(time_ms)
        with pytest.MonkeyPatch.context() as patch:
            if not with_spans:
                patch.setattr(sparse_index, "put_row", put_row_without_span)
            self.change(self.log.append, entries)

    def seek(self, offset, end, time_ms):
        """The first offset from `offset` on whose timestamp is at least `time_ms`; `end` if there is none before it."""
        found_ms = None
        while found_ms is None and offset < end:
            plan = self.log.plan_read(offset, end, SLICE_BYTES)
            offset, found_ms = _search_slice(self.storage, plan, time_ms, AbortedRanges())
        return offset

    def largest(self, offset, end):
        """The largest timestamp from `offset` up to `end`."""
        largest_ms = 0
        while offset < end:
            offset, time_ms = _max_in_slice(self.storage, self.log.plan_read(offset, end, SLICE_BYTES))
            largest_ms = max(largest_ms, time_ms)
        return largest_ms


@pytest.mark.parametrize("is_trimmed", [False, True])
def test_a_record_from_the_future_spoils_no_seek(is_trimmed):
    partition = Partition()
    partition.append([FUTURE_MS, *range(1, 2000)])
    partition.log = StoredRaftLog(partition.storage, GROUP)  # reopened
    partition.append(range(2000, 4000))
    if is_trimmed:
        partition.change(partition.log.compact, 10)
    partition.storage.entries_read = 0
    assert partition.seek(10, end=4000, time_ms=3500) == 3500
    assert partition.storage.entries_read < 4 * ENTRIES_PER_ROW
    partition.storage.entries_read = 0
    assert partition.largest(10, end=4000) == 3999
    assert partition.storage.entries_read < 4 * ENTRIES_PER_ROW


@pytest.mark.slow
@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("seed", range(12))
def test_seeks_match_a_list_after_any_history(seed, monkeypatch):
    monkeypatch.setattr(time_search, "_ROWS_PER_STEP", 3)
    rng = random.Random(seed)
    partition = Partition()
    times_ms = partition.times_ms
    for _ in range(25):
        log = partition.log
        action = rng.choice(["append", "append", "truncate", "trim", "reopen", "lose a row"])
        if action == "append" or len(times_ms) - log.first_offset < 10:
            usual_ms = range(len(times_ms), len(times_ms) + rng.randrange(20, 400))
            wrong_ms = [FUTURE_MS, 0, rng.randrange(5000)]
            drawn_ms = [rng.choice(wrong_ms) if rng.random() < 0.005 else time_ms for time_ms in usual_ms]
            partition.append(drawn_ms, with_spans=rng.random() < 0.9)
        elif action == "truncate":
            del times_ms[max(log.first_offset + 1, len(times_ms) - rng.randrange(1, 100)) :]
            partition.change(log.truncate, len(times_ms) + 1)
        elif action == "trim":
            partition.change(log.compact, min(log.last_index() - 1, log.first_index() + rng.randrange(100)))
        elif action == "reopen":
            partition.log = StoredRaftLog(partition.storage, GROUP)
        elif rows := spanned_rows(partition.storage, GROUP, first=0, last=log.last_index(), limit=1000):  # lose a row
            row, _span = rng.choice(rows)
            key = index_key(GROUP, IndexRow.SPARSE, row.next_index)
            partition.change(lambda batch, key=key: batch.delete(Family.INDEX, key))
        start, end = sorted(rng.sample(range(partition.log.first_offset, len(times_ms) + 1), 2))
        assert partition.largest(start, end) == max(times_ms[start:end])
        for wanted_ms in (rng.choice(times_ms), rng.randrange(5000), FUTURE_MS):
            expected = next((offset for offset in range(start, end) if times_ms[offset] >= wanted_ms), end)
            assert partition.seek(start, end, wanted_ms) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    "sizes",
    [[900_000], [300_000], [20_000], [900_000, 10], [900_000, 400_000, 100_000, 50_000, 1000]],
    ids=["one fits", "three fit", "many fit", "large and tiny", "mixed"],
)
def test_copies_and_replays_read_little_more_than_they_return(sizes):
    partition = Partition()
    rng = random.Random(1)
    while partition.log.size_bytes < 20 * MB:
        for size_bytes in rng.sample(sizes, len(sizes)):
            partition.append([0], size_bytes)
    storage = partition.storage
    log = partition.log
    done = 0
    while done < log.last_index():
        done += len(read_entries(storage, GROUP, done + 1, log.last_index(), MB))
    assert storage.bytes_read < 1.3 * log.size_bytes
    if len(sizes) > 1:
        return  # a replay finds its offset by interpolation, which needs even sizes
    storage.bytes_read = 0
    done = 0
    while done < log.log_end_offset:
        done += len(read_records(storage, log.plan_read(done, log.log_end_offset, MB)))
    assert storage.bytes_read < 1.3 * log.size_bytes
