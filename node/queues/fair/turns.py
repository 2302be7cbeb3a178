"""With `fair_by_key`: which key's message goes next. All of this is in the leader's memory.

`BacklogListing` sorts the backlog into `Lanes`, and a `Line` keeps those of one priority in order. `RunningKeys` says
which may be served. The chosen message is usually not at the cursor, so `Opener` opens it first, and `LaneReader` reads
its record.
"""

from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import Final

from quorumlog.common.queues.key_hashes import NO_KEY
from quorumlog.node.clock import Clock
from quorumlog.node.queues.backlog import Backlogs
from quorumlog.node.queues.capacity import FULL_RETRY_SECONDS, NodeUsage
from quorumlog.node.queues.fair.busiest import BusiestKeys, KeyLoad, largest, loads_of
from quorumlog.node.queues.fair.lanes import Lanes
from quorumlog.node.queues.fair.listing import BacklogListing
from quorumlog.node.queues.fair.opener import Opener
from quorumlog.node.queues.fair.reader import LaneReader
from quorumlog.node.queues.fair.running import RunningKeys, key_of
from quorumlog.node.queues.fair.unknown_keys import UnknownKeys
from quorumlog.node.queues.log import QueueLog, Row
from quorumlog.node.queues.priorities.backlog import PriorityBacklog
from quorumlog.node.queues.replicated.message import QueueMessage, Status
from quorumlog.node.queues.scanner import SCAN_STEP, SCAN_TURN, SMALL_BACKLOG, Scanner
from quorumlog.node.queues.table import MessageTable

AWAIT_LISTING_SECONDS: Final = 1.0
"""Deliveries wait so long for the listing of a small backlog, so that even the first ones are fair."""


