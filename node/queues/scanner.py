"""Decides how many new records a dispatcher scans at a time.

A new queue or new tags leave a backlog in every partition. Scanned all at once, they would block the node.
So the partitions of a queue take turns and rest between steps. Those that work in runs instead scan only a little ahead
of their workers.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from quorumlog.node.clock import Clock
from quorumlog.node.queues.backlog import Backlogs
from quorumlog.node.queues.limits import is_bounded, rejects_when_full
from quorumlog.node.queues.log import QueueLog
from quorumlog.node.queues.workers import Workers
from quorumlog.proto import client_pb2 as pb

SCAN_AT_ONCE: Final = 64
"""Up to this many records are scanned without waiting for the partition's turn."""
SMALL_BACKLOG: Final = 100_000
"""About a second of work, divided evenly among a topic's partitions. So little is scanned like arriving records."""
SCAN_TURN: Final = 4096
"""Records in one turn, and the most in one step."""
SCAN_STEP: Final = 512
"""Records in one step while other partitions wait."""
REST_SHARE: Final = 0.5
"""The pause after a step, as a share of its time, for each queue that scans. One event-loop iteration is too little: a
gRPC call takes several.
"""
REST_SECONDS_MAX: Final = 1.0
INDEX_STEP_SECONDS: Final = 0.001
"""A step of indexing on an idle node. A write waits for several steps, and takes only a few milliseconds itself."""
INDEX_LATE_SHARE: Final = 0.5
"""On a busy node, a step begins late, and goes on for this share of its delay. Requests wait that long anyway."""
INDEX_STEP_SECONDS_MAX: Final = 0.01
INDEX_PIECES_MAX: Final = 32
INDEX_SILENCE_SECONDS: Final = 1.0
"""An indexer that makes no step for so long loses its turn."""
SCAN_AHEAD: Final = 4096
"""A queue that works in runs counts no further, so a backlog is decoded only once, and an idle group costs nothing."""
NODE_SCAN_AHEAD: Final = 4 * SCAN_AHEAD
"""The look-ahead shared by a node's scanners that have more to scan, so that what they have decoded stays in the
cache.
"""


class NodeScans:
    """The scanners of a node that are behind their logs."""

    def __init__(self) -> None:
        self.on_demand: set[Scanner] = set()
        self.lines: dict[tuple[str, int], dict[Scanner, None]] = {}
        """By queue, so that none waits for another's backlog. The first has the turn."""
        self.indexers: dict[Scanner, None] = {}
        """Those that index an inherited backlog, by priority or by key. The first has the turn."""
        self.indexing_rests_until = -inf
        """No queue indexes an inherited backlog before this time, so all together leave the node time for requests."""


