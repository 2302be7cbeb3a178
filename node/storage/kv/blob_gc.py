"""Garbage collection of blob files: when to compact the keys, and which files to rewrite.

RocksDB stores large values (here, log entries) in blob files, apart from their keys. It deletes a blob file once
compaction has dropped all its keys. To free a file that mixes deleted and live entries, the live ones must be written
again. RocksDB's own collector takes the oldest files, whatever they hold, so it rewrites long-lived entries for ever.
This collector takes the files with the most garbage. The bytes that it may rewrite are limited by a budget, which grows
as data is appended.

Files with little garbage would never be chosen. So that deleted data does leave the disk, a regular *erase pass*
rewrites every file that has any garbage; see `erase_schedule`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple, Protocol

from quorumlog.node.storage.kv.blob_files import BlobFile
from quorumlog.node.storage.kv.erase_schedule import EraseSchedule
from quorumlog.node.storage.kv.interface import FREED_BYTES_MIN, Timing, WriteBatch

_BUDGET_SHARE: Final = 0.38
"""The rewrite budget: how many bytes may be rewritten per byte appended. Each appended byte is already written twice
(to the write-ahead log and by a flush), and the target for total write amplification is 2.5.
"""
_OVERHEAD_BYTES_PER_CHANGE: Final = 150
"""Deducted from the rewrite budget for each change, to cover writing and compacting its key and headers."""
_GARBAGE_TOLERATED: Final = 0.1
_GARBAGE_MAX: Final = 0.5
"""When garbage exceeds this share of all blob data, files are rewritten even if the budget is used up."""
_FILE_GARBAGE_MIN: Final = 0.2
_FILE_GARBAGE_MIN_LOW_DISK: Final = 0.05
_FREED_PER_TABLE_BYTE: Final = 40
"""A compaction may rewrite all SST tables, so it is worthwhile once it would free this many times their size."""
_STEP_MEMTABLES: Final = 4
_DELETIONS_PER_FLUSH: Final = 512
"""Flush after this many batches with deletions, because each deleted range in a memtable slows down reads."""
_WORK_BYTES_PER_SECOND: Final = 4 << 20
"""The base rate limit for rewrites that are not urgent. Appends raise the limit, so that collection keeps up."""
_WORK_BYTES_PER_RECORD: Final = 1024
"""Charged to the rate limit for each record: handling one takes about as long as copying this many bytes."""
_WORK_PER_BYTE_APPENDED: Final = 2


class LogSizes(NamedTuple):
    """The sizes in bytes of the LOG column family, which holds the Raft log entries."""

    memtables: int
    tables: int
    blobs: int
    garbage: int
    """The part of `blobs` that no key refers to."""

    @property
    def total(self) -> int:
        """The size of the whole column family, including garbage."""
        return self.memtables + self.tables + self.blobs


class BlobStore(Protocol):
    """What the collector needs of the database."""

    path: Path

    def flush(self) -> None:
        """Flush the memtables to disk."""

    def log_sizes(self) -> LogSizes:
        """The current sizes of the LOG column family."""

    def blob_files(self) -> list[BlobFile]:
        """All blob files."""

    def compact_log(self) -> None:
        """Drop deleted and overwritten keys, and the blob files that no key refers to any more."""

    def compact_rows(self) -> None:
        """Drop the deleted rows of the INDEX, STATE and META column families."""

    def rewrite(self, file: BlobFile) -> int:
        """Write the file's readable live entries to the database again. Returns the number of records in the file."""


class _RateLimit:
    """Limits the rate of rewrites. Each rewrite adds to `debt_bytes`; elapsed time and appends pay the debt off."""

    def __init__(self) -> None:
        self.debt_bytes = 0.0
        self._now = 0.0
        self._appended_bytes = 0

    def advance(self, now: float, appended_bytes: int) -> None:
        paid_bytes = _WORK_BYTES_PER_SECOND * max(0.0, now - self._now)
        paid_bytes += _WORK_PER_BYTE_APPENDED * (appended_bytes - self._appended_bytes)
        # A negative debt is unused allowance. Discard it after a pause of a second, so that it cannot build up.
        unused_bytes = min(self.debt_bytes, 0.0) if now - self._now >= 1 else 0.0
        self.debt_bytes -= unused_bytes + (paid_bytes if self._now else 0.0)
        self._now = now
        self._appended_bytes = appended_bytes

    def charge(self, size_bytes: int, records: int) -> None:
        """Add a rewrite's cost to the debt, unless there is a debt already.

        A rewrite that runs despite a debt is urgent, and does not count against the rate limit.
        """
        if self.debt_bytes <= 0:
            self.debt_bytes += size_bytes + _WORK_BYTES_PER_RECORD * records


