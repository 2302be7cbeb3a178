"""The relay's loop, for both clients. docs/contributors/outbox.md explains why it sends each row once."""

import asyncio
import logging
import secrets
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from typing import Any

from quorumlog.aio.client import Client
from quorumlog.aio.sql import schema
from quorumlog.aio.sql.deadlines import DatabaseWithDeadline, NoAnswer
from quorumlog.aio.sql.drivers import Database
from quorumlog.aio.sql.failures import is_database_error, is_mistake
from quorumlog.aio.sql.publisher import TIMEOUT_SECONDS, Delivery, Publisher
from quorumlog.aio.sql.retries import Retries
from quorumlog.aio.sql.sent import keep_ms_of, require_sent
from quorumlog.aio.sql.store import LEASE_SECONDS, Batch, Lease, LeaseTaken, Store
from quorumlog.aio.telemetry.switch import outbox_gauges
from quorumlog.common.text import printable
from quorumlog.core.arguments import require_positive
from quorumlog.core.producer.timing import valid_name
from quorumlog.errors import Fenced, InvalidRequest, QuorumlogError
from quorumlog.util.backoff import full_jitter
from quorumlog.util.clock import monotonic
from quorumlog.util.durations import Period

BATCH_SIZE = 5000
BATCH_SIZE_MAX = 20_000
"""So that a receipt fits into one record."""
KEEP_SENT = "14d"
"""Long enough for the restore of last week's backup."""
POLL_SECONDS = 0.1
POLL_SHARE = 0.025
"""Of one database core. A long snapshot keeps deleted rows, and each poll has to pass them."""
STANDBY_SECONDS = 0.5
YIELD_SECONDS = 3 * STANDBY_SECONDS
"""A relay that has failed leaves the lease free for this long, because a standby may be able to work."""
DEADLINE_SECONDS = 10.0
RETRY_SECONDS_MAX = 5.0
METRICS_SECONDS = 2.0
SLOW_SECONDS = 5

_log = logging.getLogger("quorumlog")


class _Stopped(Exception):
    pass


