"""One compaction pass over a partition, in short steps that a reader thread runs.

The pass maps each key of the dirty (not yet compacted) records to its latest offset, then copies every record that the
map does not supersede. If the keys do not fit the map, `Superseded` takes its place, with a scratch file.
"""

from bisect import bisect_left
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from itertools import chain
from math import inf
from typing import Final

from quorumlog.node.compaction.kept_tombstones import KeyQuestion, find_kept
from quorumlog.node.compaction.segments import Segment, SegmentWriter
from quorumlog.node.compaction.superseded import Superseded
from quorumlog.node.storage.kv.interface import Storage
from quorumlog.node.storage.log.batches import entry_to_wire
from quorumlog.node.storage.log.reads import ReadPlan, read_records
from quorumlog.node.transactions.partition import AbortedRanges
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.batch import BatchLimits, offsets_of, open_batch

KEY_BYTES_MAX: Final = 31
"""The map holds a 256-bit hash in place of a longer key."""
DIRTY_OFFSETS_MAX: Final = 1 << 27
"""Per pass, to bound the bitmap and the scratch file."""
STEP_RECORDS: Final = 8192


@dataclass(frozen=True, slots=True)
class PassPlan:
    """All that a pass needs, so that its thread touches nothing that the event loop changes."""

    log_start_offset: int
    segment_indexes: Sequence[int]
    dirty: ReadPlan
    appended_by_ms: int
    """The pass ends before the first batch that is newer."""
    tombstones_below: int
    """Tombstones below this offset have expired."""
    aborted: AbortedRanges
    span_ms: int | None
    keys_max: int
    limits: BatchLimits
    scratch_bytes_max: float = inf
    has_other_partitions: bool = False
    """If so, a key may have an older value in one of them."""


