"""One compaction pass over a partition, in short steps that a reader thread runs.

The pass maps each key of the dirty (not yet compacted) records to its latest offset, then copies every record that the
map does not supersede. When the map is full, it marks the superseded records in a bitmap and starts a new map. So any
number of keys costs more reading, but only one copy.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Final

from quorumlog.node.compaction.segments import Segment, SegmentWriter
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
"""Per pass, to bound the bitmap."""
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
        self._map_start = plan.dirty.offset
        self._superseded = bytearray()  # a bit for each record that `_batches` yields

    def steps(self, storage: Storage) -> Iterator[Segment | None]:
        """Yield the new segments, and None between steps. Raises StorageCorrupt, BatchInvalid, CodecUnavailable."""
        while (yield from self._map_keys(storage)):
            yield from self._mark_superseded(storage)
        if self.result.offset > self._plan.dirty.offset or self._plan.tombstones_below:
            yield from self._copy(storage)

    def _map_keys(self, storage: Storage) -> Generator[None, None, bool]:
        """Advance `result.offset` with a new map. Returns whether the map was full before the end."""
        plan, first, limit = self._plan, self._plan.dirty.offset, self._plan.dirty.limit_offset
        self._latest, self._map_start = {}, self.result.offset
        for batch in self._batches(storage, (), self._map_start, limit):
            if batch is None:
                yield
                continue
            if batch.append_time_ms > plan.appended_by_ms or self.result.offset - first >= DIRTY_OFFSETS_MAX:
                return False
            if len(self._latest) >= plan.keys_max:
                return True
            keys = _short(open_batch(batch, plan.limits).keys)
            self._latest.update(zip(keys, offsets_of(batch, plan.limits), strict=True))
            self.result.offset = batch.base_offset + batch.count
            self.progress = (self.result.offset - first) / (limit - first) / 2
        self.reached_limit = True
        return False

    def _mark_superseded(self, storage: Storage) -> Iterator[None]:
        plan, latest, bits, number = self._plan, self._latest, self._superseded, 0
        latest.pop(None, None)
        for batch in self._batches(storage, plan.segment_indexes, plan.dirty.offset, self.result.offset):
            if batch is None:
                yield
                continue
            bits.extend(bytes(max(0, (number + batch.count) // 8 + 1 - len(bits))))
            keys = _short(open_batch(batch, plan.limits).keys)
            for key, offset in zip(keys, offsets_of(batch, plan.limits), strict=True):
                if latest.get(key, 0) > offset:
                    bits[number >> 3] |= 1 << (number & 7)
                number += 1

    def _copy(self, storage: Storage) -> Iterator[Segment | None]:
        plan, end, number = self._plan, self.result.offset, 0
        writer = SegmentWriter(plan.span_ms)
        # Records without a key, from before the topic was compacted, are kept.
        all_keyed = self._latest.pop(None, None) is None
        survivors = sorted(self._latest.values())
        for batch in self._batches(storage, plan.segment_indexes, plan.dirty.offset, end):
            if batch is None:
                yield None
                continue
            base = batch.base_offset
            mapped = all_keyed and base >= self._map_start
            if not mapped or bisect_left(survivors, base) < bisect_left(survivors, base + batch.count):
                self._copy_batch(batch, number, writer)
            number += batch.count
            self.progress = 0.5 + max(0, base - plan.log_start_offset) / (end - plan.log_start_offset) / 2
            while writer.ready:
                yield writer.ready.pop(0)
        writer.close()
        yield from writer.ready

    def _copy_batch(self, batch: pb.RecordBatch, first_number: int, writer: SegmentWriter) -> None:
        plan, latest, bits, kept = self._plan, self._latest, self._superseded, []
        records, offsets = open_batch(batch, plan.limits), offsets_of(batch, plan.limits)
        for position, (key, offset) in enumerate(zip(_short(records.keys), offsets, strict=True)):
            byte, bit = divmod(first_number + position, 8)
            if latest.get(key, 0) > offset or (byte < len(bits) and bits[byte] >> bit & 1):
                continue
            if offset < plan.log_start_offset:
                continue
            # The last record always stays. If it is a tombstone, its time starts with the pass that goes beyond it.
            if records.values[position] is None and key is not None and offset < self.result.offset - 1:
                if offset < plan.tombstones_below:
                    continue
                self.result.has_new_tombstones |= offset >= plan.dirty.offset - 1
            kept.append(position)
        if kept:
            writer.add(batch, records, offsets, kept)

    def _batches(
        self, storage: Storage, segment_indexes: Sequence[int], offset: int, end: int
    ) -> Iterator[pb.RecordBatch | None]:
        """The committed data batches of these segments, then those from `offset` to `end`. None ends a step."""
        plan, segments = self._plan, iter(segment_indexes)
        while True:
            if (index := next(segments, None)) is not None:
                read = replace(plan.dirty, offset=plan.log_start_offset, size_bytes_max=1 << 32, segments=(index,))
            else:
                read = replace(plan.dirty, offset=offset, limit_offset=end)
            if read.offset >= end or not (entries := read_records(storage, read)):
                return
            count = 0
            for batch in map(entry_to_wire, entries):
                offset = max(offset, batch.base_offset + batch.last_offset_delta + 1)
                if plan.aborted.hides(batch, batch.base_offset):
                    continue
                if count >= STEP_RECORDS:
                    count = 0
                    yield None
                count += batch.count
                yield batch
            yield None


def _short(keys: list[bytes | None]) -> list[bytes | None]:
    return [key if key is None or len(key) <= KEY_BYTES_MAX else blake2b(key, digest_size=32).digest() for key in keys]
