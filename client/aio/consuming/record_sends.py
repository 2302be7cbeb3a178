"""The sends that a consumer's records wait for. They limit its automatic commits, and a failure rewinds it.

Reading a record costs nothing here. Instead, each send notes how far its partition was done at the time.
"""

import asyncio
import logging
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import override

from quorumlog.aio.cluster import Deadline
from quorumlog.core.consumer.cursor import Cursor, Hold, Mark, Reading
from quorumlog.core.handled import Handled, MessageSends
from quorumlog.core.handlers import note_position
from quorumlog.core.sends import SENDS_POLL_SECONDS, log_failed_send
from quorumlog.errors import DeliveryFailed, TimedOut
from quorumlog.futures import COLLECTORS, BatchCompletion, Collector
from quorumlog.util.threads import running_loop

_log = logging.getLogger("quorumlog")


class RecordSends:
    """Tracks the sends of one consumer. `on_failure` is a method of the consumer, and is called from any thread.

    `enabled` is for a member that commits automatically, and `manual` for one whose program calls `commit`.
    `handled` stands for the record that the program's loop has.
    """

    def __init__(
        self, on_failure: Callable[[], None], handled: Handled, *, enabled: bool, manual: bool = False
    ) -> None:
        self.enabled = enabled
        self._handled = handled
        self._uncommitted = _Uncommitted(handled) if manual else None
        self.sources: Sequence[tuple[Cursor, Reading]] = ()
        """Where the program's current records come from."""
        self.failed: deque[tuple[Cursor, BatchCompletion]] = deque()
        """Failures that `review` has not seen."""
        self._on_failure = weakref.WeakMethod(on_failure)  # a context must not keep the consumer alive
        self._pending: dict[tuple[Cursor, BatchCompletion], Hold] = {}
        self._reader = _Reader(self, self._handled)
        self._reading_task: asyncio.Task[object] | None = None
        self._creator = _Creator(self, None)
        if enabled and _current_task() is not None:
            self._register(self._creator)

    def collect(self) -> None:
        """Count the sends of the calling thread or task, instead of those of the previous reader."""
        if self.enabled and self._reader not in COLLECTORS.get():
            self._reader.open = False
            self._reader, self._reading_task = _Reader(self, self._handled), _current_task()
            self._register(self._reader)
        elif self._uncommitted is not None and self._uncommitted not in COLLECTORS.get():
            self._register(self._uncommitted)

    async def confirm(self, deadline: Deadline) -> None:
        """Before an explicit commit, wait for the sends so far. Raises TimedOut, or a failure that nobody has seen."""
        if self._uncommitted is not None:
            sends = [(batch, list(indexes)) for batch, indexes in self._uncommitted.current()]
        else:
            places = [*self._pending.copy(), *self.failed.copy()]
            sends = [(batch, list(hold.sends)) for cursor, batch in places if (hold := cursor.holds.get(batch))]
        for batch, indexes in sends:
            while not batch.done:
                if deadline.passed:
                    raise TimedOut("what was sent for these records is not stored yet, so nothing was committed")
                await asyncio.sleep(SENDS_POLL_SECONDS)
            if failures := batch.unretrieved(indexes):
                batch.retrieved.update(indexes)  # the program decides what follows, and may commit again
                raise failures[0][1].with_traceback(None)

    def _register(self, collector: Collector) -> None:
        COLLECTORS.set((*(one for one in COLLECTORS.get() if one.open and one is not self._creator), collector))

    @property
    def pending(self) -> bool:
        """Whether a record waits for a send that has no outcome yet."""
        return any(hold.sends for hold in self._pending.copy().values())

    async def wait(self, seconds: float | None) -> None:
        """Wait until none is pending, or warn."""
        deadline = Deadline(seconds)
        while self.pending:
            if deadline.passed:
                _log.warning("a consumer ends before its sends are stored; their records are not committed")
                return
            await asyncio.sleep(SENDS_POLL_SECONDS)

    def _hold(self, cursor: Cursor, batch: BatchCompletion, index: int, done: Mark) -> None:
        hold = cursor.holds.setdefault(batch, Hold(done))
        hold.sends[index] = done.offset
        self._pending[cursor, batch] = hold
        batch.claims.append(hold.sends)
        batch.on_done(partial(self._on_done, cursor, batch))

    def _on_done(self, cursor: Cursor, batch: BatchCompletion) -> None:
        if batch.error is None:
            cursor.holds.pop(batch, None)
        else:
            self.failed.append((cursor, batch))
            if (on_failure := self._on_failure()) is not None:
                on_failure()
        self._pending.pop((cursor, batch), None)

    def review(self, *, interrupted: bool = False) -> DeliveryFailed | None:
        """Rewind to the records whose sends have failed, log them, and return the error to raise.

        Call it on the event loop, between two records. If an exception has `interrupted` the program, it may be a
        retrieved failure that nobody handled, so those rewind too.
        """
        first: dict[Cursor, tuple[int, DeliveryFailed]] = {}
        # A list's send holds several partitions, and another thread may have told of only some so far.
        self.failed.extend([(cursor, batch) for cursor, batch in self._pending.copy() if batch.done and batch.error])
        while self.failed:
            cursor, batch = self.failed.popleft()
            if (hold := cursor.holds.pop(batch, None)) is None or not (sends := hold.sends.copy()):
                continue
            if failures := batch.unretrieved(sends):
                index, error = min(failures, key=lambda failure: sends[failure[0]])
                assert isinstance(error, DeliveryFailed)
                batch.logged.update(sends)
                first[cursor] = sends[index] + 1, error  # a rewind drops all later holds, so this one is earlier
                _rewind(cursor, hold.mark(sends[index]))
            if interrupted:
                _rewind(cursor, hold.mark(min(sends.values())))
            hold.sends.clear()
        errors = [_report(cursor, *failure) for cursor, failure in first.items()]
        return errors[0] if errors else None

    def close(self) -> None:
        """Leave further failures to the producers' logs. No commit may follow."""
        self.enabled = self._reader.open = self._creator.open = False
        if self._uncommitted is not None:
            self._uncommitted.open = False
        self.sources, self._reading_task = (), None
        for cursor, _ in (*self._pending.copy(), *self.failed.copy()):
            if (limit := cursor.commit_limit()) is not None:
                _rewind(cursor, limit)