class Relay:
    """One call of `relay`.

    With the blocking client, which passes `stop`, `run` has no event loop. So whatever needs one goes through
    `in_loop`, which runs a coroutine in the client's loop.
    """

    def __init__(
        self,
        client: Client,
        connect: Callable[[], Awaitable[Database]],
        in_loop: Callable[[Coroutine[Any, Any, Any]], Awaitable[Any]],
        name: str,
        batch_size: int,
        until_idle: bool,
        keep_sent: Period | None,
        stop: threading.Event | None = None,
    ) -> None:
        self._client = client
        self._connect = connect
        self._in_loop = in_loop
        self._name = valid_name("relay", name)
        self._batch_size = self._batch_size_max = require_positive("batch_size", batch_size, BATCH_SIZE_MAX)
        self._until_idle = until_idle
        self._keep_ms = keep_ms_of(keep_sent)
        self._blocking = stop is not None
        self._stopped = (stop or threading.Event()).is_set
        self._owner = secrets.token_hex(16)
        self._gauges = outbox_gauges()
        self._measure_at = self._yield_until = 0.0
        self._failures = self._timeouts = self._sent = 0
        self._has_led = self._is_thread_bound = False

    async def run(self) -> int:
        """Relay until idle or stopped, and return the number of rows sent."""
        try:
            with suppress(_Stopped):
                while not await self._try_connection():
                    self._failures += 1
                    rng = self._client._cluster.rng
                    pause = full_jitter(self._failures, rng, base=POLL_SECONDS, cap=RETRY_SECONDS_MAX)
                    await self._sleep(max(pause, self._yield_until - monotonic()))
        finally:
            if self._gauges is not None:
                self._gauges.forget(self._name)
        return self._sent

    async def _try_connection(self) -> bool:
        """Relay over a new connection. False: start again."""
        try:
            database = await self._open()
            try:
                if self._keep_ms:
                    await require_sent(database)
                await database.end_read()
                await self._take_turn(Store(database, self._name, self._owner, self._keep_ms))
            finally:
                await database.close()
        except LeaseTaken:
            _log.warning("outbox relay %s has lost its lease, to another relay or to a resend", self._name)
        except Exception as error:
            if not self._may_pass(error):
                raise
            self._check_running()
            self._timeouts += isinstance(error, NoAnswer)
            cause = printable(" ".join(str(error).split()))
            _log.warning("outbox relay %s retries after %s: %s", self._name, type(error).__name__, cause)
        else:
            return True
        return False

    async def _open(self) -> Database:
        """Connect, and check the tables. Each missed deadline extends the next, in case the database is only slow."""
        if self._is_thread_bound:
            return await _checked(await self._connect())
        stopped = self._stopped if self._blocking else _is_cancelled
        database = DatabaseWithDeadline(DEADLINE_SECONDS * (1 + self._timeouts / 2), stopped, blocking=self._blocking)
        try:
            await database.open(self._connect)
            await schema.check(database)
        except BaseException as error:
            self._is_thread_bound = not self._has_led and database.may_need_calling_thread(error)
            intact = database.hand_back(error) if self._is_thread_bound else None
            await database.close()
            if not self._is_thread_bound:
                raise
        else:
            return database
        bound = await _checked(intact or await self._connect())
        _log.info("outbox relay %s has no deadlines, because its connection needs the calling thread", self._name)
        return bound

    def _may_pass(self, error: Exception) -> bool:
        """Errors of configuration end a relay that is starting. Later ones are retried until somebody fixes them."""
        self._client._check_usable()
        if isinstance(error, QuorumlogError):
            return self._has_led or error.retriable or isinstance(error, Fenced)
        return is_database_error(error) and (self._has_led or not is_mistake(error))

    async def _take_turn(self, store: Store) -> None:
        began = monotonic()
        if (lease := await store.acquire()) is None:
            _log.info("outbox relay %s stands by, because another relay has the lease", self._name)
        while lease is None:
            if self._until_idle and not await store.any_due():
                owner_is_alive = monotonic() - began > LEASE_SECONDS + STANDBY_SECONDS
                if owner_is_alive or not await store.held_topics():
                    return
            await self._measure(store)
            self._failures = self._timeouts = 0
            await self._sleep(STANDBY_SECONDS)
            lease = await store.acquire()
        try:
            if lease.batch is not None and lease.name != self._name:
                async with self._publisher(store, lease):
                    lease = lease._replace(batch=None)
            if lease.name != self._name:
                lease = lease._replace(name=self._name, batches=None)
            async with self._publisher(store, lease) as publisher:
                _log.info("outbox relay %s is active", self._name)
                self._has_led = True
                await self._send_all(store, publisher)
        finally:
            with suppress(Exception):  # then it expires
                await store.release()
                self._yield_until = monotonic() + YIELD_SECONDS

    @asynccontextmanager
    async def _publisher(self, store: Store, lease: Lease) -> AsyncIterator[Publisher]:
        """Fence the relays called `lease.name`, and end their unfinished batch."""
        publisher = Publisher(self._client, lease.name, lease.database, self._owner)
        try:
            is_ours = lease.name == self._name
            work = publisher.take_over(lease.batch, lease.batches) if is_ours else publisher.recover(lease.batch)
            await store.end_batch(await self._wait_for(store, work), {}, publisher.batches)
            yield publisher
        finally:
            await self._in_loop(publisher.close())

    async def _send_all(self, store: Store, publisher: Publisher) -> None:
        retries = Retries(await store.held_topics(), monotonic())
        while not self._stopped():
            if (sweep := retries.due(monotonic())) is not None:
                batch = await store.take_held(sweep.topic, sweep.after, self._batch_size)
                done = await self._send(store, publisher, batch, retries)
                retries.advance(sweep, batch.last, monotonic(), sent=bool(done.sent), closed=bool(done.closed_topics))
            await store.prune_sent(self._batch_size)
            if await store.any_due():
                await self._send(store, publisher, await store.take_ready(self._batch_size), retries)
            elif self._until_idle and not retries.promising:
                return
            elif sweep is None:
                await self._sleep(min(max(POLL_SECONDS, store.poll_seconds / POLL_SHARE), LEASE_SECONDS / 2))
            needs_heartbeat = publisher.needs_heartbeat
            await store.keep_lease(now=needs_heartbeat)  # so that the heartbeat names the current server
            if needs_heartbeat:
                await self._wait_for(store, publisher.heartbeat())
            await self._measure(store)
            self._failures = self._timeouts = 0

    async def _send(self, store: Store, publisher: Publisher, batch: Batch, retries: Retries) -> Delivery:
        for topic in set(batch.blocked.values()):
            retries.add(topic, monotonic())
        if not batch.rows:
            return Delivery()
        delivery = await self._publish(store, publisher, batch)
        self._sent += len(delivery.sent)
        await store.end_batch(delivery.sent, delivery.unsent, publisher.batches)
        unsent = delivery.unsent
        for row in batch.rows:
            if row.number in unsent and retries.add(row.topic, monotonic()) and (error := unsent[row.number]):
                _log.warning("outbox row %s was refused, and will be retried: %s", row.id, printable(str(error)))
        return delivery

    async def _publish(self, store: Store, publisher: Publisher, batch: Batch) -> Delivery:
        """Adapt the batch size too: under a quota or over a slow link, a full batch might time out forever."""
        began = monotonic()
        try:
            delivery = await self._wait_for(store, publisher.publish(batch.id, batch.rows))
        except QuorumlogError:
            self._batch_size = max(1, len(batch.rows) // 4)
            raise
        if monotonic() - began < TIMEOUT_SECONDS / 4:
            self._batch_size = min(2 * self._batch_size, self._batch_size_max)
        return delivery

    async def _wait_for[T](self, store: Store, work: Coroutine[Any, Any, T]) -> T:
        """Wait for the cluster. Keep the lease meanwhile, or relays would interrupt each other while it is slow."""
        task: asyncio.Task[T] = await self._in_loop(_start(work))
        waited = 0
        try:
            while not task.done():
                await self._in_loop(asyncio.wait([task], timeout=1))
                if not task.done():
                    self._check_running()
                    if (waited := waited + 1) == SLOW_SECONDS:
                        _log.warning("outbox relay %s has been waiting for the cluster for %d s", self._name, waited)
                    await store.keep_lease()
                    await self._measure(store)
        except BaseException:
            await self._in_loop(_cancel(task))
            raise
        self._client._check_usable()
        return task.result()

    async def _measure(self, store: Store) -> None:
        if self._gauges is not None and (began := monotonic()) >= self._measure_at:
            status = await store.status()
            rows = {state: getattr(status, state) for state in ("ready", "delayed", "refused", "held_back")}
            # Counting a large table takes at most 1% of the time, up to one count a minute.
            self._measure_at = monotonic() + min(60, max(METRICS_SECONDS, 100 * (monotonic() - began)))
            self._gauges.report(self._name, rows, status.oldest_age, valid_until=self._measure_at + DEADLINE_SECONDS)

    async def _sleep(self, seconds: float) -> None:
        while seconds > 0:
            await self._in_loop(asyncio.sleep(min(seconds, STANDBY_SECONDS)))
            seconds -= STANDBY_SECONDS
            self._check_running()

    def _check_running(self) -> None:
        if self._stopped():
            raise _Stopped
        self._client._check_usable()


async def _checked(database: Database) -> Database:
    try:
        await schema.check(database)
    except BaseException:
        await database.close()
        raise
    return database


def _is_cancelled() -> bool:
    return (task := asyncio.current_task()) is not None and task.cancelling() > 0


async def _start[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    return asyncio.create_task(work, context=Context())  # the caller's span must not replace the rows' own


async def _cancel(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def check_connect(connect: object) -> None:
    """Raise InvalidRequest unless it is a function. A sqlite3 connection is callable too."""
    if not callable(connect) or hasattr(connect, "cursor"):
        hint = "pass a function that opens a new connection, so that the relay can reconnect"
        raise InvalidRequest(f"connect is a {type(connect).__name__}, not a function", hint=hint)
