"""Garbage collection of blob files: when to compact the keys, and which files to rewrite.

RocksDB stores large values (here, log entries) in blob files, apart from their keys. It deletes a blob file once
compaction has dropped all its keys. To free a file that mixes deleted and live entries, the live ones must be written
again. RocksDB's own collector takes the oldest files, whatever they hold, so it rewrites long-lived entries for ever.
This collector takes the files with the most garbage. The bytes that it may rewrite are limited by a budget, which grows
as data is appended.

After a bulk deletion (see `bulk_deletions`), and on a disk that is filling up, the collector *hurries*: it ignores the
budget, takes files with less garbage, and compacts as soon as that frees them.

Files with little garbage would never be chosen. So that deleted data does leave the disk, a regular *erase pass*
rewrites every file that has any garbage; see `erase_schedule`.
"""

from enum import IntEnum
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from quorumlog.node.storage.kv.blob_files import BlobFile
from quorumlog.node.storage.kv.bulk_deletions import BulkDeletions
from quorumlog.node.storage.kv.erase_schedule import EraseSchedule
from quorumlog.node.storage.kv.interface import FREED_BYTES_MIN, DiskSpace, NextStep, Timing, WriteBatch

_BUDGET_SHARE: Final = 0.38
"""The rewrite budget: how many bytes may be rewritten per byte appended. Each appended byte is already written twice
(to the write-ahead log and by a flush), and the target for total write amplification is 2.5.
"""
_DEBT_SHARE_MAX: Final = 0.1
"""Urgent rewrites may overdraw the budget. Later appends pay back at most this share of the size of all blob files."""
_OVERHEAD_BYTES_PER_CHANGE: Final = 150
"""Deducted from the rewrite budget for each change, to cover writing and compacting its key and headers."""
_GARBAGE_TOLERATED: Final = 0.2
"""Up to this share of all blob data, garbage waits for retention to empty its files."""
_GARBAGE_MAX: Final = 0.5
"""When garbage exceeds this share of all blob data, files are rewritten even if the budget is used up."""
_FILE_GARBAGE_MIN: Final = 0.2
"""A file is rewritten only if at least this share of it is garbage."""
_FILE_GARBAGE_MIN_HURRIED: Final = 0.05
_FILE_GARBAGE_MIN_FULL_DISK: Final = 0.01
_FREE_SHARE_WORTH_HURRYING: Final = 0.02
"""A filling disk is a reason to hurry only if the garbage would add this share to its free space. It may be filled by
other programs.
"""
_MARGIN_BYTES: Final = 512 << 20
"""A disk is nearly full when its free space above the reserve is less than this plus twice the size of the tables."""
_AMPLE_DISK: Final = DiskSpace(free_bytes=1 << 62, total_bytes=1 << 62, reserve_bytes=0)
_FREED_PER_TABLE_BYTE: Final = 40
"""A compaction may rewrite all SST tables, so it is worthwhile once it would free this many times their size."""
_BATCH_MEMTABLES: Final = 4
"""Unless space is short, a compaction waits until it frees at least this many memtables' worth."""
_STEPS_PER_MEMTABLE: Final = 8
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


class Rewrite(NamedTuple):
    """What the rewrite of a blob file has done."""

    records: int
    """How many records the file has; 0 if RocksDB has deleted it meanwhile."""
    recopied_bytes: int
    """The size of the copied records whose current values were in other files. Those files now have as much more
    garbage. This happens to a file that was half copied when a process was killed.
    """


class BlobStore(Protocol):
    """What the collector needs of the database."""

    path: Path

    def flush(self) -> None:
        """Flush the memtables to disk."""

    def log_sizes(self) -> LogSizes:
        """The current sizes of the LOG column family."""

    def blob_files(self) -> list[BlobFile]:
        """All blob files."""

    def resize_blob_files(self, stored_bytes: int) -> None:
        """Give new blob files the size that suits a database with `stored_bytes` in blob files."""

    def compact_log(self, *, whole: bool) -> None:
        """Drop dead keys, and the blob files that no key refers to any more.

        Unless `whole`, this covers only the ranges that this process has deleted or rewritten since the last call.
        """

    def compact_rows(self, *, whole: bool) -> None:
        """Drop the deleted rows of INDEX, STATE and META; unless `whole`, only those of removed replicas."""

    def rewrite(self, file: BlobFile) -> Rewrite:
        """Write the file's readable live entries to the database again."""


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