class KeyTurns:
    """The turns of one queue's keys on one partition; `wake(seconds)` schedules its dispatcher's next run.

    It is the `BacklogObserver` and the `TableObserver` of the queue until it is closed.
    """

    def __init__(
        self,
        table: MessageTable,
        backlogs: Backlogs,
        log: QueueLog,
        scanner: Scanner,
        usage: NodeUsage,
        clock: Clock,
        wake: Callable[[float], None],
    ) -> None:
        self._table = table
        self._backlogs = backlogs
        self._log = log
        self._scanner = scanner
        self._clock = clock
        self._wake = wake
        self.running = RunningKeys()
        self._lanes = Lanes(table, backlogs, self.running, usage)
        self._listing = BacklogListing(self._lanes, backlogs, log)
        self._reader = LaneReader(backlogs, log, usage.kept)
        self._opener = Opener(self._lanes, self._reader, table, backlogs, log)
        self._unknown = UnknownKeys(table, backlogs)
        self._is_loading = True
        """Until the first `catch_up`, the table takes over messages whose rows may lack their key."""
        self._awaits_listing_until = -inf
        """Until this time of `clock.now`, nothing is delivered. It ends early when the first listing is done."""
        self._seen_scanned = backlogs.scanned
        """Where the scan was at the latest `catch_up`."""
        self._passes = log.passes
        """The number of compactions when the listing began."""
        self.is_preparing = False
        """Whether `front` has given no message only because one must be read or opened first. `catch_up` resets it."""
        self._demand = 0
        """How many messages the workers can hold, as of the latest `begin_choice`."""
        self._open_max = 0
        """The most messages that the table may have, as of the latest `begin_choice`."""
        self._is_one_answer = False
        """Whether a Receive call waits for several messages. Given the head at once, it would return with only that."""

        backlogs.observe(self)
        table.observe(self)
        for message in table.open.values():
            self.on_moved(message, Status.RETURNING, message.status)

    def close(self) -> None:
        """Stop following the queue, and free the memory."""
        self._backlogs.observe(None)
        self._table.observe(None)
        self._lanes.clear()
        self._listing.restart()
        self._reader.clear()

    # Keeping the lanes complete.

    def catch_up(self) -> None:
        """List what was just scanned, and a step of what is older. Call it in each run. Raises NotLoaded."""
        listing = self._listing
        if self._is_loading and listing.unlisted <= SMALL_BACKLOG:
            self._awaits_listing_until = self._clock.now() + AWAIT_LISTING_SECONDS
        self._is_loading = False
        self.is_preparing = False
        arrived = self._backlogs.scanned - self._seen_scanned
        self._seen_scanned = self._backlogs.scanned
        self._resolve_keys()
        self._lanes.refresh()
        if not self._lanes.lines:
            self._reader.clear()
        if listing.is_behind and listing.unlisted <= min(arrived, SCAN_TURN) + SCAN_STEP:
            listing.run(listing.unlisted)
        if listing.is_behind:
            self._scanner.index_in_turn(listing.run_piece)
        if not listing.is_behind:
            self._awaits_listing_until = -inf
        if listing.is_full:
            self._wake(FULL_RETRY_SECONDS)

    @property
    def is_behind(self) -> bool:
        """Whether the next runs will list more messages."""
        return self._listing.is_behind

    @property
    def problem(self) -> str:
        """For `QueueStats.problem`; usually empty."""
        if not self._listing.is_full:
            return ""
        return "the memory for turns is used up, so the newest messages wait in order; raise memory_bytes"

    # Delivering.

    def begin_choice(self, demand: int, open_max: int, *, has_poll: bool) -> None:
        """Before calls of `front`: the workers can hold `demand` messages, and the table `open_max`."""
        self._demand = demand
        self._open_max = open_max
        self._is_one_answer = has_poll and demand > 1

    def front(self, backlog: PriorityBacklog) -> QueueMessage | None:
        """The message whose turn it is. None if there is none, or if it `is_preparing`. Raises NotLoaded."""
        if self._awaits_listing() or (self._unknown.due and not self._resolve_keys()):
            self.is_preparing = True
            return None
        if not self._opener.has_plan:
            self._lanes.refresh()
            if (line := self._lanes.lines.get(backlog.priority)) is None or (lane := line.first()) is None:
                return None
            if not lane.ready_count and len(self._table.open) >= self._open_max:
                self._wake(FULL_RETRY_SECONDS)
                if (lane := line.first_opened()) is None:
                    return None
            if lane.ready_count:
                return self._table.open[lane.first_ready(self._lanes.ready)]
            head = self._backlogs.head(backlog)
            is_head = head is not None and head.offset == lane.first_listed()
            if is_head and not (self._is_one_answer and len(line.lanes) > 1):
                return head
            self._opener.plan(line, self._demand, room=self._open_max - len(self._table.open))
        self._opener.carry_out()
        self.is_preparing = True
        if not self._table.counts[Status.RETURNING]:  # otherwise their commit wakes the dispatcher
            self._wake(0)
        return None

    def lease_in_turn(self, backlog: PriorityBacklog) -> Iterator[QueueMessage]:
        """A fast `front`, as long as the next messages are open. Asking for the next counts the previous as leased.

        So the caller must lease those with `MessageTable.lease_ready`, which reports nothing.
        """
        lanes = self._lanes
        opened = self._table.open
        lanes.refresh()
        line = lanes.lines.get(backlog.priority)
        while line is not None and (lane := line.first()) is not None and lane.ready_count:
            message = opened[lane.first_ready(lanes.ready)]
            yield message
            self.running.on_moved(lane.key, message, Status.READY, Status.LEASED)
            self._reader.forget(message.priority, message.offset)
            lanes.serve(line, lane, message.offset)

    def read(self, backlog: PriorityBacklog, offset: int) -> Row:
        """Like `Backlogs.read`, for the message that `front` gave. Raises NotLoaded."""
        if offset not in self._lanes.ready:
            return self._backlogs.read(backlog, offset)
        return self._reader.read(self._lanes.lines[backlog.priority], offset)

    def _awaits_listing(self) -> bool:
        if (seconds := self._awaits_listing_until - self._clock.now()) > 0:
            self._wake(seconds)
        return seconds > 0

    def _resolve_keys(self) -> bool:
        """False if more keys must be read before anything is delivered. Raises NotLoaded."""
        self._unknown.resolve(SCAN_TURN, self._set_key)
        if self._unknown.due:
            self._wake(0)
        return not self._unknown.due

    def _set_key(self, message: QueueMessage, key: int) -> None:
        self.on_moved(message, message.status, Status.RETURNING)
        message.fair_hash = key
        self.on_moved(message, Status.RETURNING, message.status)

    # For operators.

    def startable(self, ready: int) -> int:
        """At most how many of the queue's `ready` messages their keys' pauses, limit and order would let start now."""
        lanes = self._lanes
        lanes.refresh()
        unlisted = self._listing.unlisted + self._log.end - self._backlogs.scanned
        within_limits = lanes.waiting[NO_KEY] + len(lanes.waiting) * self.running.limit + unlisted
        return max(0, min(ready - lanes.held_back, within_limits))

    @property
    def has_key_at_limit(self) -> bool:
        """Whether a message waits because its key has the most running ones that it may."""
        limit = self.running.limit
        waiting = self._lanes.waiting
        return any(count >= limit and key != NO_KEY and waiting[key] for key, count in self.running.counts.items())

    def load_of(self, key: int) -> KeyLoad | None:
        """None if the key has no message that waits for its turn, and none that runs."""
        self._lanes.refresh()
        if key not in self._lanes.waiting and key not in self.running.counts:
            return None
        return loads_of({key}, self._lanes, self.running.counts, self._table)[key]

    def busiest(self, count: int) -> BusiestKeys:
        """So many keys with the most waiting messages, and so many with the most running ones."""
        lanes = self._lanes
        lanes.refresh()
        most_waiting = largest(lanes.waiting, count)
        most_running = largest(self.running.counts, count)
        loads = loads_of({*most_waiting, *most_running}, lanes, self.running.counts, self._table)
        is_counted = not (self._listing.unlisted or self._unknown.due or self._is_loading)
        return BusiestKeys(
            most_waiting=[loads[key] for key in most_waiting],
            most_running=[loads[key] for key in most_running],
            is_complete=is_counted and not self._listing.is_behind,
            is_full=self._listing.is_full,
        )

    # What the table reports.

    def on_moved(self, message: QueueMessage, source: Status, target: Status) -> None:
        """See TableObserver."""
        key = key_of(message)
        offset = message.offset
        lanes = self._lanes
        self.running.on_moved(key, message, source, target)
        if key == NO_KEY:
            if self._is_loading and not self._backlogs.ordered:
                self._unknown.offsets.add(offset)
            if offset in self._unknown.offsets:
                self._unknown.on_moved(offset, target)
        if target is Status.READY:
            if offset not in lanes.ready:
                lanes.add_ready(message)
            return
        self._reader.forget(message.priority, offset)
        if (line := lanes.lines.get(message.priority)) is None or (lane := line.lanes.get(key)) is None:
            return
        if offset in lanes.ready:
            lanes.remove_ready(lane, offset)
        if target is Status.LEASED and source is Status.READY:
            line.end_turn(lane)

    def on_ended(self, leased: Iterable[QueueMessage]) -> None:
        """See TableObserver."""
        self.running.on_ended(leased)

    def awaits_key(self, key_hash: int) -> bool:
        """See TableObserver."""
        return key_hash in self._lanes.waiting

    def on_key_free(self, key_hash: int) -> None:
        """See TableObserver."""
        self._lanes.place_again([key_hash])

    # What the backlogs report.

    def on_left(self, message: QueueMessage) -> None:
        """See BacklogObserver."""
        if (lane := self._lanes.find(message.priority, key_of(message))) is not None:
            self._lanes.remove_listed(lane, message.offset)
        self._reader.forget(message.priority, message.offset)

    def on_missed(self) -> None:
        """See BacklogObserver. Compaction takes records from anywhere, so then all is listed again."""
        if self._passes == self._log.passes:
            self._listing.on_trimmed()
        else:
            self.on_emptied()
        self._wake(0)

    def on_emptied(self) -> None:
        """See BacklogObserver."""
        ready = sorted(self._lanes.ready)
        self._passes = self._log.passes
        self._lanes.clear()
        self._listing.restart()
        self._reader.clear()
        self._opener.drop_plan()
        for offset in ready:
            self._lanes.add_ready(self._table.open[offset])
