"""Garbage collection of blob files: when to compact the keys, and which files to rewrite.

RocksDB deletes a blob file once compaction has dropped all its keys. A file that mixes expired and live entries is
freed by writing the live ones again. RocksDB's own collector takes the oldest files, whatever they hold, so it rewrites
long-lived entries for ever. This one takes the files with the most garbage, within a budget.
"""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol

from quorumlog.node.storage.kv.blob_files import BlobFile
from quorumlog.node.storage.kv.interface import WriteBatch

_BUDGET_SHARE: Final = 0.38
"""Bytes that may be rewritten per byte appended. Write-ahead log and flush take 2, and the target is 2.5 in all."""
_OVERHEAD_BYTES_PER_CHANGE: Final = 150
"""Keys, headers and their compaction come out of the same budget."""
_GARBAGE_TOLERATED: Final = 0.1
_GARBAGE_MAX: Final = 0.5
"""Above this share of all files the budget is ignored."""
_FILE_GARBAGE_MIN: Final = 0.2
_FILE_GARBAGE_MIN_LOW_DISK: Final = 0.05
_FREED_PER_TABLE_BYTE: Final = 40
"""A compaction may rewrite all tables, so it waits until it frees this many times their size."""
_STEP_MEMTABLES: Final = 4


class LogSizes(NamedTuple):
    """Bytes of the LOG family."""

    memtables: int
    tables: int
    blobs: int
    garbage: int
    """The part of `blobs` that no key refers to."""


class BlobStore(Protocol):
    """What the collector needs of the database."""

    def log_sizes(self) -> LogSizes:
        """The current sizes."""

    def blob_files(self) -> list[BlobFile]:
        """All blob files."""

    def compact_log(self) -> None:
        """Drop deleted and overwritten keys, and the blob files that are left without any."""

    def rewrite(self, file: BlobFile) -> None:
        """Write the live entries of a file again, as far as they can be read."""


class BlobCollector:
    """Schedules blob garbage collection. The writing thread calls `on_write`; one other thread calls the rest."""

    def __init__(self, store: BlobStore, memtable_bytes: int) -> None:
        self._store = store
        self._memtable_bytes = memtable_bytes
        self._earned = 0.0  # these two belong to the writing thread
        self._deleted = 0
        self._spent = -_BUDGET_SHARE * store.log_sizes().blobs  # the budget is not stored, and starts full
        self._deleted_at_compaction = 0
        self._rewritten_bytes = 0
        self._compacted = False  # garbage left by an earlier process is unknown until the first compaction
        self._rewritten: set[str] = set()  # a file with a damaged entry stays until that is repaired
        self._candidates: list[BlobFile] | None = None
        self._idle_at: tuple[int, int, int | None] | None = None

    def on_write(self, batch: WriteBatch) -> None:
        """Account for a batch that was written."""
        earned = _BUDGET_SHARE * batch.size_bytes() - _OVERHEAD_BYTES_PER_CHANGE * len(batch.changes)
        if earned > 0:
            self._earned += earned
        self._deleted += batch.deleted_log_bytes
        if batch.removed_replica_bytes:  # a deleted topic's space is expected back even if nothing more is appended
            self._earned += batch.removed_replica_bytes / _FILE_GARBAGE_MIN

    def on_reclaimed(self) -> None:
        """Drop cached decisions, because `Storage.reclaim` has compacted keys."""
        self._candidates = self._idle_at = None

    def step(self, room_bytes: int | None) -> bool:
        """Compact and rewrite a little, as `Storage.collect_garbage` describes. Return whether to call again."""
        unit = self._memtable_bytes
        state = (self._deleted, int(self._earned) // unit, None if room_bytes is None else room_bytes // unit)
        if state == self._idle_at:
            return False  # RocksDB answers under its mutex, so an idle node does not ask
        if self._compaction_due(room_bytes):
            self._deleted_at_compaction, self._rewritten_bytes = self._deleted, 0
            self._compacted, self._candidates = True, None
            self._store.compact_log()
        busy = self._rewrite_some(room_bytes)
        self._idle_at = None if busy else state
        return busy

    def _compaction_due(self, room_bytes: int | None) -> bool:
        sizes = self._store.log_sizes()
        freed = self._deleted - self._deleted_at_compaction + self._rewritten_bytes
        if room_bytes is not None:
            return freed > 0 or (not self._compacted and room_bytes > 2 * _STEP_MEMTABLES * self._memtable_bytes)
        total = sizes.memtables + sizes.tables + sizes.blobs
        worthwhile = max(_STEP_MEMTABLES * self._memtable_bytes, _FREED_PER_TABLE_BYTE * sizes.tables)
        return freed > (min(worthwhile, total // 8) if self._compacted else 0)

    def _rewrite_some(self, room_bytes: int | None) -> bool:
        low_disk = room_bytes is not None
        if self._candidates is None:
            files = self._store.blob_files()
            self._rewritten &= {file.name for file in files}
            self._candidates = [file for file in files if file.name not in self._rewritten]
        # Each file counts as some garbage, so that the small files of early flushes are merged when there are many.
        per_file = 0 if low_disk else self._memtable_bytes // 256
        share_min = _FILE_GARBAGE_MIN_LOW_DISK if low_disk else _FILE_GARBAGE_MIN

        def share(file: BlobFile) -> float:
            return (file.garbage_bytes + per_file) / (file.record_bytes + per_file)

        self._candidates.sort(key=share)
        garbage = sum(file.garbage_bytes + per_file for file in self._candidates)
        sizes = self._store.log_sizes()
        live = sizes.blobs - sizes.garbage
        self._spent = max(self._spent, self._earned - sizes.blobs)  # at most one full rewrite is saved up
        copied = 0
        while self._candidates and copied < _STEP_MEMTABLES * self._memtable_bytes:
            overall = garbage / (garbage + live) if garbage > self._memtable_bytes else 0.0
            wanted = overall > (_GARBAGE_TOLERATED if self._spent < self._earned else _GARBAGE_MAX)
            file = self._candidates[-1]
            cost = file.record_bytes - file.garbage_bytes
            if not (wanted or low_disk) or share(file) < share_min:
                break
            if room_bytes is not None and 2 * (copied + cost) + sizes.memtables > room_bytes:
                break  # copies take space before they free any, and a failed write ends the node
            self._store.rewrite(self._candidates.pop())
            self._rewritten.add(file.name)
            self._rewritten_bytes += file.record_bytes
            garbage -= file.garbage_bytes + per_file
            copied += max(cost, file.record_bytes // 8)  # reading takes time too
            if self._spent < self._earned:
                self._spent += cost
        return copied > 0
