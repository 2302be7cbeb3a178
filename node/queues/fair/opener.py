"""Opens messages *ahead* of their backlog's cursor.

The window covers only the messages at a cursor. Any other gets a row and a bit in `removed`, and can be delivered once
that is committed. One commit opens the likely next messages of many lanes. That fixes no order.
"""

from collections import deque
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from quorumlog.node.queues.backlog import Backlogs
from quorumlog.node.queues.fair.lanes import Lanes
from quorumlog.node.queues.fair.line import Line
from quorumlog.node.queues.fair.reader import LaneReader
from quorumlog.node.queues.fair.running import key_of
from quorumlog.node.queues.log import NO_RECORD, QueueLog
from quorumlog.node.queues.replicated.message import QueueMessage
from quorumlog.node.queues.table import MessageTable

AHEAD_DEMANDS: Final = 4
"""One commit opens this many times what the workers can hold, between AHEAD_MIN and AHEAD_MAX messages."""
AHEAD_MIN: Final = 32
AHEAD_MAX: Final = 2048
LANES_MAX: Final = 256
"""The lanes that one commit opens. Each may change a bitmap of `removed`, and need a read."""


@dataclass(slots=True)
class _Plan:
    """The messages of one line that the next commit will open."""

    line: Line
    keys: list[int]
    """Their lanes may have lost their place in the line, and get a new one when the plan is carried out."""
    unread: deque[tuple[int, int]]
    """The ascending offsets whose records must still be read, each with its key."""
    messages: list[QueueMessage] = field(default_factory=list)
    """What was read so far."""


class Opener:
    """Opens for one queue on one partition."""

    def __init__(
        self, lanes: Lanes, reader: LaneReader, table: MessageTable, backlogs: Backlogs, log: QueueLog
    ) -> None:
        self._lanes = lanes
        self._reader = reader
        self._table = table
        self._backlogs = backlogs
        self._log = log
        self._plan: _Plan | None = None
        """Set while it waits for records."""

    @property
    def has_plan(self) -> bool:
        """Whether `carry_out` must finish before the lines can be asked again."""
        return self._plan is not None

    def drop_plan(self) -> None:
        """The lanes are gone."""
        self._plan = None

    def plan(self, line: Line, demand: int, room: int) -> None:
        """Choose messages. The workers can hold `demand`, and the table has `room` for so many more."""
        count = min(max(AHEAD_DEMANDS * demand, AHEAD_MIN), AHEAD_MAX, (room + 1) // 2)
        lanes_max = min(count, LANES_MAX)
        if len(line.lanes) <= lanes_max:  # those with a few open messages left would need the next commit
            lanes = [lane for lane in line.lanes.values() if lane.rank is not None]
        else:
            lanes = list(islice(line.take_unopened(), lanes_max))
        # Rows must not pile up in lanes that wait. So a lane gets more than its part only while few rows are ready.
        share = max(1, count // len(line.lanes), (count - len(self._lanes.ready)) // (2 * len(lanes)))
        unread = []
        for lane in lanes:
            self._lanes.remove_below(lane, self._log.start)
            if share > lane.ready_count and not self._lanes.is_blocked(lane):
                unread += [(offset, lane.key) for offset in lane.next_listed(share - lane.ready_count)]
        self._reader.want(line, lanes)
        self._plan = _Plan(line, [lane.key for lane in lanes], deque(sorted(unread)))

    def carry_out(self) -> None:
        """Read all that is planned, and then open it. Raises NotLoaded, and continues when it is called again."""
        plan = self._plan
        assert plan is not None
        line = plan.line
        priority = line.backlog.priority
        while plan.unread:
            offset, key = plan.unread[0]
            row = self._reader.read_ahead(line, offset)
            plan.unread.popleft()
            if row[0] is not NO_RECORD:
                plan.messages.append(self._backlogs.listed_message(offset, row, priority, key))
            elif (lane := line.lanes.get(key)) is not None:  # retention or compaction has removed it
                self._lanes.remove_listed(lane, offset)
        self._plan = None
        self._lanes.place_again(plan.keys)
        self._open(line, plan.messages)

    def _open(self, line: Line, messages: list[QueueMessage]) -> None:
        """While records were read, a message may have left its backlog, or a redrive may have taken its key."""
        backlogs = self._backlogs
        table = self._table
        start = backlogs.position(line.backlog)
        chosen = []
        for message in messages:
            is_held = message.offset >= start and message.offset not in backlogs.removed
            if is_held and message.key_hash and table.is_busy(message.key_hash):
                continue
            if (lane := line.lanes.get(key_of(message))) is not None:
                self._lanes.remove_listed(lane, message.offset)
            if is_held:
                chosen.append(message)
        # They join their lanes now, or a lane that has no others would be deleted, and lose its turn.
        for message in table.open_ahead(line.backlog, chosen) if chosen else ():
            self._lanes.add_ready(message)
        for message in messages:
            if message.offset not in table.open:
                self._reader.forget(message.priority, message.offset)
