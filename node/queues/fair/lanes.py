"""All lanes of a fair queue on one partition. They follow its backlogs and its table, within a budget of memory."""

from collections import Counter, defaultdict
from typing import Final

from quorumlog.node.queues.backlog import Backlogs
from quorumlog.node.queues.capacity import NodeUsage
from quorumlog.node.queues.fair.lane import LANE_BYTES, OFFSET_BYTES, KeyLane
from quorumlog.node.queues.fair.line import Line
from quorumlog.node.queues.fair.running import RunningKeys, key_of
from quorumlog.node.queues.replicated.message import QueueMessage
from quorumlog.node.queues.table import MessageTable
from quorumlog.node.util.lazy_heap import STALE_MIN

RESERVED_BYTES: Final = 1 << 20
"""A queue may always use this much, whatever the node's other queues use."""


class Lanes:
    """Changes are only noted as they come. `refresh` then brings the lanes and their places up to date."""

    def __init__(self, table: MessageTable, backlogs: Backlogs, running: RunningKeys, usage: NodeUsage) -> None:
        self._table = table
        self._backlogs = backlogs
        self._running = running
        self._usage = usage
        self.lines: dict[int, Line] = {}
        """By priority: the lines that have a lane."""
        self.waiting = Counter[int]()
        """By key hash: the messages in its lanes. It has exactly the keys that have a lane."""
        self.ready: dict[int, int] = {}
        """By offset, the key of each open message in a lane: READY ones, and those that were just opened ahead."""
        self._held: dict[int, int] = {}
        """The part of `waiting` whose keys are paused, at their limit, or busy in an ordered queue."""
        self.held_back = 0
        """The sum of those."""
        self._changed = running.changed
        """The keys whose lanes need a new place."""
        self._left: defaultdict[KeyLane, list[int]] = defaultdict(list)
        """The offsets that have left the backlog, and that their lane still lists."""
        self._keys_peak = 0
        """The most keys since the dictionaries were last shrunk."""
        self._size_bytes = 0
        """The memory of all lanes."""
        self._reported_bytes = 0
        """Its part of `NodeUsage.lane_bytes`."""

    @property
    def free_bytes(self) -> int:
        """How much more memory the lanes may take. It can be negative."""
        used_elsewhere = self._usage.lane_bytes - self._reported_bytes
        return max(RESERVED_BYTES, self._usage.lane_bytes_max - used_elsewhere) - self._size_bytes

    def _report(self) -> None:
        self._usage.lane_bytes += self._size_bytes - self._reported_bytes
        self._reported_bytes = self._size_bytes

    def clear(self) -> None:
        """Drop all lanes."""
        self.lines = {}
        self.waiting = Counter()
        self.ready = {}
        self._held = {}
        self.held_back = 0
        self._left.clear()
        self._keys_peak = 0
        self._size_bytes = 0
        self._report()

    def find(self, priority: int, key: int) -> KeyLane | None:
        line = self.lines.get(priority)
        return None if line is None else line.lanes.get(key)

    def _create(self, priority: int, key: int) -> KeyLane:
        if (line := self.lines.get(priority)) is None:
            line = Line(self._backlogs.of(priority))
            self.lines[priority] = line
        lane = KeyLane(key, line.next_turn(is_new=True))
        line.lanes[key] = lane
        self.waiting.setdefault(key, 0)
        self._keys_peak = max(self._keys_peak, len(self.waiting))
        self._size_bytes += LANE_BYTES
        return lane

    # What comes and goes.

    def add_listed(self, priority: int, key: int, offsets: list[int]) -> None:
        """Add messages in the backlog, which lie behind all that were added before."""
        lane = self.find(priority, key) or self._create(priority, key)
        lane.extend(offsets)
        self.waiting[key] += len(offsets)
        self._size_bytes += OFFSET_BYTES * len(offsets)
        if lane.rank is None:
            self._changed.add(key)

    def remove_listed(self, lane: KeyLane, offset: int) -> None:
        """A message is no longer in the backlog. The lane need not list it."""
        self._left[lane].append(offset)
        self._changed.add(lane.key)

    def remove_below(self, lane: KeyLane, offset: int) -> None:
        """The backlog has no message below this offset."""
        if (first := lane.first_listed()) is not None and first < offset:
            self._size_bytes -= OFFSET_BYTES * lane.discard_below(offset)
            self._changed.add(lane.key)

    def add_ready(self, message: QueueMessage) -> None:
        """Add an open message."""
        key = key_of(message)
        lane = self.find(message.priority, key) or self._create(message.priority, key)
        lane.add_ready(message.offset)
        self.ready[message.offset] = key
        self._changed.add(key)

    def remove_ready(self, lane: KeyLane, offset: int) -> None:
        lane.remove_ready(offset)
        del self.ready[offset]
        self._changed.add(lane.key)

    # Their order.

    def is_blocked(self, lane: KeyLane) -> bool:
        """With `ordered_by_key`: whether its messages in the backlog must wait for an open one."""
        return self._backlogs.ordered and self._table.is_busy(lane.key)

    def serve(self, line: Line, lane: KeyLane, offset: int) -> None:
        """A ready message is leased. Its line is up to date at once, and the rest at the next `refresh`."""
        self.remove_ready(lane, offset)
        line.end_turn(lane)
        count = self._place(line, lane, self._running.allows(lane.key))
        if lane.rank is not None and len(self.lines) == 1:  # there is no rest
            self.waiting[lane.key] = count
            self._changed.remove(lane.key)

    def place_again(self, keys: list[int]) -> None:
        """Let `refresh` give their lanes a new place."""
        self._changed.update(keys)

    def refresh(self) -> None:
        """Apply what has changed."""
        if self._changed:
            self._place_changed()
        if self._size_bytes != self._reported_bytes:
            self._shrink()
            self._report()

    def _place_changed(self) -> None:
        if self._left:
            for lane, offsets in self._left.items():
                self._size_bytes -= OFFSET_BYTES * lane.discard(sorted(offsets))
            self._left.clear()
        lines = list(self.lines.values())
        for key in self._changed:
            is_allowed = self._running.allows(key)
            count = 0
            is_placed = False
            for line in lines:
                if (found := line.lanes.get(key)) is not None:
                    count += self._place(line, found, is_allowed)
                    is_placed |= found.rank is not None
            if count:
                self.waiting[key] = count
            else:
                self.waiting.pop(key, None)
            if self._held:
                self.held_back -= self._held.pop(key, 0)
            if count and not is_placed:
                self._held[key] = count
                self.held_back += count
        self._changed.clear()

    def _place(self, line: Line, lane: KeyLane, is_allowed: bool) -> int:
        """Give it a place if it may be served, or delete it if it is empty. Returns its count."""
        key = lane.key
        lane.rank = None
        if lane.ready_count:
            offset = lane.first_ready(self.ready)
        elif (first := lane.first_listed()) is None:
            del line.lanes[key]
            self._size_bytes -= lane.size_bytes
            return 0
        elif self.is_blocked(lane):
            # If no worker has the open message, it may be settled, and then the next commit frees the key.
            self._table.key_awaited |= self._table.unproposed_releases > 0 and key not in self._running.counts
            return lane.count
        else:
            offset = first
        if is_allowed:
            line.place(lane, self._running.counts.get(key, 0), offset)
        return lane.count

    def _shrink(self) -> None:
        for priority in [priority for priority, line in self.lines.items() if not line.lanes]:
            del self.lines[priority]
        if self._keys_peak > 4 * len(self.waiting) + STALE_MIN:
            self._keys_peak = len(self.waiting)
            self.waiting = Counter(self.waiting)
            for line in self.lines.values():
                line.shrink()
