"""The *listing*: a pass behind the scan, which adds each message in the backlog to the lane of its key."""

from collections import defaultdict
from typing import Final

from quorumlog.common.queues.key_hashes import NO_KEY, hash_of_key
from quorumlog.node.queues.backlog import Backlogs
from quorumlog.node.queues.fair.lane import LANE_BYTES, OFFSET_BYTES, Lane
from quorumlog.node.queues.fair.lanes import Lanes
from quorumlog.node.queues.log import QueueLog, Row

RUN_MIN: Final = 64
"""So many records are listed at once even if memory is nearly used up."""


class Listing:
    """It stops while the lanes have no memory left. The later messages then wait, and are listed in order."""

    def __init__(self, lanes: Lanes, backlogs: Backlogs, log: QueueLog) -> None:
        self._lanes = lanes
        self._backlogs = backlogs
        self._log = log
        self._end = 0
        """The lanes list all messages in the backlog below this offset."""
        self._unswept: list[tuple[int, Lane]] = []
        """With their priority: the lanes that may list records that retention has deleted."""
        self._must_sweep = False
        """Whether retention has deleted messages since `_unswept` was filled."""

    def restart(self) -> None:
        """The lanes list nothing."""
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
        """Whether `run` has work."""
        return self._must_sweep or bool(self._unswept) or (self.unlisted > 0 and self._lanes.free_bytes > 0)

    def run(self, count_max: int) -> None:
        """Look at so many records or lanes. Raises NotLoaded."""
        try:
            self._sweep(count_max)
            self._list(count_max)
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

    def _list(self, count_max: int) -> None:
        scanned = self._backlogs.scanned
        while count_max > 0 and self._end < scanned and (free_bytes := self._lanes.free_bytes) > 0:
            start = min(self._backlogs.removed.skip(self._start), scanned)
            self._end = start
            if start == scanned:
                return
            fitting = max(RUN_MIN, free_bytes // (LANE_BYTES + OFFSET_BYTES))
            stop = min(scanned, start + min(count_max, fitting))
            offsets, rows = self._log.read_run(start, stop)
            self._add(offsets, rows)
            self._end = offsets[-1] + 1 if offsets else min(max(start + 1, self._log.skip_gap(start)), scanned)
            count_max -= max(1, len(offsets))

    def _add(self, offsets: list[int], rows: list[Row]) -> None:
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
