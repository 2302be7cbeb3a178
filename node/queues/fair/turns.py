"""With `fair_by_key`: which key's message goes next. All of this is in the leader's memory.

A *lane* lists the offsets of one key's waiting messages of one priority. The key with the fewest leases goes first.
Among equals, each has one turn in a *round*. A round goes through the log in offset order, so that reads are shared.

The window covers only the messages at a cursor. Any other is *opened ahead*: it gets a row and a bit in `removed`, and
can be delivered once that is committed. One commit opens the likely next messages of many lanes. That fixes no order.
"""

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable
from heapq import heapify, heappop, heappush
from typing import Final

from quorumlog.node.queues.backlog import Backlogs
from quorumlog.node.queues.capacity import NodeUsage
from quorumlog.node.queues.fair.running import NO_KEY, RunningKeys, key_of
from quorumlog.node.queues.keys import hash_of_key
from quorumlog.node.queues.log import QueueLog, Row
from quorumlog.node.queues.priorities.backlog import PriorityBacklog
from quorumlog.node.queues.priorities.kept import ROW_OVERHEAD_BYTES, KeptRecords
from quorumlog.node.queues.replicated.message import QueueMessage, Status
from quorumlog.node.queues.table import MessageTable
from quorumlog.node.util.lazy_heap import STALE_MIN

LANE_BYTES: Final = 512
OFFSET_BYTES: Final = 8
RESERVED_BYTES: Final = 1 << 20
"""A queue may always use this much, whatever the node's other queues use."""
AHEAD_MIN: Final = 32
AHEAD_MAX: Final = 2048
AHEAD_LANES_MAX: Final = 256
KEPT_MAX: Final = 128
"""The most records of a lane that one read keeps."""
_NONE: Final = -1

type _Entry = tuple[int, int, int, int]
"""A lane's leases, turn, first offset and key hash."""


class _Lane:
    __slots__ = ("entry", "key", "offsets", "position", "ready", "turn")

    def __init__(self, key: int, turn: int) -> None:
        self.key = key
        self.turn = turn
        """Twice its next round; one more if it has had a turn before, so that new keys begin a round."""
        self.offsets = array("q")
        """From `position` on: its messages in the backlog. Those that have left it otherwise are skipped."""
        self.position = 0
        self.ready: list[int] | None = None
        """A heap of the offsets of its open, ready messages. Stale ones are skipped."""
        self.entry: _Entry | None = None
        """Its valid entry in the heap; None while it may not be served."""


class _Line:
    """The lanes of one priority."""

    def __init__(self, backlog: PriorityBacklog) -> None:
        self.backlog = backlog
        self.lanes: dict[int, _Lane] = {}
        self.heap: list[_Entry] = []
        self.round = 0
        self.planned: deque[tuple[_Lane, int]] = deque()
        """Lanes and offsets whose records must be read before they are opened ahead."""
        self.read: list[QueueMessage] = []


