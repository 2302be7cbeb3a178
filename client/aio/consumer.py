"""The asyncio consumer."""

import asyncio
import contextlib
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextvars import copy_context
from functools import partial
from types import TracebackType
from typing import Any, Self, overload

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.consuming.gathering import Gathering, ListLimits, list_limits
from quorumlog.aio.consuming.handler_calls import RETURNED, calls_of, finish_call
from quorumlog.aio.consuming.positioning import Positioning
from quorumlog.aio.consuming.record_inbox import RecordInbox
from quorumlog.aio.consuming.record_sends import RecordSends
from quorumlog.aio.consuming.subscription import ConsumerSettings
from quorumlog.aio.consuming.table_read import TableRead
from quorumlog.aio.consuming.withholding import Withholding
from quorumlog.core.consumer.chunk import Chunk
from quorumlog.core.consumer.cursor import Cursor, Reading
from quorumlog.core.handlers import check_handler, is_failure, log_failed_run, note_position
from quorumlog.core.sends import SENDS_POLL_SECONDS, SENDS_SHARE_OF_CLOSE, collecting
from quorumlog.errors import Closed, DeliveryFailed, InvalidRequest, leaving
from quorumlog.records import Record
from quorumlog.util.clock import monotonic
from quorumlog.util.durations import Duration, Timeout, limit
from quorumlog.util.frames import AsyncLoopIterator, Loops
from quorumlog.util.process import PROCESS
from quorumlog.util.signals import StopRequest, exiting_on_sigterm

# The event-loop iterations that it takes to send a fetch, or to process its response.
_FETCH_LOOP_ITERATIONS = 4
_CLOSE_SECONDS = 10.0
_END_POLL_SECONDS = 0.25
_INTERRUPTED_SECONDS = 1.0
"""How long a close waits for sends after Ctrl-C or a cancellation."""

_log = logging.getLogger("quorumlog")


