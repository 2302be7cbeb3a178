"""Connections and sessions of SQLAlchemy."""

import re
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, override

from quorumlog.aio.sql import sessions
from quorumlog.aio.sql.dialects import mysql
from quorumlog.aio.sql.drivers.base import Database, Result, fetch, resolved, run_blocking
from quorumlog.aio.sql.drivers.plain import plain_driver_of
from quorumlog.aio.sql.drivers.postgresql import Asyncpg
from quorumlog.aio.sql.failures import ABORTED, code_of
from quorumlog.aio.sql.implicit_commits import COUNTERS, Commits
from quorumlog.aio.sql.inbox_rows import MARKERS, VISIBLE, InboxRow
from quorumlog.aio.sql.private_names import require_private_names

_COMMIT = re.compile(r"\s*COMMIT\b", re.IGNORECASE)
# One attribute of psycopg, and two of SQLAlchemy's adapter for asyncpg.
_UNPREPARED = {
    "prepare_threshold": None,
    "_prepared_statement_cache": None,
    "_prepared_statement_name_func": lambda: "",
}


class SqlAlchemy(Database):
    """A connection or session of SQLAlchemy, blocking or for asyncio."""

    knows_transaction = True

    def __init__(self, connection: Any) -> None:
        connection = connection() if hasattr(connection, "session_factory") else connection  # this scope's session
        super().__init__(connection)
        self._session: Any = getattr(connection, "sync_session", connection) if hasattr(connection, "flush") else None
        self._bind = connection if self._session is None else sessions.bind_of(self._session)
        if self._session is not None:
            require_private_names(self._session.__class__)
        self.vendor = self._bind.dialect.name
        self._commits_at_rollback: Commits | None = None
        self._watched: InboxRow | None = None
        """The row of `watch_commit`, until a commit has included it."""

    async def _bound(self) -> Any:
        if self._session is None:
            return self._connection
        return await resolved(self._connection.connection(bind_arguments={"bind": self._bind}))

    @override
    async def pin(self) -> None:
        if not (bound := await self._bound()).in_transaction():
            await resolved(bound.begin())
        self._transaction = getattr(bound, "sync_connection", bound).get_transaction()
        self.identity = weakref.ref(self._transaction)

    @override
    def _in_transaction(self) -> bool:
        # After a failed flush, the session still needs its rollback.
        return self._transaction.is_active or (self._session is not None and not self._session.is_active)

    @override
    async def lock_changed_rows(self) -> None:
        await self._with_session(sessions.lock_changed_rows)

    @override
    async def flush(self) -> None:
        await self._with_session(lambda session: session.flush())

    @override
    async def roll_back_to(self, savepoint: str) -> None:
        await super().roll_back_to(savepoint)
        await self._with_session(sessions.forget_changes)

    @override
    async def watch_commit(self, row: InboxRow) -> None:
        self._watched = row
        self._watch_transaction()

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        return self._watched is not None

    def _watch_transaction(self) -> None:
        """Learn how the transaction ends. Afterwards, the pool may lend its connection to somebody else."""
        from sqlalchemy import event

        if (connection := self._transaction.connection) not in _listened:
            _listened.add(connection)
            event.listen(connection, "commit", _note_commit)
            event.listen(connection, "commit_twophase", _note_two_phase_commit)
            event.listen(connection, "before_cursor_execute", _note_statement)
            if isinstance(self.dialect, mysql.MySql):
                event.listen(connection, "rollback", _count_commits)
        _watchers.setdefault(self._transaction, weakref.WeakSet()).add(self)

    @override
    async def commits(self) -> Commits | None:
        if not self._transaction.is_active:
            return self._commits_at_rollback
        self._watch_transaction()
        return await super().commits()

    @asynccontextmanager
    @override
    async def afterwards(self) -> AsyncIterator[Database]:
        if self._transaction.is_active:
            yield self
        elif self.is_async:
            from sqlalchemy.ext.asyncio import AsyncEngine

            async with AsyncEngine(self._transaction.connection.engine).connect() as connection:
                yield SqlAlchemy(connection)
        else:
            with self._transaction.connection.engine.connect() as connection:
                yield SqlAlchemy(connection)

    @override
    def forget_thread(self) -> None:
        # Once five threads have used a SingletonThreadPool, it closes arbitrary connections. Other pools lack `_conn`.
        with suppress(AttributeError):
            pool = self._bind.engine.pool
            pool._all_conns.discard(record := pool._conn.current())
            record.close()

    async def _with_session(self, work: Callable[[Any], object]) -> None:
        if self._session is not None:
            await resolved(self._connection.run_sync(work) if self.is_async else work(self._session))

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        from sqlalchemy import text

        pooled = await self._pooled()
        require_private_names(self._bind.engine.pool.__class__)
        require_private_names(pooled.dbapi_connection.__class__)
        with _unprepared(pooled.driver_connection, pooled.dbapi_connection):
            result = await resolved((await self._bound()).execute(text(sql), parameters))
        return Result(result.fetchall(), 0) if result.returns_rows else Result((), result.rowcount)

    async def _pooled(self) -> Any:
        bound = await self._bound()
        return await bound.get_raw_connection() if hasattr(bound, "sync_connection") else bound.connection

    @override
    async def driver_connection(self) -> Any:
        return (await self._pooled()).driver_connection

    @override
    async def autocommits(self) -> bool:
        bound = await self._bound()
        if not bound.in_transaction():
            await resolved(bound.begin())  # as the next statement would; a listener may send BEGIN
        if isinstance(self.dialect, mysql.MySql):
            # Most drivers know their mode, which saves a round trip.
            may_autocommit = getattr(await self.driver_connection(), "get_autocommit", lambda: True)()
            return bool(may_autocommit) and await mysql.autocommits(self)
        pooled = getattr(bound, "sync_connection", bound).connection
        driver = plain_driver_of(pooled.driver_connection.__class__)
        if driver in (None, Asyncpg) and not pooled.dbapi_connection.autocommit:
            return False  # its transaction begins with the first statement
        return driver is None or await driver(pooled.driver_connection).autocommits()


