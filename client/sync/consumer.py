"""The blocking consumer. Batches are decompressed and decoded in the thread that iterates."""

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from types import TracebackType
from typing import Any, Self, overload

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.consumer import Consumer as AsyncConsumer
from quorumlog.aio.consuming.gathering import ListLimits, list_limits
from quorumlog.aio.consuming.positioning import Pausable
from quorumlog.aio.consuming.table_read import TableRead
from quorumlog.core.consumer.commits import Committable, positions_of
from quorumlog.core.handlers import check_result, note_position
from quorumlog.core.sends import SENDS_POLL_SECONDS
from quorumlog.errors import QuorumlogError, leaving
from quorumlog.records import Record, TopicPartition
from quorumlog.sync.blocking import blocking
from quorumlog.sync.portal import Portal
from quorumlog.sync.session import Session, portal_of
from quorumlog.util.durations import Duration, Timeout, limit
from quorumlog.util.frames import LoopIterator, in_signal_handler
from quorumlog.util.locks import Latch
from quorumlog.util.process import PROCESS, check_process, uses_gevent

_NO_DEADLINE = Deadline(None)


class Consumer[V = bytes, K = bytes]:
    """Reads records; see `quorumlog.aio.Consumer`.

    Only one thread at a time may iterate. Others may call the remaining methods; their `commit()` includes the record
    that is being handled.
    """

    def __init__(self, portal: Portal | Session, consumer: AsyncConsumer[V, K]) -> None:
        self._session = portal  # keeps the connection open
        self._portal = portal_of(portal)
        self._consumer = self._wrapped = consumer
        self._polled = False

    open = blocking(AsyncConsumer.open)

    def __iter__(self) -> Iterator[Record[V, K]]:
        return self._loop(self._next_record, iterating=True)

    def _loop[T](self, step: Callable[[], T], *, iterating: bool = False) -> Iterator[T]:
        check_process(self._consumer._process, "consumer")
        self._consumer._sends.collect()
        return self._consumer._loops.start(
            LoopIterator, step, sys._getframe(2), self._consumer._redeliver, iterating=iterating
        )

    def __next__(self) -> Record[V, K]:
        self._consumer._sends.collect()
        return self._next_record()

    def _next_record(self) -> Record[V, K]:
        consumer = self._consumer
        if consumer._plain:
            for ready in consumer._records:
                return ready
        elif consumer._entries._inbox is not None:
            self._finish_inbox()
        while (record := consumer.take_record()) is None:
            consumer._sends.collect()
            if not self._portal.call(consumer.next_records(_NO_DEADLINE)):
                raise StopIteration
        return record

    def _finish_inbox(self) -> None:
        """See `quorumlog.aio.Consumer._finish_inbox`. Only this thread may use the program's connection."""
        entries = self._consumer._entries
        try:
            if entries._inbox is not None:
                entries.finish(entries)
        except BaseException:
            try:
                if entries._inbox is not None:
                    entries._take_inbox().end(failed=True)
            finally:
                self._consumer._redeliver()
            raise

    @overload
    def run(self, handler: Callable[[Record[V, K]], object]) -> None: ...

    @overload
    def run(
        self, handler: Callable[[list[Record[V, K]]], object], *, batch_size: int, batch_wait: Duration | None = None
    ) -> None: ...

    @overload
    def run(self, handler: Callable[[list[Record[V, K]]], object], *, batch_wait: Duration) -> None: ...

    def run(
        self, handler: Callable[[Any], object], *, batch_size: int | None = None, batch_wait: Duration | None = None
    ) -> None:
        """Call `handler` with each record. If it raises, that record comes again; see `quorumlog.aio.Consumer.run`.

        Args:
            handler: a function of one record, or of a list. With asyncio it may be an `async` function.
            batch_size, batch_wait: with either, `handler` gets lists, as from `batches(size=, wait=)`. What holds for
                a record then holds for the whole list.
        """
        with self._consumer._running(handler) as termination:
            try:
                self._handle_records(handler, list_limits("batch_", batch_size, batch_wait))
            except Exception as error:
                if not termination.signalled:
                    raise
                with self._consumer._logging_failure(error):
                    self._portal.call(self._consumer._end())
            while uses_gevent() and termination.must_wait():  # nothing else can go on in this thread
                Latch().wait(SENDS_POLL_SECONDS)

    def _handle_records(self, handler: Callable[[Any], object], limits: ListLimits | None) -> None:
        entries = self._consumer._entries
        with entries.running() as handled:
            for work in self if limits is None else self.batches(size=limits.size, wait=limits.seconds):
                try:
                    if (result := copy_context().run(handler, work)) is not None:
                        check_result(result)
                    if handled._inbox is not None:
                        entries.finish(handled)
                except Exception as error:
                    first = work[0] if isinstance(work, list) else work
                    note_position(error, first.topic, first.partition, first.offset)
                    raise
                finally:
                    if handled._inbox is not None:
                        handled._take_inbox().end(failed=True)

    def batches(self, *, size: int | None = None, wait: Duration | None = None) -> Iterator[list[Record[V, K]]]:
        """Iterate over lists of records; see `quorumlog.aio.Consumer.batches`.

        Args:
            size: wait until a list has this many records; 500 if only `wait` is given.
            wait: but no longer than this after its first record; 1 second if only `size` is given.
        """
        limits = list_limits("", size, wait)
        return self._loop(self._next_batch if limits is None else partial(self._gather, limits))

    def _gather(self, limits: ListLimits) -> list[Record[V, K]]:
        consumer, call = self._consumer, self._portal.call
        self._finish_inbox()
        while True:
            gathering = consumer._begin_list(limits)
            try:
                while not gathering.fill(consumer._take_list) and call(consumer.next_chunk(gathering.deadline)):
                    pass
                if not gathering.defers_end:
                    raise StopIteration
                if records := call(_run(partial(consumer._finish_list, gathering))):
                    consumer.begin_handling(records)
                    return records
            except BaseException:
                with suppress(QuorumlogError):  # the client is closed
                    call(_run(gathering.abort))
                raise
            finally:
                consumer._withholding = None

    def _next_batch(self) -> list[Record[V, K]]:
        if records := self._list(_NO_DEADLINE, None):
            return records
        raise StopIteration

    def values(self) -> Iterator[list[V | None]]:
        """Iterate over lists of values: the fastest way to read; see `quorumlog.aio.Consumer.values`."""
        return self._loop(self._next_values)

    def _next_values(self) -> list[V | None]:
        self._finish_inbox()
        while not (values := self._consumer.take_values()):
            if self._portal.call(self._consumer.next_chunk(_NO_DEADLINE)) is None:
                raise StopIteration
        return values

    def poll(self, *, max_records: int = 500, timeout: Timeout = 1.0) -> list[Record[V, K]]:
        """Return up to `max_records` records, an empty list if none came; see `quorumlog.aio.Consumer.poll`."""
        AsyncConsumer.check_max_records(max_records)
        self._polled = True
        return self._list(Deadline(limit("timeout", timeout)), max_records)

    def to_arrow(self, *, max_records: int | None = None, timeout: Timeout = None, schema: Any = None) -> Any:
        """Read records into a `pyarrow.Table`; see `quorumlog.aio.Consumer.to_arrow`.

        Args:
            max_records: return once the table has this many rows.
            timeout: return the rows that have arrived by then.
            schema: the table's `pyarrow.Schema`. A column that `Record` lacks takes that field of the decoded value.
        """
        consumer = self._consumer
        read = TableRead(consumer._settings, max_records, timeout, consumer._wake_rebalance_and_fetcher, schema)
        try:
            consumer._withholding = read
            while not read.done:
                read.add(self._list(read.deadline, read.remaining))
                if read.remaining == 0:
                    self._portal.call(_run(read.drop_lost))
            return self._portal.call(_run(partial(read.finish, read.builder.take())))
        except BaseException:
            with suppress(QuorumlogError):  # the client is closed
                self._portal.call(_run(read.abort))
            raise
        finally:
            consumer._withholding = None

    def _list(self, deadline: Deadline, max_records: int | None) -> list[Record[V, K]]:
        consumer = self._consumer
        self._finish_inbox()
        records = consumer.take_list(max_records)
        while not records:
            if self._portal.call(consumer.next_chunk(deadline), deadline.left()) is None:
                return []
            records = consumer.take_list(max_records)
        return records

    def commit(self, offsets: Committable | None = None, *, timeout: Timeout = 30.0) -> None:
        """Commit the given records or offsets, or the current position; see `quorumlog.aio.Consumer.commit`.

        Args:
            offsets: the last record that was processed, a list of records, or `{TopicPartition: next offset}`. An
                offset ahead of the consumer's position also moves it there. None commits the current position of every
                partition: after the record being handled, or where `seek` put it. In a rebalance callback, the record
                being handled is left out.
            timeout: how long to wait.
        """
        positions = None if offsets is None else positions_of(offsets)
        if (inbox := self._consumer._inbox_for_commit(positions)) is not None:
            inbox.check()  # only this thread may use the program's connection
        self._portal.call(self._consumer.commit(positions, timeout=timeout), timeout)

    def seek(self, topic: str, partition: int, offset: int, *, leader_epoch: int | None = None) -> None:
        """Continue a partition from another offset; see `quorumlog.aio.Consumer.seek`.

        Args:
            offset: of the next record to read.
            leader_epoch: of the record before `offset`, to detect a log that has diverged since.
        """
        self._portal.call(_run(partial(self._consumer.seek, topic, partition, offset, leader_epoch=leader_epoch)))

    def pause(self, partitions: Pausable = None) -> None:
        """Stop fetching and delivering these partitions, or all; see `quorumlog.aio.Consumer.pause`.

        Args:
            partitions: one or several. None pauses all, including those that are assigned later.
        """
        self._portal.call(_run(partial(self._consumer.pause, partitions)))

    def resume(self, partitions: Pausable = None) -> None:
        """Continue paused partitions from where they stopped. None resumes all."""
        self._portal.call(_run(partial(self._consumer.resume, partitions)))

    def paused(self) -> set[TopicPartition]:
        """Return the assigned partitions that are paused."""
        return self._consumer.paused()

    def stop(self) -> None:
        """End iteration after the current record. Safe in a signal handler; see `quorumlog.aio.Consumer.stop`."""
        self._consumer.stop()

    @property
    def stopped(self) -> bool:
        """Whether reading has ended because of `stop`. Use it as the condition of a loop around `poll`."""
        return self._consumer.stopped

    def assignment(self) -> set[TopicPartition]:
        """Return the partitions that are assigned to this consumer."""
        return self._consumer.assignment()

    def positions(self) -> dict[TopicPartition, int]:
        """Return the offset of the next record in each partition, or -1 if it is not known yet."""
        return self._consumer.positions()

    def lag(self) -> dict[TopicPartition, int]:
        """Return the number of unread records in each partition, as of the last fetch."""
        return self._consumer.lag()

    def close(self, *, timeout: Timeout = 10.0) -> None:
        """Commit what is done and leave the group; see `quorumlog.aio.Consumer.close`.

        In a signal handler that interrupts the reading, it acts like `stop`: the current record is finished first.
        """
        consumer = self._consumer
        if consumer._process != PROCESS.generation:
            return
        if (self._polled or consumer._loops.open or consumer._chunk is not None) and in_signal_handler():
            consumer._close_requested = True
            consumer.stop()
            return
        self._consumer.end_handling()
        self._portal.call(self._consumer.close(timeout=timeout), timeout)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._consumer._left_by = kind
        with leaving("consumer", error):
            self._consumer.end_handling(error)
            self.close()


async def _run[T](function: Callable[[], T]) -> T:
    return function()
