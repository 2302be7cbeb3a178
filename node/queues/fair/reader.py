"""Reads the records of a fair queue, whose next messages lie all over the log.

Decoding a stretch of the log for each message would cost a job a thousand records. So each lane marks its next
messages as *wanted*, as many as fit in memory. A read picks out and keeps the wanted records of all lanes in its
stretch. The log is thus read about once for each memory's worth of jobs, however the keys are spread.

This only saves work: a record that is not kept is taken from the log like any other.
"""

from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from typing import Final

from quorumlog.node.queues.backlog import Backlogs
from quorumlog.node.queues.fair.lane import KeyLane
from quorumlog.node.queues.fair.line import Line
from quorumlog.node.queues.log import NO_RECORD, BatchedLog, Decode, QueueLog, Row
from quorumlog.node.queues.priorities.kept import KeptBudget, KeptRecords
from quorumlog.node.queues.priorities.reader import LOOK_BACK, PLANNED_SHARE, RECORD_OVERHEAD_BYTES
from quorumlog.node.queues.replicated.removed import BITMAP_OFFSETS

CACHED_LANES_MAX: Final = 16
"""The cache of decoded records has room for a stretch of each of so many lanes."""
SAMPLE_OFFSETS: Final = 128
DENSE_SHARE: Final = 1 / 4
"""If this share of the next SAMPLE_OFFSETS is wanted, decoding all of a stretch costs less than picking."""
KEPT_MIN: Final = 256
"""With memory for fewer records, picking does not pay."""
WANTED_MAX: Final = 16_384
"""Of one lane."""