_listened: weakref.WeakSet[Any] = weakref.WeakSet()
"""The SQLAlchemy connections that have our listeners."""
_watchers: weakref.WeakKeyDictionary[Any, weakref.WeakSet[SqlAlchemy]] = weakref.WeakKeyDictionary()
"""Who wants to know how each SQLAlchemy transaction ends."""


def _watchers_of(connection: Any) -> list[SqlAlchemy]:
    transaction = connection.get_transaction()
    return [] if transaction is None else list(_watchers.get(transaction, ()))


def _note_commit(connection: Any) -> None:
    """Runs just before a commit. By then, a savepoint or a failed statement may have undone a row."""
    for database in _watchers_of(connection):
        if database._watched is not None and run_blocking(_has_row(SqlAlchemy(connection), database._watched)):
            database._watched = None


def _note_two_phase_commit(connection: Any, *_: object) -> None:
    for database in _watchers_of(connection):  # a prepared transaction takes no query
        database._watched = None


def _note_statement(connection: Any, _cursor: object, statement: str, *_: object) -> None:
    if _COMMIT.match(statement):
        _note_commit(connection)


async def _has_row(database: Database, row: InboxRow) -> bool:
    if database.vendor != "postgresql":
        with suppress(Exception):  # the user may lack SELECT
            return bool(await database.query(VISIBLE, **row.columns))
        return True
    try:
        return row.is_among(await database.query(MARKERS))
    except Exception as error:
        if code_of(error) == ABORTED:
            return False
        raise  # this error has aborted the transaction, so the commit would roll back without a word


def _count_commits(connection: Any) -> None:
    with suppress(Exception):  # the connection may be broken
        if waiting := _watchers_of(connection):
            commits = Commits.of(fetch(connection.connection.cursor(), COUNTERS, None).rows)
            for database in waiting:
                database._commits_at_rollback = commits


@contextmanager
def _unprepared(*connections: Any) -> Iterator[None]:
    """Prepare no named statement, which a transaction pooler's next server connection would lack."""
    before = [(one, name, getattr(one, name)) for one in connections for name in _UNPREPARED if hasattr(one, name)]
    for connection, name, _ in before:
        setattr(connection, name, _UNPREPARED[name])
    try:
        yield
    finally:
        for connection, name, value in before:
            if value is not _UNPREPARED[name]:  # otherwise an overlapping call restores it
                setattr(connection, name, value)
