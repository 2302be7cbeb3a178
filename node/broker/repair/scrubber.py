"""Scrubber: reads every log periodically, to find damage before a reader does or a second disk fails.

The node reads all its entries in small slices, in a disk reader thread and at a limited rate. A damaged entry is
reported to its replica, and `entry_repair` fetches it from a peer.

One pass over all logs begins in each period, and is paced to take most of that period. The position is stored, so the
pass resumes after a restart and finishes even if restarts are frequent. A restart makes replicas forget which entries
are damaged, so the damaged ranges are stored too, and are checked first when the node starts.

Quiesced Raft groups stay quiesced unless damage is found.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, override

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.resources.cold_reads import ColdReader
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.repair.scrub_position import ScrubPosition, put_position, read_position
from quorumlog.node.errors import EntryDamaged
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.kv.interface import Storage
from quorumlog.node.storage.kv.keys import INDEX_MAX
from quorumlog.node.storage.log.reads import survey
from quorumlog.node.storage.log.view import LogPlan, LogView
from quorumlog.raft import LogIndex

SLICE_COST_BYTES: Final = 256 << 10
"""The size of one read: small, so that it occupies the disk and the CPU only briefly."""

ENTRY_COST_BYTES: Final = 1 << 10
"""Added to each entry's size: checking a small entry takes more CPU time than disk time."""

GROUP_COST_BYTES: Final = 16 << 10
"""The minimum cost of a Raft group, so that ten thousand small ones are not checked all at once."""

BURST_SECONDS: Final = 0.1
"""The scrubber may save up this many seconds of its read allowance, so that none is lost between ticks."""

PERIOD_SHARE: Final = 0.8
"""A pass is paced to take this much of its period. The rest allows for delays."""


BYTES_PER_SECOND_MIN: Final = SLICE_COST_BYTES
"""The lowest read rate. One slice a second costs almost nothing, so a node with little data just finishes early."""

REVIEW_SECONDS_MIN: Final = 1.0
REVIEW_SECONDS_MAX: Final = 30.0
"""A review stores the position and recomputes the read rate. The time between reviews is 1% of the period, kept within
these bounds.
"""


class Slice(NamedTuple):
    """The result of checking one slice of a log."""

    next_index: int
    cost_bytes: int
    damaged: tuple[LogIndex, ...]


class Pass(NamedTuple):
    """A pass over all logs that has ended; times are from `Clock.now`. `began_at` is -inf if it began
    before a restart.
    """

    began_at: float
    ended_at: float


@dataclass(slots=True)
class _Range:
    """What is left to check of one log."""

    group_id: int
    next_index: int = 0
    last_index: int = INDEX_MAX
    """Lowered to the log's end at the first read, so that a growing log does not hold up the pass."""


