"""The asyncio producer."""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from types import TracebackType
from typing import Any, Self

from quorumlog.aio.cluster import ATTEMPT_SECONDS, Cluster, Deadline
from quorumlog.aio.consumer import Consumer
from quorumlog.aio.producing.burst import BURST_SECONDS, Burst
from quorumlog.aio.producing.conditional import Append, ConditionalWriter, behind_earlier_sends, init_producer
from quorumlog.aio.producing.dispatch import STARVED_SECONDS, Dispatcher
from quorumlog.aio.producing.failure_log import FailureLog
from quorumlog.aio.producing.routes import Route, TopicLookups, has_partition, not_looked_up, pause_for_topic
from quorumlog.aio.producing.send_tracer import SendTracer
from quorumlog.aio.producing.transactional_id import TransactionalId
from quorumlog.aio.timers import HalfMessage, Preparing
from quorumlog.aio.transaction import Transaction, TransactionManager
from quorumlog.core.message_ids import ForwardedHeaders
from quorumlog.core.metadata import Topic
from quorumlog.core.producer.batch import RECORD_OVERHEAD_BYTES, Headers, headers_size_bytes
from quorumlog.core.producer.core import ProducerCore, ProducerSettings
from quorumlog.core.producer.options import option_headers
from quorumlog.core.producer.partition_sender import too_late
from quorumlog.core.producer.partitioner import StickyPartitioner
from quorumlog.core.producer.send_plan import (
    Chunk,
    Column,
    HeadersLike,
    check_record,
    headers_for,
    headers_of,
    plan_chunks,
)
from quorumlog.core.producer.timing import Timing, half_timing, timing_of
from quorumlog.core.refusals import needing
from quorumlog.core.sends import mark_retrieved
from quorumlog.errors import (
    Closed,
    DeliveryFailed,
    FailedBatch,
    InvalidRequest,
    Outcome,
    QuorumlogError,
    RecordTooLarge,
    TimedOut,
    UnknownTopic,
    leaving,
    producer_closed,
)
from quorumlog.futures import BatchCompletion, BulkFuture, SendFuture
from quorumlog.records import SentK, SentV, Typed
from quorumlog.util.clock import monotonic, wall_ms
from quorumlog.util.durations import Duration, Timeout, When, limit, timestamp_ms
from quorumlog.util.process import PROCESS, check_process
from quorumlog.util.timeouts import within
from quorumlog.waiting import timed_out

# If the program never yields to the event loop, `send` sleeps this long so that earlier records go out. It does so
# before buffering, so a send that is cancelled meanwhile has certainly not buffered its record.
LEAVING_SECONDS = 0.001