class Cleaner:
    """Runs one pass. `result` lacks its segments, which are the caller's to append."""

    def __init__(self, plan: PassPlan) -> None:
        self.result = internal_pb2.Compacted(
            offset=plan.dirty.offset,
            log_start_offset=plan.log_start_offset,
            tombstones_removed_below=plan.tombstones_below,
        )
        self.progress = 0.0
        """From 0 to 1: half for mapping keys, half for copying."""
        self.reached_limit = False
        self._plan = plan
        self._latest: dict[bytes | None, int] = {}
        self._superseded: Superseded | None = None
        self._kept_tombstones: set[int] = set()

    def steps(self, storage: Storage) -> Iterator[Segment | KeyQuestion | None]:
        """Yield the new segments, questions for the other partitions, and None between steps.

        Raises StorageCorrupt, BatchInvalid, and OSError for the scratch file.
        """
        must_check = self._plan.has_other_partitions and self._plan.tombstones_below
        if must_check and not (yield from self._check_tombstones(storage)):
            return
        if not (yield from self._map_keys(storage)):
            yield from self._find_superseded(storage)
        if self.result.offset > self._plan.dirty.offset or self.result.tombstones_removed_below:
            yield from self._copy(storage)

    def _check_tombstones(self, storage: Storage) -> Generator[KeyQuestion | None, None, bool]:
        """Returns whether the pass is worth its copies. It is not if it removes no tombstone, and has to be repeated.

        A tombstone expires only after an earlier pass has copied it, so all of them are in the segments.
        """
        plan = self._plan
        clean = self._batches(storage, plan.segment_indexes, plan.dirty.offset, plan.dirty.offset)
        checked = yield from find_kept(clean, plan.tombstones_below, plan.limits)
        self.result.tombstones_removed_below = checked.below
        self.result.kept_tombstones.extend(checked.kept)
        self._kept_tombstones.update(checked.kept)
        return checked.removable > 0 or checked.below == plan.tombstones_below

    def _map_keys(self, storage: Storage) -> Generator[None, None, bool]:
        """Returns whether the map holds all dirty keys."""
        plan = self._plan
        for batch in self._dirty_batches(storage):
            if batch is None:
                yield
                continue
            if len(self._latest) >= plan.keys_max:
                self._latest.clear()
                return False
            keys = _short(open_batch(batch, plan.limits).keys)
            self._latest.update(zip(keys, offsets_of(batch, plan.limits), strict=True))
        return True

    def _find_superseded(self, storage: Storage) -> Iterator[None]:
        plan = self._plan
        clean = self._batches(storage, plan.segment_indexes, plan.dirty.offset, plan.dirty.offset)
        batches = chain(clean, self._dirty_batches(storage))
        keys = (None if batch is None else open_batch(batch, plan.limits).keys for batch in batches)
        self._superseded = Superseded(plan.keys_max, plan.scratch_bytes_max)
        with storage.scratch_file() as scratch:
            yield from self._superseded.find(keys, scratch)

    def _dirty_batches(self, storage: Storage) -> Iterator[pb.RecordBatch | None]:
        """The dirty batches that this pass takes. `result.offset` follows them."""
        plan = self._plan
        first = self._plan.dirty.offset
        limit = self._plan.dirty.limit_offset
        self.result.offset = first
        for batch in self._batches(storage, (), first, limit):
            if batch is not None:
                if batch.append_time_ms > plan.appended_by_ms or self.result.offset - first >= DIRTY_OFFSETS_MAX:
                    return
                self.result.offset = end_of(batch)
                self.progress = max(self.progress, (self.result.offset - first) / (limit - first) / 2)
            yield batch
        self.reached_limit = True

    def _copy(self, storage: Storage) -> Iterator[Segment | None]:
        plan = self._plan
        end = self.result.offset
        number = 0
        writer = SegmentWriter(plan.span_ms, has_other_partitions=plan.has_other_partitions)
        # Records without a key, from before the topic was compacted, are kept.
        all_mapped = self._latest.pop(None, None) is None and self._superseded is None
        survivors = sorted(self._latest.values())
        for batch in self._batches(storage, plan.segment_indexes, plan.dirty.offset, end):
            if batch is None:
                yield None
                continue
            base = batch.base_offset
            mapped = all_mapped and base >= plan.dirty.offset
            if not mapped or bisect_left(survivors, base) < bisect_left(survivors, end_of(batch)):
                self._copy_batch(batch, number, writer)
            number += batch.count
            self.progress = 0.5 + max(0, base - plan.log_start_offset) / (end - plan.log_start_offset) / 2
            while writer.ready:
                yield writer.ready.pop(0)
        writer.close()
        yield from writer.ready

    def _copy_batch(self, batch: pb.RecordBatch, first_number: int, writer: SegmentWriter) -> None:
        plan = self._plan
        latest = self._latest
        superseded = self._superseded
        kept = []
        records = open_batch(batch, plan.limits)
        offsets = offsets_of(batch, plan.limits)
        keys = _short(records.keys) if latest else records.keys
        for position, (key, offset) in enumerate(zip(keys, offsets, strict=True)):
            if latest.get(key, 0) > offset or (superseded is not None and first_number + position in superseded):
                continue
            if offset < plan.log_start_offset:
                continue
            if offset == offsets[-1]:
                offset = end_of(batch) - 1  # it stands for a gap at the end of its batch too
            # The last record always stays. If it is a tombstone, its time starts with the pass that goes beyond it.
            if records.values[position] is None and key is not None and offset < self.result.offset - 1:
                if offset < self.result.tombstones_removed_below and offsets[position] not in self._kept_tombstones:
                    continue
                self.result.has_new_tombstones |= offset >= plan.dirty.offset - 1
            kept.append(position)
        if kept:
            writer.add(batch, records, offsets, kept)

    def _batches(
        self, storage: Storage, segment_indexes: Sequence[int], offset: int, end: int
    ) -> Iterator[pb.RecordBatch | None]:
        """The committed data batches of these segments, then those from `offset` to `end`. None ends a step."""
        plan = self._plan
        segments = iter(segment_indexes)
        while True:
            if (index := next(segments, None)) is not None:
                read = replace(plan.dirty, offset=plan.log_start_offset, size_bytes_max=1 << 32, segments=(index,))
            else:
                read = replace(plan.dirty, offset=offset, limit_offset=end)
            if read.offset >= end or not (entries := read_records(storage, read)):
                return
            count = 0
            for batch in map(entry_to_wire, entries):
                offset = max(offset, end_of(batch))
                if plan.aborted.hides(batch, batch.base_offset):
                    continue
                if count >= STEP_RECORDS:
                    count = 0
                    yield None
                count += batch.count
                yield batch
            yield None


def end_of(batch: pb.RecordBatch) -> int:
    """The offset after a batch. One that was compacted before spans more offsets than it has records."""
    return batch.base_offset + batch.last_offset_delta + 1


def _short(keys: list[bytes | None]) -> list[bytes | None]:
    return [key if key is None or len(key) <= KEY_BYTES_MAX else blake2b(key, digest_size=32).digest() for key in keys]
