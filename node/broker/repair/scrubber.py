"""Scrubber: reads every log periodically, to find damage before a reader does or a second disk fails.

The node reads all its entries in small slices, in the thread for cold reads and at a limited rate. A damaged entry is
reported to its replica, and `entry_repair` fetches it from a peer.

A pass begins at every start, even after a clean stop: progress is not stored, disks also fail while the node is down,
and a node that restarts more often than the period would otherwise never finish a pass. The next pass begins one period
after the previous one began.

Quiesced Raft groups stay quiesced unless damage is found.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.resources.cold_reads import ColdReader
from quorumlog.node.broker.core.service import Service
from quorumlog.node.errors import EntryDamaged
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.kv.interface import Storage
from quorumlog.node.storage.log.reads import survey
from quorumlog.node.storage.log.view import LogPlan
from quorumlog.raft import LogIndex

SLICE_COST_BYTES: Final = 256 << 10
"""The size of one read: a few milliseconds of disk time, and about one of CPU time."""

ENTRY_COST_BYTES: Final = 1 << 10
"""Added to each entry's size: checking a small entry takes more CPU time than disk time."""

GROUP_COST_BYTES: Final = 16 << 10
"""The minimum cost of a Raft group, so that ten thousand small ones are not checked all at once."""

BURST_SECONDS: Final = 0.1
"""Unused rate accumulates for this long, which covers the time between ticks."""


class Slice(NamedTuple):
    """The result of checking one slice of a log."""

    next_index: int
    cost_bytes: int
    damaged: tuple[LogIndex, ...]


class Pass(NamedTuple):
    """A pass over all logs that has ended; times are the clock's."""

    began_at: float
    ended_at: float


class Scrubber(Service):
    """Reads all logs of this node, again and again.

    Args:
        bytes_per_second: what it may read, 0 for nothing.
        period_seconds: from the beginning of one pass to that of the next, unless a pass takes longer.
    """

    def __init__(
        self, context: BrokerContext, cold: ColdReader, bytes_per_second: float, period_seconds: float
    ) -> None:
        self._multi = context.multi
        self._cold = cold
        self._clock = context.clock
        self._bytes_per_second = bytes_per_second
        self._period_seconds = period_seconds
        self._began_at = 0.0
        self._next_pass = 0.0
        self._passing = False
        self._waiting: list[int] = []  # Raft groups that this pass has yet to check
        self._group_id = 0  # the Raft group being checked; `_last_index` is its log end when that began
        self._next_index = 0
        self._last_index = 0
        self._reading = False
        self._free_at = 0.0  # when the rate lets the next slice be read
        self.last_pass: Pass | None = None
        """The last completed pass, if any."""
        self.found = 0
        """Damaged entries met since the start that nobody had noted before."""

    def tick(self, now: float) -> None:
        """Begin a pass when it is time, and go on with the one that has begun."""
        if self._bytes_per_second == 0 or self._reading:
            return
        if not self._passing:
            if now < self._next_pass:
                return
            self._passing = True
            self._began_at = now
            self._next_pass = now + self._period_seconds
            # Raft groups created during the pass are freshly written, so they can wait for the next one.
            self._waiting = sorted(self._multi.replicas, reverse=True)
        self._go_on(now)

    def _go_on(self, now: float) -> None:
        """Look at what comes next until a read is under way or the rate is used up."""
        while not self._reading and self._free_at <= now:
            if self._multi.stalled:
                return  # some entries are not written yet, and the disk is busy
            replica = self._multi.replicas.get(self._group_id)
            if replica is not None and replica.stopped is None and self._read(replica):
                return
            if not self._waiting:
                self._passing = False
                self._group_id = 0
                self.last_pass = Pass(self._began_at, now)
                return
            self._group_id = self._waiting.pop()
            self._next_index = 0
            replica = self._multi.replicas.get(self._group_id)
            self._last_index = 0 if replica is None else replica.log.last_index()
            self._charge(GROUP_COST_BYTES, now)

    def _read(self, replica: Replica) -> bool:
        """Have the next slice of a log read; False when the log has none."""
        plan = replica.log.plan_check(LogIndex(self._next_index), LogIndex(self._last_index))
        if plan.first_index > plan.last_index:
            return False
        self._reading = True
        self._cold.submit(partial(read_slice, plan=plan), partial(self._on_read, replica, plan))
        return True

    def _on_read(self, replica: Replica, plan: LogPlan, found: Slice) -> None:
        now = self._clock.now()
        self._reading = False
        self._charge(found.cost_bytes, now)
        # Ignore the result if the replica was removed or replaced. If the log was cut meanwhile, the deleted entries
        # look damaged, so what remains of the slice is read again.
        if self._multi.replicas.get(plan.group_id) is replica and replica.log.still_holds(plan):
            self._next_index = found.next_index
            self._note(replica, [index for index in found.damaged if index not in plan.unsound])
        self._go_on(now)

    def _note(self, replica: Replica, damaged: Sequence[LogIndex]) -> None:
        if not damaged:
            return
        known = len(replica.log.damaged)
        for index in damaged:
            replica.note_damage(index)
        self.found += len(replica.log.damaged) - known
        self._multi.touch(replica)  # so that a leader transfers leadership now

    def _charge(self, cost_bytes: int, now: float) -> None:
        self._free_at = max(self._free_at, now - BURST_SECONDS) + cost_bytes / self._bytes_per_second


def read_slice(storage: Storage, plan: LogPlan) -> Slice:
    """Check the plan's entries, up to SLICE_COST_BYTES. Runs in a thread. Raises StorageFailed."""
    cost_bytes = 0
    next_index: int = plan.first_index
    damaged: list[LogIndex] = []
    for item in survey(storage, plan.group_id, plan.first_index, plan.last_index, SLICE_COST_BYTES):
        cost_bytes += ENTRY_COST_BYTES
        if isinstance(item, EntryDamaged):
            damaged.append(LogIndex(item.index))
        else:
            cost_bytes += len(item[1].data)
        next_index += 1
        if cost_bytes >= SLICE_COST_BYTES:
            break
    return Slice(next_index, cost_bytes, tuple(damaged))