class BlobCollector:
    """Schedules blob garbage collection. The writing thread calls `on_write`; one other thread calls the rest."""

    def __init__(self, store: BlobStore, memtable_bytes: int) -> None:
        self._store = store
        self._memtable_bytes = memtable_bytes
        # Only the writing thread changes `_earned`, `_appended`, `_deleted` and `_deletions`.
        self._earned = 0.0
        self._appended = 0
        self._deleted = 0
        self._deletions = 0
        self._deletions_at_flush = 0
        self._spent = -_BUDGET_SHARE * store.log_sizes().blobs  # the budget is not stored, and starts full
        self._deleted_at_compaction = 0
        self._rewritten_bytes = 0
        self._compacted = False  # garbage left by an earlier process is unknown until the first compaction
        # Files that were rewritten but may still exist. One with a damaged entry remains until the entry is repaired.
        self._rewritten: set[str] = set()
        self._candidates: list[BlobFile] | None = None
        self._idle_at: tuple[int, int, int | None] | None = None
        self._rate = _RateLimit()
        self._schedule = EraseSchedule(store.path, small_bytes=2 * memtable_bytes)

    def on_write(self, batch: WriteBatch) -> None:
        """Count a written batch's appended and deleted bytes, and add to the rewrite budget."""
        earned = _BUDGET_SHARE * batch.size_bytes() - _OVERHEAD_BYTES_PER_CHANGE * len(batch.changes)
        if earned > 0:
            self._earned += earned
        self._appended += batch.size_bytes()
        if deleted_bytes := batch.deleted_log_bytes + batch.removed_replica_bytes:
            self._deleted += deleted_bytes
            self._deletions += 1
        # Grant extra budget, so that a deleted topic's space is freed even if no more appends earn any.
        if batch.removed_replica_bytes:
            self._earned += batch.removed_replica_bytes / _FILE_GARBAGE_MIN

    def step(self, room_bytes: int | None, timing: Timing | None) -> bool:
        """Compact and rewrite a little, as `Storage.collect_garbage` describes. Return whether to call again."""
        erasing = False
        if timing is not None:
            self._rate.advance(timing.now, self._appended)
            erasing = self._erase_some(room_bytes, timing)
        unit = self._memtable_bytes
        state = (self._deleted, int(self._earned) // unit, None if room_bytes is None else room_bytes // unit)
        if state == self._idle_at:
            # Nothing has changed since the last step. Do not query RocksDB's sizes, which would take its mutex.
            return erasing
        if self._compaction_due(room_bytes):
            self._compact()
        elif self._deletions - self._deletions_at_flush >= _DELETIONS_PER_FLUSH:
            self._deletions_at_flush = self._deletions
            self._store.flush()
        self._idle_at = state
        if busy := self._rewrite_some(room_bytes, paced=timing is not None):
            self._idle_at = None
        return busy or erasing

    def _compact(self) -> None:
        self._deleted_at_compaction, self._deletions_at_flush, self._rewritten_bytes = self._deleted, self._deletions, 0
        self._compacted = True
        self._candidates = None
        self._idle_at = None
        self._store.compact_log()

    def _compaction_due(self, room_bytes: int | None) -> bool:
        sizes = self._store.log_sizes()
        freed = self._deleted - self._deleted_at_compaction + self._rewritten_bytes
        if room_bytes is not None:
            return freed > 0 or (not self._compacted and room_bytes > 2 * _STEP_MEMTABLES * self._memtable_bytes)
        worthwhile = max(_STEP_MEMTABLES * self._memtable_bytes, _FREED_PER_TABLE_BYTE * sizes.tables)
        return freed > max(FREED_BYTES_MIN, min(worthwhile, sizes.total // 8))

    def _rewrite_some(self, room_bytes: int | None, *, paced: bool) -> bool:
        low_disk = room_bytes is not None
        if self._candidates is None:
            self._candidates = self._store.blob_files()
            self._rewritten &= {file.name for file in self._candidates}
        self._candidates = [file for file in self._candidates if file.name not in self._rewritten]
        # Add a fixed amount to each file's garbage, so that small files (from flushes of partly filled memtables) are
        # merged once there are many.
        per_file = 0 if low_disk else self._memtable_bytes // 256
        share_min = _FILE_GARBAGE_MIN_LOW_DISK if low_disk else _FILE_GARBAGE_MIN

        def share(file: BlobFile) -> float:
            return (file.garbage_bytes + per_file) / (file.record_bytes + per_file)

        self._candidates.sort(key=share)
        garbage = sum(file.garbage_bytes + per_file for file in self._candidates)
        sizes = self._store.log_sizes()
        live = sizes.blobs - sizes.garbage
        # Cap the unspent budget at the cost of rewriting all blob files once.
        self._spent = max(self._spent, self._earned - sizes.blobs)
        copied = 0
        while self._candidates and copied < _STEP_MEMTABLES * self._memtable_bytes:
            overall = garbage / (garbage + live) if garbage > self._memtable_bytes else 0.0
            wanted = overall > (_GARBAGE_TOLERATED if self._spent < self._earned else _GARBAGE_MAX)
            file = self._candidates[-1]
            cost = file.live_bytes
            if not (wanted or low_disk) or share(file) < share_min:
                break
            if not self._fits(copied + cost, room_bytes):
                break
            if paced and self._rate.debt_bytes > 0 and not low_disk and overall <= _GARBAGE_MAX:
                self._idle_at = None
                break
            self._rewrite(self._candidates.pop())
            garbage -= file.garbage_bytes + per_file
            copied += max(cost, file.record_bytes // 8)  # reading takes time too
        return copied > 0

    def _fits(self, copy_bytes: int, room_bytes: int | None) -> bool:
        """Whether the disk has room to copy this much. A copy takes space before the original is freed, and a write
        that fails on a full disk stops the node.
        """
        return room_bytes is None or 2 * copy_bytes + self._store.log_sizes().memtables <= room_bytes

    def _rewrite(self, file: BlobFile) -> None:
        self._rewritten.add(file.name)
        if records := self._store.rewrite(file):  # 0 if RocksDB has deleted the file meanwhile
            self._rate.charge(max(file.live_bytes, file.record_bytes // 8), records)
            self._rewritten_bytes += file.record_bytes
            if self._spent < self._earned:
                self._spent += file.live_bytes

    def _erase_some(self, room_bytes: int | None, timing: Timing) -> bool:
        """Take one step of an erase pass, if one is due. Returns whether it did."""
        schedule = self._schedule
        store = self._store
        if (deleted := self._deleted) != schedule.deleted_bytes:
            sizes = store.log_sizes()
            garbage_bytes = sizes.garbage + deleted - self._deleted_at_compaction + self._rewritten_bytes
            schedule.on_deleted(timing.now, deleted, garbage_bytes, sizes.total - garbage_bytes)
        if schedule.is_due(timing) and self._fits(_STEP_MEMTABLES * self._memtable_bytes, room_bytes):
            self._compact()
            store.compact_rows()
            # Rewritten files that survived the compaction could not be read in full, so try them again.
            self._rewritten.clear()
            schedule.begin(timing, [file for file in store.blob_files() if file.garbage_bytes])
        elif schedule.files_left is None:
            return False
        elif not schedule.files_left:
            if self._rewritten_bytes:
                self._compact()
            # A file with a damaged entry cannot be freed until that entry is repaired and a compaction has run. The
            # file still holds deleted records, so another pass is needed.
            schedule.finish(garbage_left=any(file.name in self._rewritten for file in store.blob_files()))
        elif self._rate.debt_bytes <= 0 or schedule.is_behind(timing.now):
            return self._erase_last(schedule.files_left, room_bytes)
        else:
            return False
        return True

    def _erase_last(self, files: list[BlobFile], room_bytes: int | None) -> bool:
        """Rewrite the last file and take it off the list. Returns False if it has to wait for disk space."""
        if not self._fits(files[-1].live_bytes, room_bytes):
            return False
        if (file := files.pop()).name not in self._rewritten:
            self._rewrite(file)
            # Rewritten files keep their disk space until a compaction, so compact during the pass too.
            if self._compaction_due(room_bytes):
                self._compact()
        return True
