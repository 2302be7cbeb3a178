"""The leader's table of open messages: those that have left their backlog and are not settled.

It runs ahead of the replicated state, and collects the difference for the next update. A failed attempt, a dead letter
and the release of a key take effect only after that update is committed.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from typing import Final

from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.queues.backlog import Backlog, Backlogs
from quorumlog.node.queues.lazy_heap import STALE_MIN, LazyHeap
from quorumlog.node.queues.log import QueueLog
from quorumlog.node.queues.message import Message, Status
from quorumlog.node.queues.state import QueueState
from quorumlog.node.util.drops import Drop, Drops
from quorumlog.proto import internal_pb2
from quorumlog.proto.queue_headers import cut_error

REWRITTEN_MAX: Final = 16_384
"""Changed rows in one update. A consumer that leaves may return more than a log entry can hold."""
LONG_ERRORS_MAX: Final = 1024
"""Further dying messages get short errors, which bounds memory, updates and snapshots while their target is away."""
SHORT_ERROR_CHARACTERS: Final = 500
_HELD_BACK: Final = frozenset((Status.BLOCKED, Status.DELAYED, Status.RETURNING))


class MessageTable:
    """The open messages of one queue, and their transitions."""

    def __init__(self, backlogs: Backlogs, state: QueueState, log: QueueLog, drops: Drops) -> None:
        self.drops = drops
        self._backlogs = backlogs
        self._log = log
        self.open: dict[int, Message] = {}
        self.counts = [0] * len(Status)
        self.sizes = [0] * len(Status)
        self.keeps_dead_letters = False
        self.dying: deque[Message] = deque()
        """Committed as dying, and not yet on their way."""
        self.totals: Counter[str] = Counter()
        """Since the last update."""
        self.after_commit: list[Callable[[], None]] = []
        """Run once the next update is committed."""
        self.lingering = 0
        """How many of those are in no hurry."""
        self.has_new_leases = False
        """Stored ones, since the last update."""
        self._changed: dict[int, Message] = {}
        self._settled: list[int] = []
        self._delayed: list[tuple[int, int]] = []
        self._postponed: deque[Message] = deque()
        self._held_back = LazyHeap[tuple[int, int]]()
        self._by_age = LazyHeap[tuple[int, int]]()
        self._by_key: dict[int, list[Message]] = {}
        self._stored = state.open
        self._unloaded = sorted(state.open, reverse=True)

    def load(self, count_max: int, revive_below: int, resume: Callable[[Message], None]) -> bool:
        """Take over the messages that earlier leaders have opened. False if there are more.

        Pending dead letters below the offset `revive_below` wait for a worker again. `resume` gets stored leases.
        """
        for _ in range(min(count_max, len(self._unloaded))):
            offset = self._unloaded.pop()
            if offset < self._log.start and not self._backlogs.follows_retention:  # a trim overtook its reopening
                self._settled.append(offset)
                continue
            message = Message.from_row(offset, self._stored[offset])
            if message.reason and offset < revive_below:
                message.reason = ""
                self.rewrite(message)
            unblocked = self._insert(message)
            if message.token is not None and not (unblocked and self._log.continues(message.token[0])):
                message.token = message.lease = None
                self.rewrite(message)
            if message.lease is not None:
                resume(message)
            elif unblocked:
                self.enqueue(message)
        return not self._unloaded

    @property
    def length(self) -> int:
        """Scanned messages that wait."""
        return self._backlogs.count + sum(self.counts[: Status.LEASED])

    @property
    def size_bytes(self) -> int:
        """The size of their values."""
        return self._backlogs.size_bytes + sum(self.sizes[: Status.LEASED])

    def front(self, backlog: Backlog) -> Message | None:
        """The next message of a priority; a returned one keeps its old place. Raises NotLoaded."""
        returned = backlog.returned
        while returned:
            message = self.open.get(returned[0])
            if message is not None and message.status is Status.READY:
                return message
            heappop(returned)
        return self._backlogs.head(backlog)

    def first_held_back(self) -> Message | None:
        """Of the messages that wait for a retry or their key, the oldest of the lowest priority."""
        first = self._held_back.first(
            ((one.priority, one.offset) for one in self.open.values() if one.status in _HELD_BACK),
            lambda entry: entry[1] in self.open and self.open[entry[1]].status in _HELD_BACK,
        )
        return None if first is None else self.open[first[1]]

    def oldest(self) -> Message | None:
        """The open message that was appended first."""
        first = self._by_age.first(
            ((one.appended_ms, one.offset) for one in self.open.values()),
            lambda entry: entry[1] in self.open and self.open[entry[1]].appended_ms == entry[0],
        )
        return None if first is None else self.open[first[1]]

    def take(self, message: Message) -> bool:
        """Open a message that `front` gave. False if it must wait for its key; otherwise the caller moves it on."""
        if message.offset in self.open:
            heappop(self._backlogs.of(message.priority).returned)
            return True
        self._backlogs.take(message)
        self._changed[message.offset] = message
        return self._insert(message)

    def lease_run(self, messages: list[Message]) -> None:
        """Open what `Backlogs.take_run` gave, as LEASED."""
        opened, changed, leased, size_bytes = self.open, self._changed, Status.LEASED, 0
        for message in messages:
            opened[message.offset] = changed[message.offset] = message
            message.status = leased
            size_bytes += message.size_bytes
        for message in messages if self._by_age.built else ():
            self._by_age.push((message.appended_ms, message.offset))
        self.counts[leased] += len(messages)
        self.sizes[leased] += size_bytes

    def settle_run(self, messages: list[Message]) -> None:
        """`settle` for LEASED messages without a key or stored lease, which their holder has let go."""
        opened, changed, forget, settled, size_bytes = self.open, self._changed, self._log.forget, Status.SETTLED, 0
        for message in messages:
            message.holder, message.status, offset = None, settled, message.offset
            size_bytes += message.size_bytes
            del opened[offset]
            forget(offset)
            changed.pop(offset, None)
        self._settled += [message.offset for message in messages if message.stored]
        for status, sign in ((Status.LEASED, -1), (settled, 1)):
            self.counts[status] += sign * len(messages)
            self.sizes[status] += sign * size_bytes

    def _insert(self, message: Message) -> bool:
        self.open[message.offset] = message
        if self._by_age.built:
            self._by_age.push((message.appended_ms, message.offset))
        self.counts[message.status] += 1
        self.sizes[message.status] += message.size_bytes
        if message.key_hash:
            same_key = self._by_key.setdefault(message.key_hash, [])
            same_key.append(message)
            if len(same_key) > 1 and not message.reason:
                self.move(message, Status.BLOCKED)
                return False
        return True

    def move(self, message: Message, status: Status) -> None:
        """Change the status, and end any lease."""
        if message.holder is not None:
            del message.holder.held[message.offset]
            if message.lease is None:
                del message.holder.by_age[message.offset]
            elif message.lease.timer is not None:
                message.lease.timer.cancel()
            message.holder = message.lease = None
        elif message.status is Status.READY:
            self._backlogs.new_fronts.add(message.priority)
        self.counts[message.status] -= 1
        self.sizes[message.status] -= message.size_bytes
        self.counts[status] += 1
        self.sizes[status] += message.size_bytes
        message.status = status
        if self._held_back.built and status in _HELD_BACK:
            self._held_back.push((message.priority, message.offset))

    def enqueue(self, message: Message) -> None:
        """Let a message wait for what its fields say: the dead-letter queue, its retry time, or a worker."""
        if message.status is Status.SETTLED:
            return
        if message.lease is not None:  # or the next leader could give it back to this holder
            self._enqueue_after_commit(message, Status.RETURNING)
        elif message.reason:
            self.move(message, Status.DYING)
            self.dying.append(message)
            if message.key_hash:  # it may wait long for its target
                self._release_key(message)
                message.key_hash = 0
        elif message.not_before_ms:
            self.move(message, Status.DELAYED)
            heappush(self._delayed, (message.not_before_ms, message.offset))
            if len(self._delayed) > 2 * len(self.open) + STALE_MIN:
                self._delayed = sorted({entry for entry in self._delayed if entry[1] in self.open})
        else:
            self.move(message, Status.READY)
            heappush(self._backlogs.occupy(message.priority).returned, message.offset)

    def rewrite(self, message: Message) -> None:
        """Store its row again with the next update."""
        self._changed[message.offset] = message

    def _enqueue_after_commit(self, message: Message, status: Status) -> None:
        self.move(message, status)
        self._changed[message.offset] = message
        self.after_commit.append(partial(self._enqueue_if_still, message, status))

    def _enqueue_if_still(self, message: Message, status: Status) -> None:
        if message.status is status:  # a retry may have overflowed meanwhile
            self.enqueue(message)

    def retry(self, message: Message, not_before_ms: int) -> None:
        """Deliver it again from that time on; 0: at once."""
        message.not_before_ms = not_before_ms
        self.totals["retried"] += 1
        self._enqueue_after_commit(message, Status.DELAYED if not_before_ms else Status.RETURNING)

    def kill(self, message: Message, reason: str, error: str = "") -> None:
        """Dead-letter it, or drop it if the queue keeps no dead letters."""
        self.totals[reason] += 1
        if self.keeps_dead_letters:
            whole = self.counts[Status.DYING] < LONG_ERRORS_MAX and self._log.feature_level >= FeatureLevel.RELEASE_0_3
            message.reason, message.error = reason, cut_error(error) if whole else error[:SHORT_ERROR_CHARACTERS]
            self._enqueue_after_commit(message, Status.DYING)
        else:
            self.drops[Drop(reason)] += 1
            self.settle(message)

    def settle(self, message: Message) -> None:
        """Remove it for good."""
        self.move(message, Status.SETTLED)
        del self.open[message.offset]
        self._log.forget(message.offset)
        self._changed.pop(message.offset, None)
        if message.stored:
            self._settled.append(message.offset)
        if message.key_hash:
            self.after_commit.append(partial(self._release_key, message))

    def miss(self, message: Message) -> None:
        """Settle it because its record is gone. Unless the queue follows retention, it was only being reopened."""
        self._backlogs.missed += self._backlogs.follows_retention
        self.settle(message)

    def _release_key(self, message: Message) -> None:
        same_key = self._by_key[message.key_hash]
        same_key.remove(message)
        if not same_key:
            del self._by_key[message.key_hash]
        elif same_key[0].status is Status.BLOCKED:
            self.enqueue(same_key[0])

    def reopen(self, message: Message) -> None:
        """Deliver a settled or dying message again, with all its attempts."""

        def on_committed() -> None:
            if message.status is Status.SETTLED:
                return
            if message.offset < self._log.start:  # a trim was committed first
                self.settle(message)
            elif message.status is Status.RETURNING and message.token is None:
                self.enqueue(message)

        if (dying := self.open.get(message.offset)) is not None:
            self.settle(dying)
        if message.offset in self._settled:
            self._settled.remove(message.offset)
        message.redelivered = message.stored = True
        if self._insert(message):
            self.move(message, Status.RETURNING)
        self._changed[message.offset] = message
        self.after_commit.append(on_committed)

    def release_due(self, now_ms: int) -> int | None:
        """Make delayed messages ready. Returns when the next one is due."""
        while self._delayed and self._delayed[0][0] <= now_ms:
            due_ms, offset = heappop(self._delayed)
            message = self.open.get(offset)
            if message is not None and message.status is Status.DELAYED and message.not_before_ms == due_ms:
                message.not_before_ms = 0
                self.enqueue(message)
        return self._delayed[0][0] if self._delayed else None

    def purge(self) -> int:
        """Drop all messages that wait, and return their number."""
        waiting = [message for message in self.open.values() if message.status < Status.LEASED]
        for message in waiting:
            self.settle(message)
        self._delayed.clear()
        purged = len(waiting) + self._backlogs.purge()
        self.totals["purged"] += purged
        self.drops[Drop.PURGED] += purged
        return purged

    @property
    def needs_commit(self) -> bool:
        """Whether anything but deliveries has happened. Those are covered by the window."""
        return bool(self.after_commit or self._settled or self.totals or self._postponed or self.has_new_leases)

    def _limit_changes(self) -> None:
        """A new row must be stored with the cursor that passes it. A changed one can follow later."""
        if len(self._changed) > REWRITTEN_MAX:
            self._postponed.extend([message for message in self._changed.values() if message.stored])
            self._changed = {offset: message for offset, message in self._changed.items() if not message.stored}
        for _ in range(min(len(self._postponed), REWRITTEN_MAX)):
            if (message := self._postponed.popleft()).status is not Status.SETTLED:
                self._changed[message.offset] = message

    def write_changes(self, update: internal_pb2.QueueUpdate) -> list[Callable[[], None]]:
        """Move what has changed into an update. Returns what to run after its commit."""
        self._backlogs.write_changes(update)
        self._limit_changes()
        self.has_new_leases = False
        update.open_offsets.extend(self._changed)
        marks = self._log.feature_level >= FeatureLevel.RELEASE_0_3
        update.open_rows.extend([message.row(marks) for message in self._changed.values()])
        for message in self._changed.values():
            message.stored = True
        update.settled.extend(self._settled)
        update.totals.update(self.totals)
        self._changed, self._settled, self.totals, self.lingering = {}, [], Counter(), 0
        if self._postponed:
            return []
        actions, self.after_commit = self.after_commit, []
        return actions