class Producer(Typed[SentV, SentK]):
    """Sends records. Create it with `Client.producer`.

    `send` returns once the record is buffered, and its future reports the acknowledgement. `flush`, `close` and the end
    of a `with` block raise `DeliveryFailed` for records that were not delivered.
    """

    def __init__(self, cluster: Cluster, settings: ProducerSettings, tracer: SendTracer | None = None) -> None:
        self._tracer = tracer
        self._settings = settings
        self._serializer = settings.serializer
        self._on_dropped: Callable[[Producer[Any, Any]], None] | None = None
        self._on_priority: Callable[[str], None] = lambda _: None
        self._process = PROCESS.generation
        self._failure_log = FailureLog()
        self._set_up(cluster)

    def _set_up(self, cluster: Cluster) -> None:
        """Start with an empty buffer and no producer id."""
        self._cluster, settings = cluster, self._settings
        self._routes: dict[str, Route] = {}
        self._bursts: dict[str, Burst] = {}
        self._core: ProducerCore | None = None
        self._dispatcher: Dispatcher | None = None
        self._opening = asyncio.Lock()
        self._conditional = ConditionalWriter(cluster, settings, self._tracer)
        self._lookups = TopicLookups()
        self._closed = False
        self._transactions: TransactionManager | None = None
        if (name := settings.transactional_id) is not None:
            self._transactions = TransactionManager(TransactionalId(cluster, name, settings.transaction_timeout))

    def transaction(self, consumer: Consumer[Any, Any] | None = None, *, timeout: Timeout = 120.0) -> Transaction:
        """Return a transaction for a `with` block. What this producer sends in it takes effect together, or not at all.

        Args:
            consumer: a group member with `commit="manual"`. The transaction also commits every record that it has
                delivered so far. After an abort it delivers those again.
            timeout: how long beginning, committing and aborting each wait for the cluster.

        Raises:
            InvalidRequest: the producer has no `transactional_id`, or the consumer commits by itself.
        """
        self._check_usable()
        self._cluster.pool.check_loop()
        if self._transactions is None:
            raise InvalidRequest(
                "this producer has no transactional id", hint="use client.producer(transactional_id=...)"
            )
        self._core = self._core or self._start(0, 0)
        assert self._dispatcher is not None
        transaction = Transaction(self._transactions, self._core, self._dispatcher, consumer, limit("timeout", timeout))
        transaction._producer = self
        return transaction

    # -- sending

    async def send(
        self,
        topic: str,
        value: SentV | None,
        *,
        key: SentK | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: When | None = None,
        delay: Duration | None = None,
        at: When | None = None,
        priority: int | None = None,
        ttl: Duration | None = None,
        tag: str | None = None,
        expected_offset: int | None = None,
        timeout: Timeout = None,
    ) -> SendFuture:
        """Put one record into the buffer and return its future; waits while the buffer is full.

        With asyncio, await this call to buffer the record, and await its result for the acknowledgement.
        Records are sent only while the event loop runs.

        Args:
            topic: the topic's name.
            value: bytes, str (sent as UTF-8), or an object for the `value_codec`. None is a tombstone.
            key: records with the same key go to the same partition, in their order.
            headers: a mapping of names to bytes or str, or pairs if a name repeats.
            partition: overrides the partition that the key selects.
            timestamp: the record's time; by default now.
            delay: store the record now, and append it after this long. The result's `handle` can cancel it.
            at: like `delay`, with a datetime or Unix time.
            priority: 0 to 255; a queue with `priorities` delivers higher ones first.
            ttl: a queue dead-letters the message once it has waited this long.
            tag: for queues that filter by `tags`.
            expected_offset: append only if the partition ends at this offset. The call then waits for the result, up to
                `timeout` or else `delivery_timeout`. Transaction markers and aborted records at the end do not count.
            timeout: how long to wait for room in the buffer and for the topic lookup; the delivery itself has
                `delivery_timeout`.

        Raises:
            UnknownTopic: there is no such topic; also UnknownPartition, RecordTooLarge, InvalidRequest.
            TimedOut: no room within `timeout`, or no lookup within it or a `delivery_timeout` that was given.
            OffsetConflict: the partition does not end at `expected_offset`.
        """
        seconds = None if timeout is None else limit("timeout", timeout)
        if self._serializer.has_codec:
            value, key = self._serializer.record(value, key)
        pairs = headers_of(headers) if headers is not None else ()  # once: they may come from an iterator
        if pairs and type(pairs) is ForwardedHeaders:
            pairs = pairs.for_message(topic, *check_record(value, key))
        if priority is not None or ttl is not None or tag is not None:
            pairs += option_headers(priority, ttl, tag)
            if priority:
                self._on_priority(topic)
        timing = None if delay is None and at is None else timing_of(delay, at, timestamp)
        if expected_offset is not None:
            append = Append(topic, partition, expected_offset, [value], [key], timestamp, pairs, timing is not None)
            return SendFuture(await self._append(append, timeout), 0)
        if timestamp is None and timing is None:
            burst = self._bursts.get(topic)
            if burst is not None and (future := burst.append(value, key, partition, pairs)) is not None:
                return future
        if (dispatcher := self._dispatcher) is not None:
            if dispatcher.woken_at == math.inf:
                self._check_loop_runs()
            now = monotonic()
            if now - dispatcher.woken_at > STARVED_SECONDS:
                self._check_loop_runs()
                await asyncio.sleep(LEAVING_SECONDS)
            elif (future := self._buffer(topic, value, key, pairs, partition, timestamp, timing, now)) is not None:
                if dispatcher.woken_at == math.inf:
                    dispatcher.wake()  # so that the next call can tell whether the loop has run
                return future
        deadline = Deadline(seconds)
        while True:
            seen = self.progress(topic)
            future = self._buffer(topic, value, key, pairs, partition, timestamp, timing, monotonic())
            if future is not None:
                return future
            await self.ready(topic, deadline, seen)

    def prepare(
        self,
        topic: str,
        value: SentV | None,
        *,
        checker: str,
        check_after: Duration = 6.0,
        key: SentK | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timeout: Timeout = None,
    ) -> Preparing:
        """Store a half message, which nobody sees until it is committed; see `HalfMessage`.

        Args:
            topic, value, key, headers, partition: as for `send`.
            checker: the name of the `Client.checker` that the cluster asks if the message stays unresolved.
            check_after: how long the cluster waits before it asks.
            timeout: for the whole call.

        Raises:
            DeliveryFailed: it was not stored, or is left to the checker; also TimedOut, and what `send` raises.
        """
        deadline, timing = Deadline(limit("timeout", timeout)), half_timing(checker, check_after)
        data, key_data = self._serializer.record(value, key)
        pairs = headers_for(topic, data, key_data, headers)

        async def store() -> HalfMessage:
            seen = self.progress(topic)
            while not (
                sent := self.try_send(topic, data, key=key_data, headers=pairs, partition=partition, timing=timing)
            ):
                await Producer.ready(self, topic, deadline, seen)  # with the lookup, even if detached
                seen = self.progress(topic)
            sent._batch.retrieved.add(sent._index)  # the caller gets its error, or TimedOut
            with contextlib.suppress(TimeoutError):
                async with within(deadline.left()):
                    return HalfMessage(self._cluster, (await sent).handle)
            message = f"the half message for {topic} was not confirmed within {deadline.timeout} s"
            raise TimedOut(message, hint="if it is stored later, its checker decides", outcome=Outcome.UNKNOWN)

        return Preparing(store())

    def try_send(
        self,
        topic: str,
        value: Any,
        *,
        key: Any = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp: When | None = None,
        timing: Timing | None = None,
    ) -> SendFuture | None:
        """Do what `send` does if that needs no waiting, otherwise return None. Safe to call from any thread."""
        return self._buffer(topic, value, key, headers, partition, timestamp, timing, monotonic())

    def _buffer(
        self,
        topic: str,
        value: Any,
        key: Any,
        headers: Headers,
        partition: int | None,
        timestamp: When | None,
        timing: Timing | None,
        now: float,
    ) -> SendFuture | None:
        """`try_send` with positional arguments, which are faster."""
        route = self._routes.get(topic)
        core, dispatcher = self._core, self._dispatcher
        if route is None or core is None or dispatcher is None or self._closed or self._process != PROCESS.generation:
            self._check_usable()
            return None
        if type(value) is not bytes or (key is not None and type(key) is not bytes):
            value, key = check_record(value, key)
        if key is None and route.compacted:
            route.refuse_keyless(topic)
            return None
        if partition is not None:
            if not has_partition(topic, route, partition):
                return None
        elif key is not None:
            partition = route.partitioner.for_key(key)
        else:
            # KIP-794: the same number of bytes for every partition, one partition after the other.
            size = RECORD_OVERHEAD_BYTES + len(value or b"") + (headers_size_bytes(headers) if headers else 0)
            route.sticky_bytes += size
            if route.sticky_bytes > core.batch_limit:  # before this record, which would begin a batch of its own
                route.sticky_bytes = size
                route.partitioner.turn()
            partition = route.partitioner.sticky
        if timing is None:
            trigger, stamp = None, wall_ms() if timestamp is None else timestamp_ms("timestamp", timestamp)
        elif self._transactions is not None:
            raise _not_transactional("delay, at and prepare")
        else:
            trigger, stamp = timing
        tracer, follow = self._tracer, None
        if tracer is not None and (now >= tracer.root_at or tracer.context()):
            headers, follow = tracer.begin(core.fits, topic, value, key, headers)
        try:
            future = core.append(topic, route.topic_id, partition, value, key, headers, stamp, now, trigger)
        except RecordTooLarge:
            if route.doubt_limit():
                return None
            raise
        if future is None:
            dispatcher.wake()
            return None
        for collector in core.collectors():
            collector.add(future._batch, future._index)
        if core.needs_poll and dispatcher.woken_at == math.inf:
            dispatcher.wake()
        if follow is not None:
            follow(future._batch, future._index, 1)
        plain = timestamp is None and timing is None
        repeated, route.sent_ms = route.sent_ms == stamp, stamp
        if plain and repeated and (tracer is None or now + BURST_SECONDS < tracer.root_at):
            burst = self._bursts.get(topic)
            if burst is None or burst.timestamp_ms != stamp:
                self._bursts[topic] = Burst(core, route, tracer, stamp, now)
            else:
                burst.forget(partition)
        return future

    async def send_many(
        self,
        topic: str,
        values: Iterable[SentV | None],
        *,
        keys: Iterable[SentK | None] | None = None,
        partition: int | None = None,
        timestamp: When | None = None,
        expected_offset: int | None = None,
        timeout: Timeout = None,
    ) -> BulkFuture:
        """Buffer many records and return one future for all of them. This is the fastest way to send.

        Args:
            topic: the topic's name.
            values: the payloads, from any iterable; their order is kept within a partition.
            keys: one per value (None: no key), choosing the partitions. Without keys the records are spread in long
                runs.
            partition: sends all records to this partition.
            timestamp: the time of all records; by default now.
            expected_offset: as for `send`. All records or none are appended, so they must fit `max.message.bytes`.
            timeout: as for `send`.

        Raises:
            QuorumlogError: as for `send`. After TimedOut, the records that were already buffered are still sent.
        """
        deadline = Deadline(limit("timeout", timeout))
        self._check_loop_runs()
        columns = self._serializer.columns(values, keys)
        if expected_offset is not None:
            append = Append(topic, partition, expected_offset, *columns, timestamp)
            return BulkFuture([(await self._append(append, timeout), 0, len(append.values))])
        if self._dispatcher is not None and self._dispatcher.starved(deadline.began):
            await asyncio.sleep(LEAVING_SECONDS)
        seen = self.progress(topic)
        while (chunks := self.try_plan(topic, *columns, partition)) is None:
            await self.ready(topic, deadline, seen)
            seen = self.progress(topic)
        parts = []
        for chunk in chunks:
            seen = self.progress(topic)
            while (part := self.try_extend(topic, chunk, timestamp)) is None:
                await self.ready(topic, deadline, seen)
                seen = self.progress(topic)
            parts.append(part)
        return BulkFuture(parts)

    async def _append(self, append: Append, timeout: Timeout) -> BatchCompletion:
        """Append conditionally, after the records that are already buffered."""
        self._check_usable()
        if self._transactions is not None:
            raise _not_transactional("expected_offset")
        deadline = Deadline(limit("timeout", self._settings.delivery_timeout if timeout is None else timeout))
        try:
            async with within(deadline.left()):
                await self._drain()
        except TimeoutError:
            raise behind_earlier_sends(append.topic) from None
        return await self._conditional.append(append, deadline)

    def try_plan(
        self, topic: str, values: Column, keys: Column | None, partition: int | None
    ) -> Iterator[Chunk] | None:
        """Cut columns into chunks for `try_extend`; None while the topic or its present limit is not known. Safe to
        call from any thread."""
        route, core = self._routes.get(topic), self._core
        if route is None or core is None or self._process != PROCESS.generation:
            self._check_usable()
            return None
        if partition is not None and not has_partition(topic, route, partition):
            return None
        if route.compacted and values and (keys is None or None in keys):
            route.refuse_keyless(topic)
            return None
        try:
            return plan_chunks(
                topic,
                values,
                keys,
                partition,
                route.partitioner,
                chunk_bytes=core.bulk_batch_size(topic),
                record_bytes_max=core.record_size_max(topic),
            )
        except RecordTooLarge:
            if route.doubt_limit():
                return None
            raise

    def try_extend(self, topic: str, chunk: Chunk, timestamp: When | None) -> tuple[BatchCompletion, int, int] | None:
        """Put one chunk into the buffer; None if that has no room. Safe to call from any thread."""
        route = self._routes.get(topic)
        core, dispatcher = self._core, self._dispatcher
        if route is None or core is None or dispatcher is None or self._closed or self._process != PROCESS.generation:
            self._check_usable()
            return None
        stamp = wall_ms() if timestamp is None else timestamp_ms("timestamp", timestamp)
        stamps = [stamp] * len(chunk.values)
        first_headers: Headers = ()
        now, tracer, follow = monotonic(), self._tracer, None
        if tracer is not None and (now >= tracer.root_at or tracer.context()):  # the first record carries it for all
            key = None if chunk.keys is None else chunk.keys[0]
            first_headers, follow = tracer.begin(core.fits, topic, chunk.values[0], key, ())
        part = core.extend(
            topic,
            route.topic_id,
            chunk.partition,
            chunk.values,
            chunk.keys,
            stamps,
            chunk.size_bytes,
            now,
            first_headers,
        )
        dispatcher.wake()
        if part is not None:
            for collector in core.collectors():
                collector.add(part[0], part[1])
            if follow is not None:
                follow(*part)
        return part

    # -- waiting

    def progress(self, topic: str) -> int:
        """Return a counter that changes when a retry may succeed. Thread-safe.

        Read it before an attempt and pass it to `ready`, so that no change in between is missed.
        """
        dispatcher = self._dispatcher
        return dispatcher.progress if dispatcher is not None and topic in self._routes else -1

    async def ready(self, topic: str, deadline: Deadline, seen: int) -> None:
        """Wait until trying again makes sense: the topic and its limit are known, or records have left the full buffer
        since `progress` was `seen`.

        Raises:
            TimedOut: `deadline` has passed. The cluster's errors are raised too.
        """
        self._check_usable()
        self._cluster.pool.check_loop()
        route, dispatcher = self._routes.get(topic), self._dispatcher
        if route is None or dispatcher is None:
            try:
                await self._wait_for_route(topic, deadline)
            except UnknownTopic as error:
                if not self._settings.wait_for_topics or not await pause_for_topic(self._cluster, error, deadline):
                    raise
            return
        if route.limit_doubted:
            await self._ask_for_limit(topic, route, deadline)
            dispatcher.made_room()  # also wakes other senders that were waiting for the limit
            return
        await self._wait_for_room(topic, deadline, seen)

    async def _wait_for_route(self, topic: str, deadline: Deadline) -> None:
        seconds = self._settings.lookup_timeout
        if seconds is None or (deadline.timeout is not None and deadline.timeout <= seconds):
            await self._lookups.wait(topic, deadline, self._add_route, self._check_usable)
            return
        try:
            async with within(seconds):
                # The lookup gets longer, so that the error below is the one that is raised.
                longer = Deadline(deadline.remaining(seconds + ATTEMPT_SECONDS))
                await self._lookups.wait(topic, longer, self._add_route, self._check_usable)
        except TimeoutError as error:
            if isinstance(error, QuorumlogError):
                raise
            late = too_late(f"topic {topic} was not looked up", self._cluster.trouble.last_error())
            late.outcome = Outcome.NOT_APPENDED
            raise late from late.__cause__

    async def _wait_for_room(self, topic: str, deadline: Deadline, seen: int) -> None:
        assert self._dispatcher is not None
        if deadline.passed:
            raise timed_out(
                f"no room for topic {topic} within {deadline.timeout} s: {self._settings.buffer_memory} bytes are "
                "waiting to be acknowledged",
                "send slower, raise buffer_memory, or run quorumlog doctor",
                None if self._core is None else self._core.trouble(),
            )
        try:
            async with within(deadline.left()):
                await self._dispatcher.room(seen)
        except TimeoutError:
            return  # the caller tries once more, and the next call raises TimedOut

    async def _add_route(self, topic: str, deadline: Deadline) -> None:
        try:
            async with within(deadline.left()):
                await self._opening.acquire()  # a caller with a longer timeout may hold it
        except TimeoutError:
            raise not_looked_up(topic, deadline) from None
        try:
            known = await self._open(topic, deadline)
        finally:
            self._opening.release()
        with needing("write"):
            known = known or await self._cluster.topic(topic, deadline.left())
        assert self._core is not None
        self._core.limit_topic(topic, known.max_message_bytes)
        partitioner = StickyPartitioner(len(known.leaders), self._cluster.rng)
        self._routes[topic] = Route(known.topic_id, partitioner, known.compacted)
        self._cluster.cache.listeners.add(self)

    def _on_topic(self, topic: Topic) -> None:
        route = self._routes.get(topic.name)
        if route is not None and route.topic_id == topic.topic_id and len(topic.leaders) > route.partitioner.count:
            route.partitioner = StickyPartitioner(len(topic.leaders), self._cluster.rng)

    async def _ask_for_limit(self, topic: str, route: Route, deadline: Deadline) -> None:
        route.limit_doubted, partitioner = False, route.partitioner
        with contextlib.suppress(QuorumlogError):  # on failure, the cached limit applies
            await self._cluster.refresh([topic], deadline.remaining(ATTEMPT_SECONDS))
        if route.partitioner is partitioner:  # a topic that has just grown may grow again at once
            route.limit_asked_at = monotonic()
        known = self._cluster.cache.topics.get(topic)
        if known is not None and self._core is not None:
            route.compacted = known.compacted
            self._core.limit_topic(topic, known.max_message_bytes)

    async def _open(self, topic: str, deadline: Deadline) -> Topic | None:
        """Get a producer id, unless there is one. Returns the topic if it was looked up meanwhile."""
        if self._core is not None:
            return None
        if self._transactions is not None:
            self._start(0, 0)  # each transaction sets its own id and epoch
            return None
        answer, known = await self._cluster.ask_with_topic(init_producer, topic, deadline)
        self._start(answer.producer_id, answer.producer_epoch)
        return known

    def _start(self, producer_id: int, epoch: int) -> ProducerCore:
        core = ProducerCore(self._settings, producer_id, epoch, self._cluster.rng)
        self._attach(core, asyncio.get_running_loop())
        return core

    def _attach(self, core: ProducerCore, loop: asyncio.AbstractEventLoop) -> Dispatcher:
        self._dispatcher = Dispatcher(self._cluster, core, loop)
        routes, bursts = self._routes, self._bursts  # the core must not keep a dropped producer alive
        core.on_topic_gone = lambda topic: (routes.pop(topic, None), bursts.pop(topic, None))
        if self._tracer is not None:
            core.on_settled.append(self._tracer.count)
        if self._transactions is None:  # a transaction raises its failures
            core.on_settled.append(self._failure_log.on_settled)
        self._core = core
        return self._dispatcher

    async def flush(self, *, timeout: Timeout = None) -> None:
        """Wait until every record sent so far is acknowledged or has failed.

        Raises:
            DeliveryFailed: records have failed since the last flush, even if their futures have reported that.
            TimedOut: `timeout` expired. Delivery continues in the background.
        """
        self._check_fork()
        core, dispatcher = self._core, self._dispatcher
        if core is None or dispatcher is None:
            return
        self._cluster.pool.check_loop()
        deadline = Deadline(limit("timeout", timeout))
        with self._failure_log.flushing(), core.flush() as failed:
            for batch in core.unsettled_batches():
                dispatcher.wake()
                try:
                    async with within(deadline.left()):
                        await batch.wait_async()
                except TimeoutError:
                    raise timed_out(
                        f"records were not acknowledged within {deadline.timeout:.4g} s",
                        "they may still arrive: flush() again, or run quorumlog doctor",
                        core.trouble(),
                        Outcome.UNKNOWN,
                    ) from None
        if failed:
            mark_retrieved(failed)
            raise DeliveryFailed(failed)

    @property
    def closed(self) -> bool:
        """Whether it was closed."""
        return self._closed

    async def close(self, *, timeout: Timeout = None) -> None:
        """Flush and close. Records that are not acknowledged within `timeout` fail. An open transaction is aborted.

        Raises:
            DeliveryFailed: records have failed since the last flush.
        """
        try:
            if self._transactions is not None:
                self._check_fork()
                await self._transactions.close(limit("timeout", timeout))
            elif not self._closed:
                await self.flush(timeout=timeout)
        except TimedOut as error:
            assert self._core is not None
            self._core.abandon(error)
        finally:
            self._closed = True
            if self._core is not None:
                self._core.closed = True
            await self._shut()
        if failed := self._take_failed():
            mark_retrieved(failed)
            raise DeliveryFailed(failed)

    async def _shut(self) -> None:
        await self._lookups.cancel()
        core, dispatcher = self._core, self._dispatcher
        if core is None or dispatcher is None:
            return
        await dispatcher.stop()
        core.abandon(Closed("the producer was closed before the records were acknowledged", hint="flush() first"))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with leaving("producer", error):
            # After Ctrl-C or a cancellation nobody wants to wait for minutes.
            await self.close(timeout=None if error is None or isinstance(error, Exception) else 1.0)

    def __del__(self) -> None:
        core = getattr(self, "_core", None)
        if core is not None and self._on_dropped is not None and (not self._closed or core.has_failures):
            self._on_dropped(self)

    async def _drain(self) -> None:
        """Wait for the outcome of every record, and leave failures for `flush` or `close` to report."""
        for batch in self._core.unsettled_batches() if self._core is not None else ():
            await batch.wait_async()

    def _take_failed(self) -> list[FailedBatch]:
        self._failure_log.clear()
        return [] if self._core is None else self._core.take_failed()

    def _undelivered(self) -> int:
        waiting = [] if self._core is None else self._core.unsettled_batches()
        return sum(batch.count for batch in waiting) + sum(batch.count for batch in self._take_failed())

    def _check_usable(self) -> None:
        self._check_fork()
        if self._closed:
            self._cluster.pool.check_not_ended()
            raise producer_closed()

    def _check_loop_runs(self) -> None:
        """A record that another loop buffers would never be sent while the client's own loop stands still."""
        if self._cluster.pool.loop_stopped:
            self._check_usable()
            self._cluster.pool.check_loop()

    def _check_fork(self) -> None:
        check_process(self._process, "producer")


def _not_transactional(what: str) -> InvalidRequest:
    return InvalidRequest(f"{what} cannot be part of a transaction", hint="use a producer without transactional_id")