class _Shortage(IntEnum):
    """How short of space the disk is."""

    NONE = 0
    FILLING = 1
    NEARLY_FULL = 2
    FULL = 3


class _Candidates:
    """The blob files that are worth rewriting, as of one listing."""

    def __init__(self, files: list[BlobFile], share_min: float, small_bytes: int) -> None:
        def garbage_bytes(file: BlobFile) -> int:
            # Nearly empty memtables leave small files. Counting extra garbage merges them once there are many.
            return file.garbage_bytes + (small_bytes // 16 if file.record_bytes < small_bytes else 0)

        def share(file: BlobFile) -> float:
            return garbage_bytes(file) / max(1, file.live_bytes + garbage_bytes(file))

        self.share_min = share_min
        self.garbage_bytes = sum(map(garbage_bytes, files))
        """The garbage in all listed files that have not been taken."""
        self._garbage_of = garbage_bytes
        # Among files with about as much garbage, the oldest goes first. Entries of the same age then stay together, so
        # that retention still frees whole files, and the rewritten key ranges are narrow.
        self.files = sorted(
            (file for file in files if share(file) >= share_min), key=lambda file: (int(10 * share(file)), -file.number)
        )
        """The best candidate is the last."""

    def take(self) -> BlobFile:
        """Remove and return the best candidate."""
        file = self.files.pop()
        self.garbage_bytes -= self._garbage_of(file)
        return file


class BlobCollector:
    """Schedules blob garbage collection. The writing thread calls `on_write`; one other thread calls the rest."""

    def __init__(self, store: BlobStore, memtable_bytes: int) -> None:
        self._store = store
        self._memtable_bytes = memtable_bytes
        self._rate = _RateLimit()
        self._schedule = EraseSchedule(store.path, small_bytes=2 * memtable_bytes)
        self._bulk = BulkDeletions(store.path, bytes_min=memtable_bytes // 4)

        # Totals of this process, which only the writing thread changes.
        self._earned = 0.0
        """The bytes that appends have added to the rewrite budget."""
        self._appended = 0
        """The bytes of all written batches."""
        self._deleted = 0
        """The bytes of all deleted entries."""
        self._deletions = 0
        """The number of batches that deleted entries."""

        self._spent = -_BUDGET_SHARE * store.log_sizes().blobs
        """The bytes taken from the rewrite budget. The budget is not stored, and starts full."""
        self._deletions_at_flush = 0
        """The value of `_deletions` at the collector's last flush."""
        self._deleted_at_compaction = 0
        """The value of `_deleted` at the last compaction."""
        self._rewritten_bytes = 0
        """The size of the files rewritten since the last compaction, which the next one frees."""
        self._copied_bytes = 0
        """The live part of `_rewritten_bytes`, which is on disk twice meanwhile."""
        self._is_hurrying = False
        """Whether hurried work has begun, and its last compaction is still to come."""
        self._lacks_room = False
        """Whether hurried work waits, because the disk has no room for its next step."""
        self._has_compacted_whole = False
        """Until this is true, keys that an earlier process deleted may hide garbage."""
        self._rewritten: set[str] = set()
        """Files that were rewritten but may still exist. One with a damaged entry remains until that is repaired."""
        self._candidates: _Candidates | None = None
        """None if a compaction has outdated the listing."""
        self._idle_at: tuple[int, ...] | None = None
        """The inputs of the last step, if it found nothing to do."""

    def on_write(self, batch: WriteBatch) -> None:
        """Count a written batch's appended and deleted bytes, and add to the rewrite budget."""
        earned = _BUDGET_SHARE * batch.size_bytes() - _OVERHEAD_BYTES_PER_CHANGE * len(batch.changes)
        if earned > 0:
            self._earned += earned
        self._appended += batch.size_bytes()
        if batch.deleted_log_bytes:
            self._deleted += batch.deleted_log_bytes
            self._deletions += 1
            self._bulk.add(batch.bulk_deleted_bytes)

    def is_reclaiming(self) -> bool:
        """As `Storage.is_reclaiming`. Any thread may ask."""
        return not self._lacks_room and (self._is_hurrying or self._bulk.interrupted or self._bulk.is_waiting())

    def step(self, disk: DiskSpace | None, timing: Timing | None) -> NextStep:
        """Compact and rewrite a little, as `Storage.collect_garbage` describes."""
        disk = disk or _AMPLE_DISK
        after_erasing = NextStep.LATER
        if timing is not None:
            self._rate.advance(timing.now, self._appended)
            if self._erase_some(disk, timing):
                after_erasing = NextStep.AT_ONCE
        if self._bulk.is_due(None if timing is None else timing.now):
            self._begin_bulk(disk)
        unit = self._memtable_bytes
        inputs = (self._deleted, self._appended // unit, disk.free_bytes // unit, disk.is_full)
        if inputs == self._idle_at:
            return after_erasing  # do not query RocksDB's sizes, which would take its mutex
        self._idle_at = inputs
        next_step = self._collect_some(disk, is_paced=timing is not None)
        if next_step:
            self._idle_at = None
        return max(next_step, after_erasing)

    def _begin_bulk(self, disk: DiskSpace) -> None:
        self._lacks_room = self._bulk.interrupted and not self._fits(_BATCH_MEMTABLES * self._memtable_bytes, disk)
        if self._lacks_room:  # a compaction that fails would end every start
            return
        added_bytes = self._bulk.added_bytes  # later deletions may miss this compaction
        self._compact(whole=self._bulk.interrupted)
        self._store.compact_rows(whole=False)
        self._is_hurrying = True
        self._bulk.begin(added_bytes, self._store.log_sizes().garbage)

    def _collect_some(self, disk: DiskSpace, *, is_paced: bool) -> NextStep:
        sizes = self._store.log_sizes()
        self._store.resize_blob_files(sizes.blobs)
        is_garbage_going = self._is_hurrying or self._rewritten_bytes > 0
        self._bulk.note_garbage(0 if is_garbage_going else sizes.garbage)
        shortage = self._shortage(disk, sizes)
        if self._compact_if_due(disk, sizes):
            return NextStep.AT_ONCE
        if self._deletions - self._deletions_at_flush >= _DELETIONS_PER_FLUSH:
            self._deletions_at_flush = self._deletions
            self._store.flush()
        # Cap the unspent budget at the cost of rewriting all blob files once. Cap the debt too, so that the ordinary
        # collection soon resumes after urgent work.
        self._spent = max(self._spent, self._earned - sizes.blobs)
        self._spent = min(self._spent, self._earned + _DEBT_SHARE_MAX * sizes.blobs)
        if shortage or self._bulk.owed_bytes > 0 or self._is_hurrying:
            return self._hurry(disk, shortage)
        return self._rewrite_within_budget(disk, sizes, is_paced=is_paced)

    def _shortage(self, disk: DiskSpace, sizes: LogSizes) -> _Shortage:
        if disk.is_full:
            return _Shortage.FULL
        if disk.free_bytes < disk.reserve_bytes + _MARGIN_BYTES + 2 * sizes.tables:
            return _Shortage.NEARLY_FULL
        if disk.is_filling and sizes.garbage + self._uncompacted_bytes() > _FREE_SHARE_WORTH_HURRYING * disk.free_bytes:
            return _Shortage.FILLING
        return _Shortage.NONE

    # --- compacting keys ---

    def _uncompacted_bytes(self) -> int:
        """How much the next compaction would free, or reveal as garbage."""
        return self._deleted - self._deleted_at_compaction + self._rewritten_bytes

    def _compact_if_due(self, disk: DiskSpace, sizes: LogSizes) -> bool:
        """Compact if that frees enough for its cost, which grows with the tables. Returns whether it did."""
        freed_bytes = self._uncompacted_bytes()
        batch_bytes = _BATCH_MEMTABLES * self._memtable_bytes
        if self._is_hurrying:
            # Copies take space until the compaction. They must neither use up the reserve nor, if possible, reach it.
            room_bytes = disk.free_bytes // 2 if disk.is_full else disk.free_bytes - disk.reserve_bytes
            copies_max = min(max(batch_bytes, 2 * sizes.tables), max(room_bytes, self._memtable_bytes))
            freed_bytes -= self._rewritten_bytes
            if self._copied_bytes >= copies_max or self._rewritten_bytes >= _BATCH_MEMTABLES * copies_max:
                self._compact(whole=False)
                return True
        shortage = self._shortage(disk, sizes)
        if shortage >= _Shortage.NEARLY_FULL:
            worthwhile = max(0, min(sizes.tables, (disk.free_bytes - disk.reserve_bytes) // 4))
        else:
            per_table_byte = 2 if shortage else _FREED_PER_TABLE_BYTE
            worthwhile = max(FREED_BYTES_MIN, min(max(batch_bytes, per_table_byte * sizes.tables), sizes.total // 8))
        if freed_bytes <= worthwhile:
            return False
        self._compact(whole=not (shortage or self._is_hurrying or self._has_compacted_whole))
        return True

    def _compact(self, *, whole: bool) -> None:
        self._deleted_at_compaction = self._deleted
        self._deletions_at_flush = self._deletions
        self._rewritten_bytes = 0
        self._copied_bytes = 0
        self._has_compacted_whole |= whole
        self._candidates = None
        self._idle_at = None
        self._store.compact_log(whole=whole)

    # --- rewriting files ---

    def _hurry(self, disk: DiskSpace, shortage: _Shortage) -> NextStep:
        """Take one step of the work that ignores the budget."""
        if shortage or self._bulk.owed_bytes > 0:
            share_min = _FILE_GARBAGE_MIN_FULL_DISK if disk.is_full else _FILE_GARBAGE_MIN_HURRIED
            candidates = self._list_candidates(share_min, small_bytes=0)
            if self._rewrite_best(candidates, disk):
                self._lacks_room = False
                self._is_hurrying = True
                is_urgent = shortage >= _Shortage.NEARLY_FULL
                return NextStep.AT_ONCE if is_urgent or self._rate.debt_bytes <= 0 else NextStep.AFTER_REST
            if candidates.files and not self._rewritten_bytes:
                self._lacks_room = True
                return NextStep.LATER
        if self._is_hurrying:
            if self._rewritten_bytes:
                self._compact(whole=False)
            else:
                self._is_hurrying = False
                self._lacks_room = False
                self._bulk.finish()
            return NextStep.AT_ONCE
        if not self._has_compacted_whole and self._fits(_BATCH_MEMTABLES * self._memtable_bytes, disk):
            self._compact(whole=True)
            return NextStep.AT_ONCE
        return NextStep.LATER

    def _rewrite_within_budget(self, disk: DiskSpace, sizes: LogSizes, *, is_paced: bool) -> NextStep:
        """Take one step of the ordinary collection."""
        candidates = self._list_candidates(_FILE_GARBAGE_MIN, small_bytes=self._memtable_bytes // 16)
        garbage_bytes = candidates.garbage_bytes
        if garbage_bytes <= self._memtable_bytes:
            return NextStep.LATER
        share = garbage_bytes / (garbage_bytes + sizes.blobs - sizes.garbage)
        if share <= _GARBAGE_MAX:
            if share <= _GARBAGE_TOLERATED or self._spent >= self._earned:
                return NextStep.LATER
            if is_paced and self._rate.debt_bytes > 0:
                self._idle_at = None
                return NextStep.LATER
        return NextStep.AT_ONCE if self._rewrite_best(candidates, disk) else NextStep.LATER

    def _list_candidates(self, share_min: float, small_bytes: int) -> _Candidates:
        if self._candidates is None or self._candidates.share_min != share_min:
            files = self._store.blob_files()
            self._rewritten &= {file.name for file in files}
            untouched = [file for file in files if file.name not in self._rewritten]
            self._candidates = _Candidates(untouched, share_min, small_bytes)
        return self._candidates

    def _rewrite_best(self, candidates: _Candidates, disk: DiskSpace) -> bool:
        """Rewrite one step's worth of files. Returns False if there is none, or the disk has no room for it."""
        work_bytes = 0
        while candidates.files and work_bytes < self._memtable_bytes // _STEPS_PER_MEMTABLE:
            if not self._fits(work_bytes + candidates.files[-1].live_bytes, disk):
                break
            file = candidates.take()
            self._rewrite(file)
            self._bulk.owed_bytes = max(0, self._bulk.owed_bytes - file.garbage_bytes)
            work_bytes += _work_bytes(file)
        return work_bytes > 0

    def _fits(self, copy_bytes: int, disk: DiskSpace) -> bool:
        """Whether the disk has room to copy this much. A copy takes space before the original is freed, and a write
        that fails on a full disk stops the node.
        """
        return 2 * copy_bytes + self._store.log_sizes().memtables <= disk.free_bytes

    def _rewrite(self, file: BlobFile) -> None:
        if file.name in self._rewritten:  # an erase pass and the collection have separate lists
            return
        self._rewritten.add(file.name)
        rewrite = self._store.rewrite(file)
        if rewrite.records:
            self._rate.charge(_work_bytes(file), rewrite.records)
            if self._bulk.owed_bytes > 0:  # this garbage has only moved, and is still to be freed
                self._bulk.owed_bytes += rewrite.recopied_bytes
            self._rewritten_bytes += file.record_bytes
            self._copied_bytes += file.live_bytes
            self._spent += file.live_bytes

    # --- erasing ---

    def _erase_some(self, disk: DiskSpace, timing: Timing) -> bool:
        """Take one step of an erase pass, if one is due. Returns whether it did."""
        schedule = self._schedule
        store = self._store
        if (deleted := self._deleted) != schedule.deleted_bytes:
            sizes = store.log_sizes()
            garbage_bytes = sizes.garbage + self._uncompacted_bytes()
            schedule.on_deleted(timing.now, deleted, garbage_bytes, sizes.total - garbage_bytes)
        if schedule.is_due(timing) and self._fits(_BATCH_MEMTABLES * self._memtable_bytes, disk):
            self._compact(whole=True)
            store.compact_rows(whole=True)
            # Rewritten files that survived the compaction could not be read in full, so try them again.
            self._rewritten.clear()
            schedule.begin(timing, [file for file in store.blob_files() if file.garbage_bytes])
        elif schedule.files_left is None:
            return False
        elif not schedule.files_left:
            if self._rewritten_bytes:
                self._compact(whole=False)
            # A file with a damaged entry cannot be freed until that entry is repaired and a compaction has run. The
            # file still holds deleted records, so another pass is needed.
            schedule.finish(garbage_left=any(file.name in self._rewritten for file in store.blob_files()))
        elif self._rate.debt_bytes <= 0 or schedule.is_behind(timing.now):
            return self._erase_last(schedule.files_left, disk)
        else:
            return False
        return True

    def _erase_last(self, files: list[BlobFile], disk: DiskSpace) -> bool:
        """Rewrite the last file and take it off the list. Returns False if it has to wait for disk space."""
        if not self._fits(files[-1].live_bytes, disk):
            return False
        self._rewrite(files.pop())
        self._idle_at = None  # rewritten files keep their space until a compaction, so `step` must consider one
        return True


def _work_bytes(file: BlobFile) -> int:
    """The cost of rewriting a file, as bytes copied. Reading its garbage takes time too."""
    return max(1, file.live_bytes, file.record_bytes // 8)