class LaneReader:
    """Reads for the lanes of one queue on one partition."""

    def __init__(self, backlogs: Backlogs, log: QueueLog, budget: KeptBudget) -> None:
        self._backlogs = backlogs
        self._log = log
        self._batches = log if isinstance(log, BatchedLog) else None
        """None if the log is in memory, or reads single records anyway."""
        self._kept = KeptRecords(budget)
        self._passes = log.passes
        """The number of compactions that the kept records reflect."""
        self._wanted: defaultdict[int, dict[int, int]] = defaultdict(dict)
        """By priority and block: bits like those of `Removed`. They stay set until the cursor has passed the block."""
        self._last_read = range(0)
        """The offsets that the latest read has covered."""
        self._has_read = False
        """Whether that read came after the latest `want`. Reading its stretch again would then bring nothing."""
        self._clears = 0
        """How often `clear` was called, so that a read that began earlier keeps nothing."""

    def clear(self) -> None:
        """Free all memory."""
        self._kept.clear()
        self._wanted.clear()
        self._clears += 1

    def forget(self, priority: int, offset: int) -> None:
        """The message no longer waits."""
        if self._kept.size_bytes:
            self._kept.drop(priority, (offset,))

    def _record_bytes(self) -> int:
        backlogs = self._backlogs
        return self._kept.mean_bytes or backlogs.size_bytes // max(1, backlogs.count) + RECORD_OVERHEAD_BYTES

    def _depth(self, line: Line) -> int:
        """How many records of a lane are wanted: the next, and as many as all lanes can keep. 0: pick none."""
        fitting = int(PLANNED_SHARE * self._kept.share_bytes) // self._record_bytes()
        if self._batches is None or fitting < KEPT_MIN:
            return 0
        return min(WANTED_MAX, 1 + fitting // max(1, len(line.lanes)))

    def want(self, line: Line, lanes: list[KeyLane]) -> None:
        """These lanes are about to be served."""
        if not (depth := self._depth(line)):
            return
        self._has_read = False
        wanted = self._wanted[line.backlog.priority]
        first_block = line.backlog.cursor // BITMAP_OFFSETS
        if next(iter(wanted), first_block) < first_block:
            for block in [block for block in wanted if block < first_block]:
                del wanted[block]
        for lane in lanes:
            for offset in reversed(lane.next_listed(depth)):
                block = offset // BITMAP_OFFSETS
                bits = wanted.get(block, 0)
                bit = 1 << offset % BITMAP_OFFSETS
                if bits & bit:
                    break  # and so are the earlier ones
                wanted[block] = bits | bit

    def read_ahead(self, line: Line, offset: int) -> Row:
        """Like `read`, for a message that is delivered after the next commit. Raises NotLoaded."""
        if (row := self._from_kept(line, offset)) is not None:
            return row
        row = self.read(line, offset)
        record, appended_ms = row
        if len(line.lanes) > CACHED_LANES_MAX and self._batches is not None and record is not NO_RECORD:
            self._check_passes()
            self._kept.add(line.backlog.priority, record, appended_ms)
        return row

    def _from_kept(self, line: Line, offset: int) -> Row | None:
        if not self._kept.size_bytes or offset < self._log.start:
            return None
        self._check_passes()
        return self._kept.get(line.backlog.priority, offset)

    def _check_passes(self) -> None:
        if self._passes != self._log.passes:
            self._passes = self._log.passes
            self._kept.clear()

    def read(self, line: Line, offset: int) -> Row:
        """Like `QueueLog.read`, for a message of this line. Raises NotLoaded."""
        log = self._log
        while self._batches is not None and offset >= log.start:
            if (row := self._from_kept(line, offset) or self._batches.cached(offset)) is not None:
                return row
            if not self._should_pick(line, offset):
                break
            read_end = self._last_read.stop
            start = max(offset - LOOK_BACK, read_end if read_end <= offset else 0, log.start)
            self._batches.read_batches(start, partial(self._on_read, line, self._clears, start, offset))
        return log.read(offset)

    def _should_pick(self, line: Line, offset: int) -> bool:
        was_read = offset in self._last_read
        if (was_read and self._has_read) or not (depth := self._depth(line)):
            return False
        if len(line.lanes) > CACHED_LANES_MAX and depth > 1 and not was_read:
            return True
        block = offset // BITMAP_OFFSETS
        bits = self._wanted_bits(line, block) | self._wanted_bits(line, block + 1) << BITMAP_OFFSETS
        sample = (bits >> offset % BITMAP_OFFSETS) & ((1 << SAMPLE_OFFSETS) - 1)
        return sample.bit_count() < DENSE_SHARE * min(SAMPLE_OFFSETS, self._backlogs.scanned - offset)

    def _wanted_bits(self, line: Line, block: int) -> int:
        return self._wanted[line.backlog.priority].get(block, 0) & ~self._backlogs.removed.bitmaps.get(block, 0)

    def _wanted_in(self, line: Line, start: int, end: int) -> Iterator[int]:
        start = max(start, self._backlogs.position(line.backlog))
        for block in range(start // BITMAP_OFFSETS, (end - 1) // BITMAP_OFFSETS + 1):
            bits = self._wanted_bits(line, block)
            while bits:
                bit = bits.bit_length() - 1
                bits ^= 1 << bit
                if start <= (offset := block * BITMAP_OFFSETS + bit) < end:
                    yield offset

    def _on_read(self, line: Line, clears: int, start: int, needed: int, end: int, decode: Decode) -> None:
        self._last_read = range(start, end if end > start else needed + 1)
        self._has_read = True
        if clears != self._clears:
            return
        self._check_passes()
        kept = self._kept
        priority = line.backlog.priority
        missing = {offset for offset in self._wanted_in(line, start, end) if not kept.has(priority, offset)}
        if start <= needed < end:
            missing.add(needed)
        fitting = kept.share_bytes // self._record_bytes()
        if kept.size_bytes // self._record_bytes() + len(missing) > fitting:
            self.clear()  # there are more lanes or queues now than when these records were wanted
        for record, appended_ms in decode(sorted(missing)[:fitting]):
            kept.add(priority, record, appended_ms)
