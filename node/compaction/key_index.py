"""The stored index from each key of a partition to its latest record. These functions can run in a thread.

A row is stored under a hash of the key, because RocksDB copies keys into its manifest, which no erase pass rewrites.
Its value is a `Record` without the key. A large record is read from the log: its row has no value, only the offset
and, in place of the leader epoch, the index of its Raft entry.

A key may be in several partitions of a topic. From feature level 12, their indexes hold what is needed to find the
newest record: each row begins with an append time, and tombstones have rows.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import replace
from hashlib import blake2b
from struct import Struct
from typing import Final, NamedTuple

from quorumlog.common.append_times import AppendTimes, append_times_of
from quorumlog.node.compaction.cleaner import end_of
from quorumlog.node.storage.kv.interface import Family, Storage, WriteBatch
from quorumlog.node.storage.kv.keys import IndexRow, index_prefix
from quorumlog.node.storage.log.batches import entry_to_wire
from quorumlog.node.storage.log.reads import ReadPlan, read_records
from quorumlog.node.transactions.partition import AbortedRanges
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import BatchLimits
from quorumlog.proto.murmur2 import partitions_of_keys
from quorumlog.proto.rows import NO_RECORD, BatchRows, SerializedRows
from quorumlog.raft import Entry

COPY_BYTES_MAX: Final = 1024
"""A record up to this size is copied into its row. Finding it among the thousands of its batch costs much more."""
STEP_RECORDS: Final = 2048
"""The most records that one step adds, and the most rows that it sweeps. The event loop writes them."""

_PROGRESS: Final = Struct(">qqqQ")
_DATED_PROGRESS: Final = Struct(">qqqQI?q")
_DATE: Final = Struct(">xq?")
"""A zero byte, which begins no Protobuf message; the append time; whether the record is a tombstone."""
_ABSENT: Final = pb.Record(offset=NO_RECORD)


class IndexProgress(NamedTuple):
    """How far an index has come. It is written in one batch with the rows, so a crash cannot separate them."""

    offset: int
    """The records below this offset are indexed."""
    compacted_at_start: int
    """The compacted offset when the index began. Each key occurs only once below it."""
    swept_below: int
    """No row is left for a record below this offset."""
    term: int
    """The Raft term when the index began."""
    partitions: int = 0
    """The topic's partition count when the index began; 0 if its rows have no append times."""
    has_misplaced_keys: bool = False
    """Whether it has seen a key that the default partitioner puts elsewhere among that many partitions."""
    tombstones_swept_below: int = 0

    def pack(self) -> bytes:
        """The stored row."""
        return _DATED_PROGRESS.pack(*self) if self.partitions else _PROGRESS.pack(*self[:4])


class RemovedBelow(NamedTuple):
    """The offsets below which the log has no records, and no tombstones."""

    records_below: int
    tombstones_below: int
    kept_tombstones: frozenset[int] = frozenset()
    """The offsets of the exceptions."""


class Row(NamedTuple):
    """The latest record of a key. For a deleted key, its offset is NO_RECORD and the time is the tombstone's."""

    record: pb.Record
    appended_ms: int = 0
    """0 if not known."""


def read_progress(storage: Storage, group_id: int) -> IndexProgress | None:
    """Return None if the partition has no index. Raises StorageCorrupt."""
    (row,) = storage.get_many(Family.INDEX, [index_prefix(group_id, IndexRow.KEY_PROGRESS)])
    layouts = (one for one in (_PROGRESS, _DATED_PROGRESS) if row is not None and len(row) == one.size)
    return next((IndexProgress(*layout.unpack(row or b"")) for layout in layouts), None)


def row_key(prefix: bytes, key: bytes) -> bytes:
    """Where a record key is stored. `prefix` is that of the partition's KEY rows."""
    return prefix + blake2b(key, digest_size=16).digest()


def read_rows(storage: Storage, row_keys: Sequence[bytes], removed: RemovedBelow) -> list[Row]:
    """Return one row for each key; with NO_RECORD if it is absent, deleted or expired. Raises StorageCorrupt."""
    return [(row and _decode(row, removed)) or Row(_ABSENT) for row in storage.get_many(Family.INDEX, row_keys)]


def _decode(row: bytes, removed: RemovedBelow) -> Row | None:
    """None if the log no longer has the record."""
    is_dated = row.startswith(b"\0")
    appended_ms, is_tombstone = _DATE.unpack_from(row) if is_dated else (0, False)
    record = pb.Record.FromString(row[_DATE.size :] if is_dated else row)
    expires = is_tombstone and record.offset not in removed.kept_tombstones
    if record.offset < removed.records_below or (expires and record.offset < removed.tombstones_below):
        return None
    return Row(_ABSENT if is_tombstone else record, appended_ms)


