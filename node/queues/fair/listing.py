"""The *listing*: a pass behind the scan, which adds each message in the backlog to the lane of its key."""

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from quorumlog.common.queues.key_hashes import NO_KEY, hash_of_key
from quorumlog.node.queues.backlog import Backlogs
from quorumlog.node.queues.fair.lane import LANE_BYTES, OFFSET_BYTES, KeyLane
from quorumlog.node.queues.fair.lanes import Lanes
from quorumlog.node.queues.log import BatchedLog, Decode, QueueLog, Row
from quorumlog.node.queues.scanner import SCAN_TURN

RUN_MIN: Final = 64
"""So many records are listed at once even if memory is nearly used up."""
PIECE: Final = 128
"""The records or lanes of one `run_piece`."""


class _UndecodedRead(NamedTuple):
    """A part of the log that was read, and is decoded piece by piece."""

    offsets: range
    decode: Decode
    passes: int
    """The number of compactions when it was read."""


class BacklogListing:
    """It stops while the lanes have no memory left. The later messages then wait, and are listed in order."""

    def __init__(self, lanes: Lanes, backlogs: Backlogs, log: QueueLog) -> None:
        self._lanes = lanes
        self._backlogs = backlogs
        self._log = log
        self._batches = log if isinstance(log, BatchedLog) else None
        """None if the log is in memory, or reads single records anyway."""
        self._stretch: _UndecodedRead | None = None
        """Only during the partition's turn. Decoding a whole read at once would hold up the node's other work."""
        self._end = 0
        """The lanes list all messages in the backlog below this offset."""
        self._unswept: list[tuple[int, KeyLane]] = []
        """With their priority: the lanes that may list records that retention has deleted."""
        self._must_sweep = False
        """Whether retention has deleted messages since `_unswept` was filled."""

    def restart(self) -> None:
        """The lanes list nothing."""
        self._stretch = None
        self._end = 0
        self._unswept = []
        self._must_sweep = False

    def on_trimmed(self) -> None:
        """Retention has deleted the oldest messages."""
        self._must_sweep = True

    @property
    def _start(self) -> int:
        return max(self._end, self._backlogs.floor(), self._log.start)

    @property
    def unlisted(self) -> int:
        """How many scanned offsets it has yet to look at."""
        return 0 if self._end >= self._backlogs.scanned else max(0, self._backlogs.scanned - self._start)

    @property
    def is_full(self) -> bool:
        """Whether it has stopped for lack of memory."""
        return self.unlisted > 0 and self._lanes.free_bytes <= 0

    @property
    def is_behind(self) -> bool:
        """Whether `run_piece` has work."""
        return self._must_sweep or bool(self._unswept) or (self.unlisted > 0 and self._lanes.free_bytes > 0)

    def run(self, count_max: int) -> None:
        """List so many records, which the scan has just decoded. Raises NotLoaded."""
        self._stretch = None
        try:
            while count_max > 0 and (offsets := self._next_offsets(count_max)):
                count_max -= self._list_decoded(offsets)
        finally:
            self._lanes.refresh()

    def run_piece(self) -> bool:
        """Do a little of any work. Returns whether more should follow before other partitions. Raises NotLoaded."""
        try:
            if self._must_sweep or self._unswept:
                self._sweep(PIECE)
                return bool(self._unswept)
            if not (offsets := self._next_offsets(PIECE)):
                self._stretch = None
                return False
            return self._list_piece(offsets)
        finally:
            self._lanes.refresh()

    def _sweep(self, count_max: int) -> None:
        if self._must_sweep and not self._unswept:
            self._must_sweep = False
            lines = self._lanes.lines.items()
            self._unswept = [(priority, lane) for priority, line in lines for lane in line.lanes.values()]
        for _ in range(min(count_max, len(self._unswept))):
            priority, lane = self._unswept.pop()
            if lane is self._lanes.find(priority, lane.key):
                self._lanes.remove_below(lane, self._log.start)

    def _next_offsets(self, count_max: int) -> range:
        """The offsets to list next; none if all are listed, or memory is used up."""
        scanned = self._backlogs.scanned
        self._end = min(self._backlogs.removed.skip(self._start), scanned)
        free_bytes = self._lanes.free_bytes
        fitting = max(RUN_MIN, free_bytes // (LANE_BYTES + OFFSET_BYTES)) if free_bytes > 0 else 0
        return range(self._end, min(scanned, self._end + min(count_max, fitting)))

    def _list_decoded(self, wanted: range) -> int:
        """List the first of these offsets, through the log's cache. Returns the work done, in records."""
        offsets, rows = self._log.read_run(wanted.start, wanted.stop)
        self._add(offsets, rows)
        if offsets:
            self._end = offsets[-1] + 1
        else:
            self._end = min(max(wanted.start + 1, self._log.skip_gap(wanted.start)), self._backlogs.scanned)
        return max(1, len(offsets))

    def _list_piece(self, wanted: range) -> bool:
        """Returns whether the partition's turn goes on. It lasts for one stretch."""
        stretch = self._stretch
        if stretch is not None and (wanted.start not in stretch.offsets or stretch.passes != self._log.passes):
            stretch = None
        if stretch is None:
            self._stretch = None
            if self._batches is not None and self._batches.cached(wanted.start) is None:
                self._batches.read_batches(wanted.start, partial(self._on_read, wanted.start))
                return True
            self._list_decoded(wanted)
            return self.is_behind and self._end // SCAN_TURN == wanted.start // SCAN_TURN
        offsets = range(wanted.start, min(wanted.stop, stretch.offsets.stop))
        if len(rows := stretch.decode(offsets)) == len(offsets):
            self._add(offsets, rows)
            self._end = offsets.stop
        else:  # only the log can tell a hidden or compacted record from an unreadable one
            self._list_decoded(offsets)
        if not (self._end in stretch.offsets and self.is_behind):
            self._stretch = None
        return self._stretch is not None

    def _on_read(self, start: int, end: int, decode: Decode) -> None:
        self._stretch = _UndecodedRead(range(start, max(end, start + 1)), decode, self._log.passes)

    def _add(self, offsets: Sequence[int], rows: list[Row]) -> None:
        backlogs = self._backlogs
        removed = backlogs.removed
        has_removed = bool(offsets) and removed.first_in(offsets[0], offsets[-1] + 1) <= offsets[-1]
        sorts = backlogs.sorts
        starts = {priority: backlogs.position(one) for priority, one in backlogs.by_priority.items()}
        priority: int | None = 0
        found: defaultdict[tuple[int, bytes | None], list[int]] = defaultdict(list)
        for offset, (record, _) in zip(offsets, rows, strict=True):
            if has_removed and offset in removed:
                continue
            if sorts:
                priority = backlogs.priority_of(record)
            if priority in starts and offset >= starts[priority]:
                key = record.key
                found[priority, key if key or record.HasField("key") else None].append(offset)
        for (priority, name), listed in found.items():
            self._lanes.add_listed(priority, NO_KEY if name is None else hash_of_key(name), listed)