class _Uncommitted(MessageSends):
    """The sends of a reader that commits manually, until they are stored or the program has seen their failure."""

    def __init__(self, handled: Handled) -> None:
        self.open = True
        self.handled = handled
        self._batches: dict[BatchCompletion, list[int]] = {}

    @override
    def add(self, batch: BatchCompletion, index: int) -> None:
        if (indexes := self._batches.get(batch)) is not None:
            indexes.append(index)
        elif self.open:
            self._batches[batch] = [index]
            batch.on_done(partial(self._on_done, batch))

    def _on_done(self, done: BatchCompletion) -> None:
        if done.error is None:
            self._batches.pop(done, None)
            return
        # One unseen failure stops a commit. More would pile up in a program that commits through transactions.
        failed = [(batch, indexes) for batch, indexes in self.current() if batch.done and batch is not done]
        unseen = next((batch for batch, indexes in failed if batch.unretrieved(indexes)), None)
        for batch, _ in failed:
            if batch is not unseen:
                self._batches.pop(batch, None)

    @override
    def current(self) -> Iterable[tuple[BatchCompletion, Iterable[int]]]:
        return self._batches.copy().items()


class _Reader(MessageSends):
    """The collector in the context of the thread or task that reads, and of the tasks that it starts."""

    def __init__(self, owner: RecordSends, handled: Handled | None) -> None:
        self.open = True
        self.handled = handled
        self._owner = owner

    @override
    def add(self, batch: BatchCompletion, index: int) -> None:
        for cursor, reading in self._owner.sources if self.open else ():
            done = reading.last_processed
            if done is reading.last_taken:  # no record is being handled, or it was committed explicitly
                continue
            if done is None:
                done = _before(reading)
            if (hold := cursor.holds.get(batch)) is not None:
                hold.sends[index] = done.offset
            else:
                self._owner._hold(cursor, batch, index, Mark(done.offset, done.leader_epoch))

    @override
    def current(self) -> Iterable[tuple[BatchCompletion, Iterable[int]]]:
        for cursor, reading in self._owner.sources if self.open else ():
            done = (reading.last_processed or _before(reading)).offset
            for batch, hold in cursor.holds.copy().items():
                yield batch, [index for index, offset in hold.sends.copy().items() if offset == done]


class _Creator(_Reader):
    """The collector of the task that created the consumer. It takes over if the reading task has ended.

    `asyncio.wait_for(consumer.poll(), ...)` reads in such a task, whose context variables never reach its caller.
    """

    @override
    def add(self, batch: BatchCompletion, index: int) -> None:
        if (task := self._owner._reading_task) is not None and task.done():
            super().add(batch, index)

    @override
    def current(self) -> Iterable[tuple[BatchCompletion, Iterable[int]]]:
        return super().current() if (task := self._owner._reading_task) is not None and task.done() else ()


def _current_task() -> asyncio.Task[object] | None:
    return None if running_loop() is None else asyncio.current_task()


def _before(reading: Reading) -> Mark:
    return Mark(reading.position.offset - 1, reading.position.leader_epoch)


def _rewind(cursor: Cursor, done: Mark) -> None:
    """Deliver the records after `last_processed` again. Their earlier sends no longer matter."""
    reading = cursor.reading
    if done.offset + 1 < reading.next_offset():  # a seek may have gone further back
        reading.last_taken = done
        reading.last_processed = done
        cursor.rewind()
    for hold in cursor.holds.copy().values():
        for index in [index for index, offset in hold.sends.copy().items() if offset >= done.offset]:
            del hold.sends[index]


def _report(cursor: Cursor, offset: int, shared: DeliveryFailed) -> DeliveryFailed:
    message = "%s will be delivered again from offset %d, because what was sent for it was not stored: %s"
    log_failed_send(message, cursor.tp, offset, shared)
    error = DeliveryFailed(shared.batches)
    error.__cause__ = shared.__cause__
    note_position(error, *cursor.tp, offset)
    return error