class Scanner:
    """Scans for one dispatcher; `wake(seconds)` schedules its next run."""

    def __init__(
        self,
        queue: pb.Queue,
        backlogs: Backlogs,
        log: QueueLog,
        workers: Workers,
        node: NodeScans,
        clock: Clock,
        wake: Callable[[float], None],
        partitions: int,
    ) -> None:
        self.policy = queue.policy
        self._partitions = partitions
        self._queue = queue.name, queue.queue_id
        self._backlogs = backlogs
        self._log = log
        self._workers = workers
        self._node = node
        self._clock = clock
        self._wake = wake
        self._rests_until = -inf
        self._turn_end: int | None = None
        self.start_backlog()

    def start_backlog(self) -> None:
        """The leader or the tags are new, so the records up to `backlog_end` are its backlog."""
        self.backlog_end = self._log.end
        self._is_small = (self.backlog_end - self._backlogs.scanned) * self._partitions <= SMALL_BACKLOG

    @property
    def is_behind(self) -> bool:
        """Whether there are records that it wants to scan."""
        if self._backlogs.scanned >= self._log.end:
            return False
        return not (self._is_on_demand and self._backlogs.count >= self._look_ahead)

    @property
    def _is_on_demand(self) -> bool:
        """Compaction leaves no trace of what it removes, so records must be counted before it comes."""
        return self._backlogs.in_runs and not self._log.compacts

    @property
    def _look_ahead(self) -> int:
        share = NODE_SCAN_AHEAD // max(1, len(self._node.on_demand))
        return min(SCAN_AHEAD, 1 + max(share, self._workers.usable_credit))

    @property
    def _is_urgent(self) -> bool:
        """Whether a wait would change a result or hold up a Receive call. Streams read all partitions."""
        if rejects_when_full(self.policy) or (self.policy.HasField("ttl_ms") and not self.policy.ttl_ms):
            return True
        if (self._is_small or self._backlogs.scanned >= self.backlog_end) and not self._arrivals_can_wait:
            return True
        return self._workers.has_waiting_poll and (not self._backlogs.count or self.policy.max_priority > 0)

    @property
    def _arrivals_can_wait(self) -> bool:
        """Order, limits and counts must hold right after a send. But a topic may have many idle following queues."""
        if not self.policy.follows_retention or self.policy.max_priority or is_bounded(self.policy):
            return False
        return not self._log.compacts and (self._backlogs.count > 0 or not self._workers.waiting)

    def run(self, inherited: int = 0) -> None:
        """Do one step. A new leader passes the size of the window that it must open. Raises NotLoaded."""
        unscanned = self._log.end - self._backlogs.scanned
        if unscanned > 0 and self._is_on_demand:
            self._leave_line()
            self._node.on_demand.add(self)
            self._backlogs.scan(max(self._look_ahead - self._backlogs.count, min(inherited, SCAN_TURN)))
            if self._backlogs.scanned >= self._log.end:
                self.pause()
            elif inherited or self.is_behind:
                self._wake(0)
        elif self._log.problem or (self._is_urgent if unscanned > SCAN_AT_ONCE else self._turn_end is None):
            self.run_now()
        elif (rest_seconds := self._rests_until - self._clock.now()) > 0:
            self._wake(rest_seconds)
            self._backlogs.scan(SCAN_AT_ONCE if unscanned <= SCAN_AT_ONCE else 0)
        elif unscanned <= SCAN_AT_ONCE:
            self.run_now()
        else:
            self._run_in_turn()

    def run_now(self) -> None:
        """Do one step without a turn. Raises NotLoaded."""
        self.pause()
        self._backlogs.scan(SCAN_TURN)
        if self.is_behind:
            self._wake(0)

    def index_inherited(self) -> None:
        """Do one step of `Backlogs.index_inherited` in its turn. Raises NotLoaded."""

        def index() -> bool:
            self._backlogs.index_inherited(SCAN_STEP)
            return False

        self.index_in_turn(index)

    def index_in_turn(self, index: Callable[[], bool]) -> None:
        """Do one step of indexing, unless another partition has the turn, or the node rests. Raises NotLoaded.

        `index` does a small piece, and returns whether it needs the turn for more, because it holds records.
        """
        node = self._node
        now = self._clock.now()
        if not node.indexers:
            node.indexing_rests_until = max(node.indexing_rests_until, now)
        node.indexers[self] = None
        if (first := next(iter(node.indexers))) is not self:
            if now >= node.indexing_rests_until + INDEX_SILENCE_SECONDS:
                first._leave_indexers()
            self._wake(INDEX_SILENCE_SECONDS)
            return
        if now >= node.indexing_rests_until:
            self._index_step(index)
        self._wake(node.indexing_rests_until - self._clock.now())

    def _index_step(self, index: Callable[[], bool]) -> None:
        began = self._clock.now()
        delay = began - self._node.indexing_rests_until
        seconds = min(max(INDEX_STEP_SECONDS, INDEX_LATE_SHARE * delay), INDEX_STEP_SECONDS_MAX)
        keeps_turn = not self._log.problem
        try:
            for _ in range(INDEX_PIECES_MAX):
                if not index():
                    keeps_turn = False
                    break
                if self._clock.now() - began >= seconds:
                    break
        finally:
            now = self._clock.now()
            self._node.indexing_rests_until = now + min(REST_SHARE * (now - began), REST_SECONDS_MAX)
            if not keeps_turn:
                self._leave_indexers()

    def _leave_indexers(self) -> None:
        node = self._node
        had_turn = next(iter(node.indexers), None) is self
        node.indexers.pop(self, None)
        if had_turn and node.indexers:
            node.indexing_rests_until = max(node.indexing_rests_until, self._clock.now())
            next(iter(node.indexers))._wake(0)

    def _run_in_turn(self) -> None:
        """The turn lasts while records are loaded, or the other partitions would push them out of the cache."""
        if self._turn_end is not None and self._backlogs.scanned >= self._turn_end:
            self._leave_line()
        line = self._node.lines.setdefault(self._queue, {})
        line[self] = None
        if next(iter(line)) is not self:
            self._backlogs.scan(0)  # only follows the log's start
            return
        if self._turn_end is None:
            self._turn_end = self._backlogs.scanned + SCAN_TURN
        began = self._clock.now()
        try:
            self._backlogs.scan(SCAN_TURN if len(line) == 1 else SCAN_STEP)
        finally:
            now = self._clock.now()
            self._rests_until = now + min(REST_SHARE * len(self._node.lines) * (now - began), REST_SECONDS_MAX)
        self._wake(self._rests_until - now)  # it keeps the turn until then, even if it has finished

    def pause(self) -> None:
        """Leave its turn and its share of the look-ahead to others, until it runs again."""
        self._node.on_demand.discard(self)
        self._leave_line()

    def close(self) -> None:
        """Leave all lines."""
        self.pause()
        self._leave_indexers()

    def _leave_line(self) -> None:
        if self not in (line := self._node.lines.get(self._queue, {})):
            return
        del line[self]
        self._turn_end = None
        if line:
            next(iter(line))._wake(0)
        else:
            del self._node.lines[self._queue]