def read_large(storage: Storage, plan: ReadPlan, row: pb.Record, limits: BatchLimits) -> pb.Record | None:
    """Return the record of a row, if the log has it. Raises StorageCorrupt, BatchInvalid."""
    if not plan.segments:  # compaction has not moved it
        plan = replace(plan, first_index=row.leader_epoch, last_index=row.leader_epoch)
    for entry in read_records(storage, plan):
        rows = BatchRows(entry_to_wire(entry), limits)
        if plan.offset in rows.offsets:
            position = rows.offsets.index(plan.offset)
            return rows.decode(position, position + 1)[0]
    return None


class Step:
    """A bounded change to one index. It touches nothing that the event loop changes."""

    def __init__(self, group_id: int, partition: int, progress: IndexProgress) -> None:
        self.progress = progress
        self.batch = WriteBatch()
        self.rows: dict[bytes, bytes | None] = {}
        """The changed rows; None for a deleted one."""
        self._keys: list[bytes] = []
        """The keys of the added records."""
        self._partition = partition
        self._prefix = index_prefix(group_id, IndexRow.KEY)
        self._progress_key = index_prefix(group_id, IndexRow.KEY_PROGRESS)

    def sweep(self, storage: Storage, after: bytes, removed: RemovedBelow) -> bytes:
        """Delete the expired rows among the next ones. Returns the last key seen, or b"" at the end.

        Call it before `add`. Raises StorageCorrupt.
        """
        rows = storage.scan(Family.INDEX, (after or self._prefix) + b"\0", self._progress_key, limit=STEP_RECORDS)
        for key, row in rows:
            if _decode(row, removed) is None:
                self.rows[key] = None
                self.batch.deleted_log_bytes += len(key) + len(row)  # so that an erase pass follows
        if len(rows) == STEP_RECORDS:
            return rows[-1][0]
        self.progress = self.progress._replace(
            swept_below=removed.records_below, tombstones_swept_below=removed.tombstones_below
        )
        return b""

    def add(self, entries: Iterable[Entry], aborted: AbortedRanges, limits: BatchLimits, merged_end: int = 0) -> None:
        """Index the next records. Raises BatchInvalid, and keeps those before that batch.

        The batches below `merged_end` come from compaction.
        """
        left = STEP_RECORDS
        for entry in entries:
            end = end_of(batch := entry_to_wire(entry))
            if not aborted.hides(batch, batch.base_offset):
                opened = BatchRows(batch, limits)
                start = bisect_left(opened.offsets, self.progress.offset)
                if (stop := min(batch.count, start + left)) < batch.count:
                    end = opened.offsets[stop]
                times = append_times_of(batch, compacted=end <= merged_end)
                self._add_records(opened.serialize(start, stop), opened.offsets[start:stop], entry.index, times)
                left -= stop - start
            self.progress = self.progress._replace(offset=end)
            if not left:
                return

    def _add_records(self, records: SerializedRows, offsets: Sequence[int], index: int, times: AppendTimes) -> None:
        is_dated = self.progress.partitions > 0
        dates_ms = {timestamp_ms: times.of_record(timestamp_ms) for timestamp_ms in set(records.timestamps_ms)}
        for offset, key, is_tombstone, timestamp_ms, serialized in zip(offsets, *records, strict=True):
            if key is None:
                continue
            self._keys.append(key)
            row = serialized
            if is_tombstone:
                row = pb.Record(offset=offset).SerializeToString()
            elif len(row) > COPY_BYTES_MAX:
                row = pb.Record(offset=offset, leader_epoch=index).SerializeToString()
            if is_dated:
                row = _DATE.pack(dates_ms[timestamp_ms], is_tombstone) + row
            self.rows[row_key(self._prefix, key)] = None if is_tombstone and not is_dated else row

    def finish(self) -> None:
        """Put the rows and the progress into `batch`."""
        partitions = self.progress.partitions
        if partitions and not self.progress.has_misplaced_keys:
            elsewhere = set(partitions_of_keys(self._keys, partitions).values()) - {self._partition}
            self.progress = self.progress._replace(has_misplaced_keys=bool(elsewhere))
        for key, row in self.rows.items():
            if row is None:
                self.batch.delete(Family.INDEX, key)
            else:
                self.batch.put(Family.INDEX, key, row)
        self.batch.put(Family.INDEX, self._progress_key, self.progress.pack())