class Consumer[V = bytes, K = bytes](Positioning):
    """Reads records. Create it with `Client.consumer`, and call `run` or iterate over it.

    Asking for the next record marks the previous one as done. In a group, done records are committed every second,
    before a partition is revoked, and on close. If an exception ends a loop, the next loop gets that record again.

    These commits wait until what the loop sent for a record is stored. If such a send fails, and the program has
    neither retrieved the failure nor added a callback, the next read raises it and goes back to that record.

    A group member keeps its partitions until it is closed, however slowly it reads, unless `run` has failed. It closes
    itself at its `stop`, unless it has `commit="manual"`.
    """

    def __init__(self, cluster: Cluster, settings: ConsumerSettings) -> None:
        super().__init__(cluster, settings)
        self._chunk: Chunk | None = None
        """The fetched records of the partition that has its turn."""
        self._records: Iterator[Record[Any, Any]] = iter(())
        """Delivers that chunk record by record. Emptying it sends the next read through `next_chunk`."""
        self._plain = type(self).take_record is Consumer.take_record
        """Whether iteration may save the call of `take_record`, which telemetry overrides, and the inbox's check."""
        self._withholding: Withholding | None = None
        """Collects the list or table that the program is waiting for, if any."""
        self._listed: list[tuple[Cursor, Reading]] = []
        """The sources of the gathered list that the program has."""
        self._close_requested = False
        self._commit_in_doubt = False
        """Whether a transaction is committing its offsets, and the program has not heard the outcome."""
        self._stopped = False
        self._entries = RecordInbox(self._on_inbox_used, manual=settings.commit == "manual")
        self._sends = RecordSends(
            self._wake_reader,
            self._entries,
            enabled=settings.group is not None and settings.commit == "after",
            manual=settings.group is not None and settings.commit == "manual",
        )
        self._left_by: type[BaseException] | None = None
        """The kind of exception that has ended its `with` block."""
        self._loops = Loops()

    # -- delivery

    def hand_back(self) -> None:
        """Mark the delivered records as processed, because the program asks for more."""
        if self._listed:
            for cursor, reading in self._listed:
                reading.last_processed = reading.last_taken
                cursor.is_processing = False
            self._listed = []
        chunk = self._chunk
        if chunk is not None:
            chunk.mark_done()
            chunk.cursor.is_processing = False
        if self._membership is not None:
            self._membership.failed_at = None

    def begin_handling(self, records: list[Record[V, K]]) -> None:
        """Telemetry hook: the calling thread or task has finished with its records, and goes on with these."""

    def end_handling(self, error: BaseException | None = None) -> None:
        """Telemetry hook: the calling thread or task has finished with its records, or has failed with `error`."""

    async def next_chunk(self, deadline: Deadline) -> Chunk | None:
        """Return the next chunk of records; None when every partition has reached its stop, or at `deadline`.

        The previous chunk's records then count as processed.
        """
        if self._ended and not self._stopped:
            self._stopped = self._stopping
            return None
        self._check_usable()
        self._cluster.pool.check_loop()
        self.hand_back()
        if self._membership is not None:
            self._membership.on_read()
        await self._let_fetches_run()
        self._check_sends()
        if self._stopping:
            await self._end()
            return None
        if self._chunk is not None and self._chunk.unfinished and not self._chunk.turn_is_over:
            # A wait was interrupted just as this chunk arrived, or the program has switched read methods within it.
            self._chunk.cursor.is_processing = True
            return self._chunk
        self._chunk = None
        if self._membership is not None:
            self._membership.on_processed()
        if self._fetcher is None and not await self._opened(deadline):
            return await self.next_chunk(deadline) if self._stop_requested() else None
        fetcher = self._fetcher
        assert fetcher is not None
        while True:
            if self._watching is not None and self._watching.done():
                self._watching.result()
            if self._membership is not None:
                self._membership.check()
            self._check_sends()
            fetcher.news.clear()
            fetcher.wake_for_chunk()
            chunk = self._core.take()
            if chunk is not None:
                self._chunk = chunk  # store it before any call; see `FetchCore.take`
                self._sends.sources = ((chunk.cursor, chunk.cursor.reading),)
                chunk.cursor.is_processing = True
                if chunk.cursor.fetch_offset < chunk.cursor.high_watermark:
                    fetcher.wake()
                return chunk
            fetcher.wake()
            if self._core.at_stop or self._nothing_to_read:
                if may_get_more := self._may_get_more():
                    self._ask_for_more()
                if (self._sends.pending or self._sends.failed or may_get_more) and not self._stop_requested():
                    seconds = SENDS_POLL_SECONDS if self._sends.pending else deadline.remaining(_END_POLL_SECONDS)
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(seconds):
                            await fetcher.news.wait()
                    self._check_usable()
                    if deadline.passed:
                        return None
                    continue
                await self._end()
                return None
            try:
                # Even with no time left this lets the event loop run, for programs that only poll.
                async with asyncio.timeout(deadline.left()):
                    await fetcher.news.wait()
            except TimeoutError:
                self._cluster.trouble.read_nothing(monotonic())
                return None
            if self._stop_requested():
                await self._end()
                return None
            self._check_usable()

    def _check_sends(self) -> None:
        """Raise the failure of a send that was made for a record, and go back to that record."""
        if self._sends.failed and (error := self._sends.review()) is not None:
            self._wake_rebalance_and_fetcher()
            raise error

    async def _let_fetches_run(self) -> None:
        """A program that never awaits anything else would otherwise start no fetch until all buffers are empty."""
        chunk = self._chunk
        if chunk is not None and (chunk.cursor.fetch_offset < chunk.cursor.high_watermark or chunk.turn_is_over):
            for _ in range(_FETCH_LOOP_ITERATIONS):
                await asyncio.sleep(0)
            self._check_usable()

    async def _end(self) -> None:
        """Iteration is over. A group member leaves, unless a manual commit may still come."""
        if self._withholding is not None and self._withholding.defers_end:
            return
        self._stopped = self._stopping
        if self._close_requested or (self._membership is not None and self._settings.commit == "after"):
            self._ended = True
            await self.close()
        else:
            await self._sends.wait(_CLOSE_SECONDS)
            self._check_sends()

    def stop(self) -> None:
        """End iteration after the current record. Does not wait; safe in a signal handler and from any thread.

        A group member then commits, including that record, and closes. With `commit="manual"` it stays open, so that
        you can commit after the loop.
        """
        self._stopping = True
        self._wake_reader()

    def _wake_reader(self) -> None:
        """Make the current or next read pass through `next_chunk`. Safe in a signal handler and from any thread."""
        self._records = iter(())
        if self._loop is not None and self._process == PROCESS.generation:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._interrupt)

    @property
    def stopped(self) -> bool:
        """Whether reading has ended because of `stop`. Use it as the condition of a loop around `poll`."""
        return self._stopped

    def _iterate(self, step: Callable[[], Awaitable[Any]], *, iterating: bool = False) -> AsyncIterator[Any]:
        self._sends.collect()
        return self._loops.start(AsyncLoopIterator, step, sys._getframe(2), self._redeliver, iterating=iterating)

    def _on_inbox_used(self) -> None:
        self._plain = False

    async def _finish_inbox(self) -> None:
        """Before a read marks the loop's records as done: if their inbox entries are uncommitted, go back and raise."""
        entries = self._entries
        try:
            if entries._inbox is not None:
                await entries.finish_async(entries)
        except BaseException:
            try:
                if entries._inbox is not None:
                    await entries._take_inbox().end_async(failed=True)
            finally:
                self._redeliver()
            raise

    def _redeliver(self) -> None:
        self._entries._forget_inbox()
        self._records = iter(())
        if (chunk := self._chunk) is not None:
            chunk.redeliver()
        for cursor, reading in self._listed:
            if reading is cursor.reading and reading.take_back():
                cursor.unreadable = True

    @property
    def at_stop(self) -> bool:
        """Whether every partition has reached its stop, and a group has no more partitions for this member."""
        return self._core.at_stop and not self._may_get_more()

    def take_record(self) -> Record[V, K] | None:
        """Return the next record of the present chunk; None if another chunk is needed."""
        # Not `next()`: signal handlers run after a call, and one that raised there would lose the record.
        for record in self._records:
            return record
        return None

    async def next_records(self, deadline: Deadline) -> bool:
        """Let `take_record` go on with another chunk; False at the end or at `deadline`."""
        chunk = await self.next_chunk(deadline)
        self._records = chunk.records() if chunk is not None else iter(())
        if self._stopping or self._sends.failed:  # checked afterwards: other threads set them at any moment
            self._records = iter(())
        return chunk is not None

    def __aiter__(self) -> AsyncIterator[Record[V, K]]:
        return self._iterate(self._next_record, iterating=True)

    async def __anext__(self) -> Record[V, K]:
        self._sends.collect()
        return await self._next_record()

    async def _next_record(self) -> Record[V, K]:
        if self._plain:
            for ready in self._records:
                return ready
        elif self._entries._inbox is not None:
            await self._finish_inbox()
        while (record := self.take_record()) is None:
            self._sends.collect()
            if not await self.next_records(_NO_DEADLINE):
                raise StopAsyncIteration
        return record

    @overload
    async def run(self, handler: Callable[[Record[V, K]], object]) -> None: ...

    @overload
    async def run(
        self, handler: Callable[[list[Record[V, K]]], object], *, batch_size: int, batch_wait: Duration | None = None
    ) -> None: ...

    @overload
    async def run(self, handler: Callable[[list[Record[V, K]]], object], *, batch_wait: Duration) -> None: ...

    async def run(
        self, handler: Callable[[Any], object], *, batch_size: int | None = None, batch_wait: Duration | None = None
    ) -> None:
        """Call `handler` with each record, until `stop()` is called or the consumer's `stop` is reached.

        A record is done once its handler has returned and what it sent is stored. If the handler raises or is
        cancelled, `run` raises the same exception: that record is not committed, and the next read gets it again.
        Each handler runs in a copy of the caller's context variables.

        A failure is also logged. Unless the consumer is then read within `release_timeout`, it leaves its group, and
        its next read rejoins.

        Args:
            handler: a function of one record, or of a list. With asyncio it may be an `async` function.
            batch_size, batch_wait: with either, `handler` gets lists, as from `batches(size=, wait=)`. What holds for
                a record then holds for the whole list.

        Raises:
            InvalidRequest: `handler` is not a function, or calling it does not run it, as with a generator.
            DeliveryFailed: a handler's send failed, and was not retrieved. The next read gets its record again.
            SystemExit: with code 143, after SIGTERM has stopped it. This needs the main thread, and no other handler
                of that signal. An exception after the signal is logged instead of raised.
        """
        with self._running(handler) as termination:
            try:
                await self._handle_records(handler, list_limits("batch_", batch_size, batch_wait))
            except Exception as error:
                if not termination.signalled:
                    raise
                with self._logging_failure(error):
                    await self._end()
            while termination.must_wait():  # noqa: ASYNC110 - once, before the exit
                await asyncio.sleep(SENDS_POLL_SECONDS)

    async def _handle_records(self, handler: Callable[[Any], object], limits: ListLimits | None) -> None:
        calls: Any = calls_of(handler)
        next(calls)
        call = calls.send
        with self._entries.running() as handled:
            async for work in self if limits is None else self.batches(size=limits.size, wait=limits.seconds):
                try:
                    context = copy_context()
                    if (waits_for := context.run(call, work)) is not RETURNED:
                        await finish_call(context, calls, waits_for)
                    if handled._inbox is not None:
                        await self._entries.finish_async(handled)
                except Exception as error:
                    first = work[0] if isinstance(work, list) else work
                    note_position(error, first.topic, first.partition, first.offset)
                    raise
                finally:
                    if handled._inbox is not None:
                        await handled._take_inbox().end_async(failed=True)

    @contextlib.contextmanager
    def _running(self, handler: object) -> Iterator[StopRequest]:
        """Surrounds the loop of the blocking and the asyncio `run`. Here sends count even without a group."""
        sends = self._sends
        was_enabled = sends.enabled
        with exiting_on_sigterm(self.stop) as termination, collecting(()):
            try:
                check_handler(handler)
                sends.enabled = self._settings.commit == "after"
                yield termination
            except BaseException as error:
                self._redeliver()
                self.end_handling(error)
                if is_failure(error) and not (self._closed and isinstance(error, Closed)):
                    self._report_failure(error)
                raise
            finally:
                sends.enabled = was_enabled and not self._closed

    def _report_failure(self, error: BaseException) -> None:
        settings = self._settings
        membership = self._membership
        consequence = "call run() again to go on"
        if membership is not None:
            membership.failed_at = monotonic()
            if settings.release_timeout is not None:
                consequence += f", or it leaves its group in {settings.release_timeout:g} s"
        subject = "a consumer" + (f" of {', '.join(settings.topics)}" if settings.topics else "")
        log_failed_run(subject + (f" in group {settings.group}" if settings.group else ""), consequence, error)

    @contextlib.contextmanager
    def _logging_failure(self, error: Exception) -> Iterator[None]:
        """Surrounds the last commit after SIGTERM. If `error` were raised, a program that retries would never exit."""
        self._redeliver()
        self.end_handling(error)
        self._left_by = type(error)
        with leaving("consumer", error):
            yield
        _log.error("a consumer failed while it was stopping for SIGTERM", exc_info=error)

    def batches(self, *, size: int | None = None, wait: Duration | None = None) -> AsyncIterator[list[Record[V, K]]]:
        """Iterate over lists of records. Asking for a list marks the previous one as done.

        Without arguments, a list has what has arrived from one partition. Batches are merged until it has 500 records
        or 1 MiB, and a larger batch is not split.

        With `size` or `wait`, a list has records of any partitions, each in its order. It is never empty, and is cut
        short when the consumer stops. Records of a partition that a rebalance takes meanwhile go to the next owner.

        Args:
            size: wait until a list has this many records; 500 if only `wait` is given.
            wait: but no longer than this after its first record; 1 second if only `size` is given.
        """
        limits = list_limits("", size, wait)
        read = partial(self.next_list, _NO_DEADLINE, None) if limits is None else partial(self._gather, limits)
        return self._iterate(partial(_unless_empty, read))

    async def _gather(self, limits: ListLimits) -> list[Record[V, K]]:
        await self._finish_inbox()
        while True:
            gathering = self._begin_list(limits)
            try:
                while not gathering.fill(self._take_list) and await self.next_chunk(gathering.deadline) is not None:
                    pass
                records = self._finish_list(gathering)
            except BaseException:
                gathering.abort()
                raise
            finally:
                self._withholding = None
            if records or not gathering.defers_end:
                self.begin_handling(records)
                return records

    def _begin_list(self, limits: ListLimits) -> Gathering:
        self.begin_handling([])
        gathering = Gathering(limits, self._wake_rebalance_and_fetcher, in_group=self._settings.group is not None)
        self._withholding = gathering
        return gathering

    def _finish_list(self, gathering: Gathering) -> list[Record[V, K]]:
        if gathering.defers_end:
            self._check_sends()  # one that has failed since may go back before these records
        records, self._listed = gathering.finish()
        current = [] if self._chunk is None else [(self._chunk.cursor, self._chunk.reading)]
        self._sends.sources = [*dict.fromkeys(self._listed + current)]
        return records

    def values(self) -> AsyncIterator[list[V | None]]:
        """Like `batches`, with only the values. This is the fastest way to read."""
        step = partial(_unless_empty, partial(self.next_values, _NO_DEADLINE))
        return self._iterate(step)

    async def poll(self, *, max_records: int = 500, timeout: Timeout = 1.0) -> list[Record[V, K]]:
        """Return up to `max_records` records of one partition; an empty list if none came within `timeout`.

        Calling it again marks those returned before as done.
        """
        self.check_max_records(max_records)
        return await self.next_list(Deadline(limit("timeout", timeout)), max_records)

    async def to_arrow(self, *, max_records: int | None = None, timeout: Timeout = None, schema: Any = None) -> Any:
        """Read until the consumer's `stop`, `max_records` or `timeout`, and return a `pyarrow.Table`.

        The columns are the fields of `Record`. Keys and values are binary; with a codec their type is inferred.
        If the call fails, the consumer goes back to where the call started. Rows cannot be committed before they are
        returned. If a rebalance takes a partition during the call, its rows are left to the next owner.

        Args:
            max_records: return once the table has this many rows.
            timeout: return the rows that have arrived by then.
            schema: the table's `pyarrow.Schema`. A column that `Record` lacks takes that field of the decoded value.

        Raises:
            InvalidRequest: the `arrow` extra is missing, nothing would end the read, a value does not fit `schema`,
                or the consumer is in a group without `commit="manual"`.
        """
        read = TableRead(self._settings, max_records, timeout, self._wake_rebalance_and_fetcher, schema)
        try:
            self._withholding = read
            while not read.done:
                read.add(await self.next_list(read.deadline, read.remaining))
                if read.remaining == 0:
                    read.drop_lost()
            return read.finish(read.builder.take())
        except BaseException:
            read.abort()
            raise
        finally:
            self._withholding = None

    def _wake_rebalance_and_fetcher(self) -> None:
        if self._membership is not None:
            self._membership.on_processed()
        self._changed()

    @staticmethod
    def check_max_records(max_records: int) -> None:
        """Raise InvalidRequest unless that many records can be asked for."""
        if max_records < 1:
            raise InvalidRequest(f"max_records={max_records} is out of range", hint="give at least 1")

    def take_list(self, max_records: int | None) -> list[Record[V, K]]:
        """Return the next list of the present chunk; empty if another chunk is needed. What was returned before is
        done."""
        self._records = iter(())
        self._sends.collect()
        chunk = self._chunk
        if chunk is None or not chunk.valid or self._stopping or self._sends.failed:
            return []
        self.hand_back()
        chunk.cursor.is_processing = True
        if self._withholding is not None:
            self._withholding.withhold(chunk)
        return chunk.next_list(max_records)

    _take_list = take_list
    """Telemetry does not override this one."""

    def take_values(self) -> list[V | None]:
        """Return the next values of the present chunk; otherwise as `take_list`."""
        self._records = iter(())
        self._sends.collect()
        chunk = self._chunk
        if chunk is None or not chunk.valid or self._stopping or self._sends.failed:
            return []
        self.hand_back()
        chunk.cursor.is_processing = True
        return chunk.next_values()

    async def next_list(self, deadline: Deadline, max_records: int | None) -> list[Record[V, K]]:
        """Return the next list of records; empty at the end or at `deadline`."""
        await self._finish_inbox()
        while not (records := self.take_list(max_records)):
            if await self.next_chunk(deadline) is None:
                return []
        return records

    async def next_values(self, deadline: Deadline) -> list[V | None]:
        """Return the next list of values; empty at the end or at `deadline`."""
        await self._finish_inbox()
        while not (values := self.take_values()):
            if await self.next_chunk(deadline) is None:
                return []
        return values

    # -- closing

    @property
    def closed(self) -> bool:
        """Whether it was closed."""
        return self._closed

    async def close(self, *, timeout: Timeout = _CLOSE_SECONDS) -> None:
        """Wait for the sends of the records that are done, call `on_revoke`, commit, and leave the group.

        The current record is not committed; use `stop` to finish it first. If this is cancelled, the session ends at
        once.

        Raises:
            QuorumlogError: a background failure, as of a send or callback, was not reported. The consumer is closed.
        """
        self._closed = True
        self._chunk = None
        self._records = iter(())
        try:
            await self._cancel_searches()
            deadline = Deadline(limit("timeout", timeout))
            try:
                failed = await self._finish_sends(deadline.timeout)
            except BaseException:
                deadline = Deadline(0)
                raise
            finally:
                if self._membership is not None:
                    await self._membership.close(deadline.left())
            if failed is not None:
                raise failed
            if self._fetcher is not None and (self._left_by is None or issubclass(self._left_by, Exception)):
                await self._fetcher.finish_notices(deadline.left())
        finally:
            self._sends.close()
            if self._fetcher is not None:
                await self._fetcher.stop()
                self._fetcher.news.set()

    async def _finish_sends(self, timeout: float | None) -> DeliveryFailed | None:
        seconds = None if timeout is None else timeout * SENDS_SHARE_OF_CLOSE
        if self._left_by is not None and not issubclass(self._left_by, Exception | SystemExit):
            seconds = _INTERRUPTED_SECONDS
        await self._sends.wait(seconds)
        return self._sends.review(interrupted=self._left_by is not None)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._left_by = kind
        with leaving("consumer", error):
            await self.close()


async def _unless_empty(read: Callable[[], Awaitable[list[Any]]]) -> list[Any]:
    if items := await read():
        return items
    raise StopAsyncIteration


_NO_DEADLINE = Deadline(None)