class Scrubber(Service):
    """Reads all logs of this node, again and again.

    Args:
        bytes_per_second: the highest read rate; 0 turns scrubbing off.
        period_seconds: the time from the beginning of one pass to that of the next, unless a pass takes longer.
    """

    def __init__(
        self, context: BrokerContext, storage: Storage, cold: ColdReader, bytes_per_second: float, period_seconds: float
    ) -> None:
        self._multi = context.multi
        self._catalogue = context.catalogue
        self._cold = cold
        self._clock = context.clock
        self._rate = bytes_per_second
        self._rate_max = bytes_per_second
        self._period_seconds = period_seconds
        stored = read_position(storage)
        self._stored = stored
        self._began_ms = stored.began_ms
        self._ended_ms = stored.ended_ms
        self._began_at = -math.inf
        self._next_pass = self._time_of(stored.began_ms) + period_seconds
        self._started = False
        self._waiting: list[_Range] = []  # the logs left in this pass, in reverse order
        self._suspect = [_Range(*one) for one in stored.damage]
        self._reading = False
        self._supervisor = context.supervisor
        self._free_at = -math.inf  # when the rate lets the next slice be read
        self._review_at = -math.inf
        ended_at = self._time_of(stored.ended_ms)
        self.last_pass = Pass(-math.inf, ended_at) if ended_at > -math.inf else None
        """The last completed pass, if any."""
        self.found = 0
        """How many damaged entries the scrubber was the first to find, since the node started."""

    def _time_of(self, wall_ms: int) -> float:
        """Convert a stored wall-clock time to a `Clock.now` time, or to -inf for "never".

        A time in the future also gives -inf, so that a wrong clock cannot postpone a pass.
        """
        age_ms = self._clock.machine_wall_ms() - wall_ms
        return self._clock.now() - age_ms / 1000 if wall_ms and age_ms >= 0 else -math.inf

    @override
    def tick(self, now: float) -> None:
        """Continue the current pass, or begin a new one if it is due."""
        if self._rate_max == 0:
            return
        if not self._started:  # resume the stored pass here, because the replicas are not open in `__init__`
            self._started = True
            if self._stored.group_id:
                self._waiting = self._logs_after(self._stored.group_id)
                self._waiting.append(_Range(self._stored.group_id, self._stored.next_index, self._stored.last_index))
        if not self._waiting and now >= self._next_pass:
            self._began_at = now
            self._began_ms = self._clock.machine_wall_ms()
            self._next_pass = now + self._period_seconds
            self._review_at = now
            # Raft groups created during the pass are freshly written, so they can wait for the next one.
            self._waiting = self._logs_after(0)
        if now >= self._review_at:
            self._review(now)
        self._go_on(now)

    def _logs_after(self, group_id: int) -> list[_Range]:
        return [_Range(one) for one in sorted(self._multi.replicas, reverse=True) if one > group_id]

    def _review(self, now: float) -> None:
        self._review_at = now + min(max(self._period_seconds / 100, REVIEW_SECONDS_MIN), REVIEW_SECONDS_MAX)
        self.store_position()
        if self._waiting:
            # Compute the rate from the whole period, not the time left, or a node would read at full speed after
            # downtime.
            cost_bytes = sum(_cost_of(replica.log) for replica in self._multi.replicas.values())
            seconds = PERIOD_SHARE * self._period_seconds
            self._rate = min(max(cost_bytes / seconds, BYTES_PER_SECOND_MIN), self._rate_max)

    def store_position(self) -> None:
        """Add the scrub position to the node's next write batch, if the position has changed.

        No sync is needed: losing the position only repeats work.
        """
        if not self._started:
            return
        current = self._waiting[-1] if self._waiting else _Range(0)
        logs = [replica.log for replica in self._multi.active.values() if replica.log.has_damage]
        damage = {(one.group_id, one.next_index, one.last_index) for one in self._suspect}
        damage.update((log.group_id, min(log.damaged), max(log.damaged)) for log in logs)
        place = current.group_id, current.next_index, current.last_index
        position = ScrubPosition(self._began_ms, self._ended_ms, *place, tuple(sorted(damage)))
        if position != self._stored:
            self._stored = position
            put_position(self._multi.next_batch, position)

    def _go_on(self, now: float) -> None:
        """Go through the waiting logs until a read has started or the rate limit is reached."""
        while not self._reading and self._free_at <= now and (ranges := self._suspect or self._waiting):
            if self._multi.stalled:
                return  # some entries are not written yet, and the disk is busy
            if self._read(ranges[-1]):
                return
            ranges.pop()
            self._charge(GROUP_COST_BYTES / self._rate, now)
            if ranges is self._waiting and not ranges:
                self.last_pass = Pass(self._began_at, now)
                self._ended_ms = self._clock.machine_wall_ms()
                self.store_position()

    def _read(self, left: _Range) -> bool:
        """Start reading the log's next slice in a thread. Returns False if nothing is left to read."""
        replica = self._multi.replicas.get(left.group_id)
        if replica is None or replica.stopped is not None:
            return False
        plan = replica.log.plan_check(LogIndex(left.next_index), LogIndex(left.last_index))
        if plan.first_index > plan.last_index:
            return False
        self._reading = True
        left.last_index = plan.last_index

        def skip_log() -> None:
            self._reading = False
            left.next_index = plan.last_index + 1

        job = partial(read_slice, plan=plan), partial(self._on_read, replica, left, plan)
        part = self._supervisor.part("the scrubber", replica, skip_log)
        part.run(lambda: self._cold.submit(*self._supervisor.containment.bind_read(*job)))
        return True

    def _on_read(self, replica: Replica, left: _Range, plan: LogPlan, found: Slice) -> None:
        now = self._clock.now()
        rate = self._rate
        self._reading = False
        # Ignore the result if the replica was removed or replaced. If the log was cut meanwhile, the deleted entries
        # look damaged, so what remains of the slice is read again.
        if self._multi.replicas.get(plan.group_id) is replica and replica.log.still_holds(plan):
            left.next_index = found.next_index
            self._note(replica, [index for index in found.damaged if index not in plan.unsound])
            if found.damaged or self._suspect:
                rate = self._rate_max  # more damage is likely to follow
        self._charge(found.cost_bytes / rate, now)
        self._go_on(now)

    def _note(self, replica: Replica, damaged: Sequence[LogIndex]) -> None:
        if not damaged:
            return
        known = len(replica.log.damaged)
        for index in damaged:
            replica.note_damage(index)
        self.found += len(replica.log.damaged) - known
        self._multi.touch(replica)  # so that a leader transfers leadership now

    def _charge(self, seconds: float, now: float) -> None:
        self._free_at = max(self._free_at, now - BURST_SECONDS) + seconds


def _cost_of(log: LogView) -> int:
    return GROUP_COST_BYTES + log.size_bytes + (log.last_index() - log.first_index() + 1) * ENTRY_COST_BYTES


def read_slice(storage: Storage, plan: LogPlan) -> Slice:
    """Check the plan's entries, up to SLICE_COST_BYTES. Runs in a thread. Raises StorageFailed."""
    cost_bytes = 0
    next_index: int = plan.first_index
    damaged: list[LogIndex] = []
    for item in survey(storage, plan.group_id, plan.first_index, plan.last_index, SLICE_COST_BYTES, count=1):
        cost_bytes += ENTRY_COST_BYTES
        if isinstance(item, EntryDamaged):
            damaged.append(LogIndex(item.index))
        else:
            cost_bytes += len(item[1].data)
        next_index += 1
        if cost_bytes >= SLICE_COST_BYTES:
            break
    return Slice(next_index, cost_bytes, tuple(damaged))
