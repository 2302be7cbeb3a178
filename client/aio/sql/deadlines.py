"""A relay's connection, with a deadline for each call.

After a failover, the old server may never answer, and most drivers would wait for it without end. So a thread or task
opens and uses the connection, and the relay can leave it behind.
"""

import asyncio
import queue
import socket
import threading
from collections.abc import Awaitable, Callable
from concurrent import futures
from contextlib import suppress
from contextvars import copy_context
from typing import Any, override

from quorumlog.aio.sql.drivers import Database, Result, resolved, run_blocking
from quorumlog.aio.sql.failures import is_database_error
from quorumlog.aio.sql.private_names import require_private_names
from quorumlog.errors import InvalidRequest

STOP_SECONDS = 2.0
"""The deadline once the relay has been told to stop."""
_STEP_SECONDS = 0.25
_CALLS_MAX = 64  # only a call whose caller was cancelled stays in the queue
_WRONG_THREAD = "same thread"  # in the messages of sqlite3 and Django, which have no code for it


class NoAnswer(TimeoutError):
    """The deadline has passed. The call may still take effect."""


class DatabaseWithDeadline(Database):
    """Call `open` first, and `close` even if that fails."""

    def __init__(self, seconds: float, stopped: Callable[[], bool], *, blocking: bool) -> None:
        super().__init__(None)
        self._seconds = seconds
        self._stopped = stopped
        self._closed = False
        self._sockets: list[int] = []
        """During a call, a duplicate of the connection's socket. Whoever pops it closes it."""
        self._calls = queue.Queue[Any](_CALLS_MAX) if blocking else asyncio.Queue[Any](_CALLS_MAX)
        self._task = None if blocking else asyncio.create_task(self._serve())
        if blocking:
            arguments = run_blocking, self._serve()
            threading.Thread(target=copy_context().run, args=arguments, name="quorumlog-relay", daemon=True).start()

    async def open(self, connect: Callable[[], Awaitable[Database]]) -> None:
        """Connect."""

        async def work() -> None:
            self._connection = await connect()
            self.vendor = self._connection.vendor

        await self._submit(work)

    def may_need_calling_thread(self, error: BaseException) -> bool:
        """Whether connecting or checking the tables may have failed only because another thread did it."""
        if self._task is not None or not isinstance(error, Exception):
            return False
        if _WRONG_THREAD in str(error):
            return True
        if self._connection is None:  # `connect` may have read a `threading.local`
            return not is_database_error(error)
        return isinstance(error, InvalidRequest) and self._connection.tables_vary_by_thread

    def hand_back(self, error: BaseException) -> Database | None:
        """Give up a connection that has refused our thread. Closing it there would destroy a database in memory."""
        if _WRONG_THREAD not in str(error):
            return None
        connection: Database | None = self._connection
        self._connection = None
        return connection

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        return await self._interruptible(lambda database: database._execute(sql, parameters))

    @override
    async def _call(self, method: str) -> None:
        await self._interruptible(lambda database: database._call(method))

    @override
    async def autocommits(self) -> bool:
        return await self._interruptible(lambda database: database.autocommits())

    @override
    async def close(self) -> None:
        try:
            with suppress(NoAnswer):
                await self._submit(self._disconnect)
        finally:
            self._abandon()
        if self._task is not None:
            await asyncio.wait([self._task], timeout=_STEP_SECONDS)
            self._task.cancel()

    async def _interruptible[T](self, work: Callable[[Database], Awaitable[T]]) -> T:
        async def with_socket() -> T:
            driver = await self._connection.driver_connection()
            require_private_names(driver.__class__)  # the driver below Django or SQLAlchemy
            with suppress(Exception):  # SQLite and closed connections have none
                self._sockets.append(socket.dup(descriptor_of(driver)))
            try:
                return await work(self._connection)
            finally:
                with suppress(IndexError):
                    socket.close(self._sockets.pop())

        return await self._submit(with_socket)

    async def _submit[T](self, work: Callable[[], Awaitable[T]]) -> T:
        future: Any = futures.Future() if self._task is None else asyncio.Future()
        wait = futures.wait if self._task is None else asyncio.wait
        waited = 0.0  # not by the clock, which also runs while this process is paused
        self._calls.put_nowait((work, future))
        while not future.done():
            if self._closed or waited >= (STOP_SECONDS if self._stopped() else self._seconds):
                self._abandon()
                raise NoAnswer(f"the database has not answered for {waited:g} s: it is unreachable, locked or slow")
            await resolved(wait([future], timeout=_STEP_SECONDS))
            waited += _STEP_SECONDS
        outcome: T | BaseException = future.result()
        if isinstance(outcome, BaseException):
            raise outcome
        return outcome

    def _abandon(self) -> None:
        """Shutting the socket down ends the driver's wait, which frees the thread and its place in a pool."""
        self._closed = True
        self._calls.put_nowait((None, None))
        with suppress(IndexError, OSError), socket.socket(fileno=self._sockets.pop()) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)

    async def _serve(self) -> None:
        while not self._closed:
            # When `asyncio.run` cancels all tasks, the relay still needs this one to release its lease.
            with suppress(asyncio.CancelledError):
                work, future = await resolved(self._calls.get())
                try:
                    if not self._closed:
                        future.set_result(await work())
                except GeneratorExit:
                    raise
                except BaseException as error:  # noqa: BLE001 - `_submit` raises it
                    future.set_result(error)
        await self._disconnect()

    async def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.close()
            if self._task is None:
                connection.forget_thread()


def descriptor_of(driver: Any) -> int:
    """Return a connection's socket. asyncpg, aiomysql and PyMySQL have no public way to it."""
    if transport := getattr(driver, "_transport", None) or getattr(driver, "_writer", None):
        driver = transport.get_extra_info("socket")
    return int(getattr(driver, "_sock", driver).fileno())