class Turns:
    """The turns of one queue's keys on one partition."""

    def __init__(self, table: MessageTable, backlogs: Backlogs, log: QueueLog, usage: NodeUsage) -> None:
        self.running = RunningKeys()
        self._table = table
        self._backlogs = backlogs
        self._log = log
        self._usage = usage
        self._kept = KeptRecords(usage.kept)
        self._passes = log.passes
        self._lines: dict[int, _Line] = {}
        self._indexed = 0
        """The lanes list all waiting messages below this offset."""
        self.size_bytes = 0
        self._reported_bytes = 0
        for message in table.open.values():
            self.on_moved(message, Status.RETURNING, message.status)

    def close(self) -> None:
        self._kept.clear()
        self._usage.lane_bytes -= self._reported_bytes
        self._reported_bytes = 0

    @property
    def is_full(self) -> bool:
        usage = self._usage
        return self.size_bytes >= max(RESERVED_BYTES, usage.lane_bytes_max - usage.lane_bytes + self._reported_bytes)

    @property
    def is_behind(self) -> bool:
        """Whether `index` has work."""
        return self._indexed < self._backlogs.scanned and not self.is_full

    def index(self, count_max: int) -> None:
        """Add counted records to their lanes. Raises NotLoaded."""
        backlogs = self._backlogs
        self._indexed = max(self._indexed, backlogs.floor(), self._log.start)
        if not backlogs.count and not self._table.counts[Status.READY] and not self._table.counts[Status.RETURNING]:
            self._lines.clear()  # whatever is left in them was purged or has expired
            self._kept.clear()
            self.size_bytes = 0
        try:
            while count_max > 0 and self.is_behind:
                start = min(backlogs.removed.skip(self._indexed), backlogs.scanned)
                offsets, rows = self._log.read_run(start, min(backlogs.scanned, start + count_max))
                self._add(offsets, rows)
                if offsets or start == backlogs.scanned:
                    self._indexed = offsets[-1] + 1 if offsets else start
                else:
                    self._indexed = min(max(start + 1, self._log.skip_gap(start)), backlogs.scanned)
                count_max -= max(1, len(offsets))
        finally:
            self._place_changed()
            self._usage.lane_bytes += self.size_bytes - self._reported_bytes
            self._reported_bytes = self.size_bytes

    def _add(self, offsets: list[int], rows: list[Row]) -> None:
        backlogs = self._backlogs
        removed = backlogs.removed if backlogs.removed.bitmaps else ()
        sorts = backlogs.sorts
        priority: int | None = 0
        lanes: dict[tuple[int, bytes], array[int]] = {}
        added = 0
        for offset, (record, _) in zip(offsets, rows, strict=True):
            if offset in removed or (sorts and (priority := backlogs.priority_of(record)) is None):
                continue
            if (listed := lanes.get(name := (priority, record.key))) is None:
                lane = self._lane(priority, hash_of_key(name[1]) if name[1] else NO_KEY)
                listed = lanes[name] = lane.offsets
                if lane.entry is None:
                    self.running.changed.add(lane.key)
            listed.append(offset)
            added += 1
        self.size_bytes += OFFSET_BYTES * added

    def _lane(self, priority: int, key: int) -> _Lane:
        if (line := self._lines.get(priority)) is None:
            line = self._lines[priority] = _Line(self._backlogs.of(priority))
        if (lane := line.lanes.get(key)) is None:
            lane = line.lanes[key] = _Lane(key, 2 * line.round + 2)
            self.size_bytes += LANE_BYTES
        return lane

    def on_moved(self, message: QueueMessage, source: Status, target: Status) -> None:
        """An open message changes its status."""
        key = key_of(message)
        self.running.on_moved(key, message, source, target)
        if target is Status.LEASED:
            line = self._lines.get(message.priority)
            if source is not Status.LEASED and line is not None and (lane := line.lanes.get(key)) is not None:
                line.round = max(line.round, lane.turn // 2)
                lane.turn = 2 * line.round + 3
        elif target is Status.READY:
            lane = self._lane(message.priority, key)
            if lane.ready is None:
                lane.ready = []
            heappush(lane.ready, message.offset)
        if source is Status.READY and target is not Status.READY:
            self._kept.drop(message.priority, (message.offset,))

    def on_ended(self, leased: Iterable[QueueMessage]) -> None:
        self.running.on_ended(leased)

    def has_lane(self, key: int) -> bool:
        return any(key in line.lanes for line in self._lines.values())

    def on_key_free(self, key: int) -> None:
        self.running.changed.add(key)

    def _is_busy(self, key: int) -> bool:
        return self._backlogs.ordered and self._table.is_busy(key)

    def _place_changed(self) -> None:
        for line in self._lines.values():
            for key in self.running.changed:
                if (lane := line.lanes.get(key)) is not None:
                    self._place(line, lane)
        self.running.changed.clear()

    def _place(self, line: _Line, lane: _Lane) -> None:
        key = lane.key
        if (offset := self._first_ready(lane)) == _NONE:
            if (offset := self._first_waiting(line, lane)) == _NONE:
                del line.lanes[key]
                self.size_bytes -= LANE_BYTES + OFFSET_BYTES * len(lane.offsets)
            elif self._is_busy(key):
                offset = _NONE
                self._table.key_awaited |= self._table.unproposed_releases > 0 and key not in self.running.counts
        if offset == _NONE or not self.running.allows(key):
            lane.entry = None
        elif (entry := (self.running.counts.get(key, 0), lane.turn, offset, key)) != lane.entry:
            lane.entry = entry
            heappush(line.heap, entry)
            if len(line.heap) > 2 * len(line.lanes) + STALE_MIN:
                line.heap[:] = [one.entry for one in line.lanes.values() if one.entry is not None]
                heapify(line.heap)

    def _first_ready(self, lane: _Lane) -> int:
        while ready := lane.ready:
            if (message := self._table.open.get(ready[0])) is not None and message.status is Status.READY:
                return ready[0]
            heappop(ready)
        lane.ready = None
        return _NONE

    def _first_waiting(self, line: _Line, lane: _Lane) -> int:
        offsets = lane.offsets
        removed = self._backlogs.removed
        position = bisect_left(offsets, self._backlogs.position(line.backlog), lane.position)
        while position < len(offsets) and offsets[position] in removed:
            position += 1
        if position > lane.position and not lane.ready and not self._table.counts[Status.RETURNING]:
            self._kept.drop(line.backlog.priority, offsets[lane.position : position])
        if 2 * position > len(offsets):
            del offsets[:position]
            self.size_bytes -= OFFSET_BYTES * position
            position = 0
        lane.position = position
        return offsets[position] if position < len(offsets) else _NONE

    def _first_lane(self, line: _Line) -> _Lane | None:
        heap = line.heap
        while heap:
            if (lane := line.lanes.get(heap[0][3])) is not None and lane.entry is heap[0]:
                return lane
            heappop(heap)
        return None

    def front(self, backlog: PriorityBacklog, wanted: int, room: int) -> QueueMessage | None:
        """The message whose turn it is. None if there is none, or it was opened ahead just now. Raises NotLoaded.

        About `wanted` messages may follow soon, and the table has `room` for so many more.
        """
        if self.running.changed:
            self._place_changed()
        if (line := self._lines.get(backlog.priority)) is None:
            return None
        while (lane := self._first_lane(line)) is not None:
            entry = line.heap[0]
            offset = entry[2]
            if lane.ready:
                return self._table.open[offset]
            self._place(line, lane)  # its first message may have been purged, or have expired
            if lane.entry is not entry:
                continue
            if room <= 0:
                message = self._table.first_returned(backlog)
                return message if message and self.running.allows(key_of(message)) else None
            if (head := self._backlogs.head(backlog)) is not None and head.offset == offset:
                return head
            if not line.planned:
                self._plan(line, min(max(wanted, AHEAD_MIN), AHEAD_MAX, room))
            self._open_ahead(line)
            if self._table.counts[Status.RETURNING]:
                return None
        return None

    def _plan(self, line: _Line, count: int) -> None:
        lanes = []
        while len(lanes) < min(count, AHEAD_LANES_MAX) and (lane := self._first_lane(line)) is not None:
            lanes.append(lane)
            heappop(line.heap)
        for lane in lanes:
            assert lane.entry is not None
            heappush(line.heap, lane.entry)
        planned = []
        share = max(1, count // len(line.lanes))  # of all lanes, or rows would pile up in those that wait
        for lane in lanes:
            if (more := share - len(lane.ready or ())) > 0 and not self._is_busy(lane.key):
                self._first_waiting(line, lane)
                planned += [(lane, offset) for offset in lane.offsets[lane.position : lane.position + more]]
        line.planned.extend(sorted(planned, key=lambda one: one[1]))

    def _open_ahead(self, line: _Line) -> None:
        """Read all that is planned, and then open it with one commit. Raises NotLoaded."""
        backlogs = self._backlogs
        while line.planned:
            lane, offset = line.planned[0]
            message = backlogs.message_of(offset, self._read_ahead(line, lane, offset))
            line.planned.popleft()
            if message is not None:
                line.read.append(message)
            elif offset in lane.offsets[lane.position : lane.position + AHEAD_MAX]:  # retention has removed it
                del lane.offsets[bisect_left(lane.offsets, offset)]
                self.size_bytes -= OFFSET_BYTES
        messages = [message for message in line.read if backlogs.holds(message) and not self._is_busy(message.key_hash)]
        line.read = []
        self._table.open_ahead(messages)

    def _read_ahead(self, line: _Line, lane: _Lane, offset: int) -> Row:
        """Keep the lane's next records that the same read brings, or each turn of each lane might take a read."""
        priority = line.backlog.priority
        if (row := self._from_kept(priority, offset)) is not None:
            return row
        row = self._log.read(offset)
        if len(line.lanes) > AHEAD_MIN // 2:  # the log's cache serves fewer
            record_bytes = self._kept.mean_bytes or row[0].ByteSize() + ROW_OVERHEAD_BYTES
            count = min(KEPT_MAX, max(1, self._kept.share_bytes // (record_bytes * len(line.lanes))))
            first = bisect_left(lane.offsets, offset, lane.position)
            for record, appended_ms in self._log.loaded(lane.offsets[first : first + count]):
                self._kept.add(priority, record, appended_ms)
        return row

    def _from_kept(self, priority: int, offset: int) -> Row | None:
        if self._passes != self._log.passes:
            self._passes = self._log.passes
            self._kept.clear()
        return self._kept.get(priority, offset) if offset >= self._log.start else None

    def read(self, backlog: PriorityBacklog, offset: int) -> Row:
        """Like `Backlogs.read`."""
        return self._from_kept(backlog.priority, offset) or self._log.read(offset)
