"""One interface to the connections of all supported database libraries.

It is async so that the logic above it is written once. With a blocking connection no method ever suspends, and
`quorumlog.sql` runs the same coroutines without an event loop.
"""

import inspect
import re
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Hashable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from functools import cache, lru_cache
from importlib import import_module
from typing import Any, NamedTuple, cast, override

from quorumlog.aio.sql import sessions
from quorumlog.aio.sql.dialects import DIALECTS, mysql
from quorumlog.aio.sql.dialects.base import Dialect
from quorumlog.aio.sql.failures import ABORTED, code_of
from quorumlog.aio.sql.implicit_commits import COUNTERS, Commits
from quorumlog.aio.sql.inbox_rows import MARKERS, VISIBLE, InboxRow
from quorumlog.aio.sql.private_names import require_private_names
from quorumlog.aio.sql.rollback_calls import after_rollback
from quorumlog.errors import InvalidRequest

_PARAMETER = re.compile(r":(\w+)")
_COMMIT = re.compile(r"\s*COMMIT\b", re.IGNORECASE)
_IN_TRANSACTION = 1
"""A flag of the server status in MySQL's protocol."""
# One attribute of psycopg, and two of SQLAlchemy's adapter for asyncpg.
_UNPREPARED = {
    "prepare_threshold": None,
    "_prepared_statement_cache": None,
    "_prepared_statement_name_func": lambda: "",
}


class Result(NamedTuple):
    """The rows of a query, or how many rows a statement has changed."""

    rows: Sequence[Any]
    changed: int


class Database:
    """A user's connection. Statements are constants, with `:name` for parameters and `{name}` for dialect fragments."""

    vendor = "postgresql"
    knows_transaction = False
    """Whether `identity` and `in_transaction` are about the transaction that `pin` found, and no later one."""

    def __init__(self, connection: Any) -> None:
        require_private_names(connection.__class__)
        self._connection = connection
        self.identity: Hashable = id(connection)
        self.is_async = _is_async(connection.__class__)

    @property
    def dialect(self) -> Dialect:
        """What is special about this kind of database."""
        return DIALECTS[self.vendor]

    @property
    def tables_vary_by_thread(self) -> bool:
        """Whether the same `connect` may find other tables in another thread, as with SQLite in memory."""
        return self.vendor == "sqlite"

    async def execute(self, statement: str, **parameters: object) -> Result:
        """Run a statement in the current transaction."""
        return await self._execute(in_dialect(statement, self.dialect), parameters)

    async def query(self, statement: str, **parameters: object) -> Sequence[Any]:
        """Return the rows of a SELECT, as tuples."""
        return (await self.execute(statement, **parameters)).rows

    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        raise NotImplementedError

    async def _call(self, method: str) -> None:
        await resolved(getattr(self._connection, method)())

    async def driver_connection(self) -> Any:
        """The driver's own connection, which Django and SQLAlchemy wrap."""
        return self._connection

    async def autocommits(self) -> bool:
        """Whether the next statement would be committed on its own."""
        raise NotImplementedError

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        """Commit the block, whatever the connection's autocommit mode."""
        if explicit := await self.autocommits():
            await self.execute("{begin}")
        try:
            yield
        except BaseException:
            with suppress(Exception):  # the connection may be broken
                await (self.execute("ROLLBACK") if explicit else self._call("rollback"))
            raise
        await (self.execute("COMMIT") if explicit else self._call("commit"))

    async def pin(self) -> None:
        """Bring `identity` up to date."""

    def in_transaction(self) -> bool | None:
        """Tell without a statement. None: perhaps, or it may be that of the connection's next borrower."""
        try:
            return self._in_transaction()
        except Exception:  # noqa: BLE001 - it is closed, or back in its pool
            return False

    def _in_transaction(self) -> bool | None:
        return None

    async def watch_commit(self, row: InboxRow) -> None:
        """Prepare `lacks_commit` for a row that was just written."""

    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        """Whether the row is not committed. None: only the marker of its transaction can tell, if that is still open.

        The connection may have another borrower by now, whom this must not disturb. Unless `may_ask`, it runs no
        statement on the connection, and does not suspend.
        """
        return None

    async def lock_changed_rows(self) -> None:
        """Take the row locks of the changes that an ORM has not written yet."""

    async def flush(self) -> None:
        """Write an ORM's changes."""

    async def savepoint(self, name: str, verb: str = "") -> None:
        """Set a savepoint, or apply `verb` to it."""
        if self.vendor == "sqlite" and not verb and self.in_transaction() is False:
            await self.execute("BEGIN")  # or releasing the savepoint would commit
        await self._execute(f"{verb} SAVEPOINT {name}".strip(), {})

    async def roll_back(self) -> None:
        """Roll back through the library, so that it knows."""
        await self._call("rollback")

    async def roll_back_to(self, savepoint: str) -> None:
        """Roll back to a savepoint. If it is gone, raise, and keep the transaction intact."""
        with suppress(Exception):  # it is aborted already
            await self.savepoint("quorumlog_guard")
        try:
            await self.savepoint(savepoint, "ROLLBACK TO")
        except Exception:
            await self.savepoint("quorumlog_guard", "ROLLBACK TO")
            raise

    async def commits(self) -> Commits | None:
        """MySQL's counters for the session of the transaction that `pin` found. None if it cannot be asked."""
        return None if self.in_transaction() is False else Commits.of(await self.query(COUNTERS))

    @asynccontextmanager
    async def afterwards(self) -> AsyncIterator[Database]:
        """Give a connection to the same database that works even if the program has given this one back."""
        yield self

    async def end_read(self) -> None:
        """End the transaction that a query may have opened, because it would hold back vacuum or block writers."""
        if not await self.autocommits():
            await self._call("commit")  # a rollback would undo a SET of the user's `connect`

    async def close(self) -> None:
        """Close the connection, even a broken one."""
        with suppress(Exception):
            await self._call("close")

    def forget_thread(self) -> None:
        """After `close`, free what the library keeps for the current thread, which is about to end."""


class _Sqlite(Database):
    vendor = "sqlite"
    _path: str | bytes = ""
    """The file of the watched row; empty for a database in memory."""

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        cursor = self._connection.cursor()
        cursor.row_factory = None
        return _fetch(cursor, sql, parameters)

    @override
    async def autocommits(self) -> bool:
        connection = self._connection
        return not connection.in_transaction and (connection.isolation_level is None or await self._mode() is True)

    @override
    def _in_transaction(self) -> bool | None:
        with suppress(Exception):  # in another thread
            if self._connection.autocommit is False:  # then one is always open
                return None
        return bool(self._connection.in_transaction)

    async def _mode(self) -> object:
        return self._connection.autocommit

    @override
    async def watch_commit(self, row: InboxRow) -> None:
        self._path = (await self.query("PRAGMA database_list"))[0][2]

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        with suppress(Exception):  # it is closed
            if may_ask and not self._connection.in_transaction:
                return not await self.query(VISIBLE, **row.columns)
        with suppress(Exception):  # the file is locked
            if self._path:
                return not row.is_in_file(self._path)
        return None


class _Aiosqlite(_Sqlite):
    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        async with self._connection.execute(sql, parameters) as cursor:
            cursor.row_factory = None
            return Result(await cursor.fetchall(), cursor.rowcount)

    @override
    async def _mode(self) -> object:
        # aiosqlite does not expose it, and only its own thread may read it.
        return await self._connection._execute(getattr, self._connection._conn, "autocommit")


class _Psycopg(Database):
    _watched: InboxRow
    _is_rolled_back = False
    """Whether `rollback` has undone the watched row on a pool's connection."""

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        from psycopg.rows import tuple_row

        if self._connection.pgconn.pipeline_status:  # row counts would not be known yet
            raise InvalidRequest("psycopg's pipeline mode is not supported", hint="call this outside pipeline()")
        cursor = self._connection.cursor(row_factory=tuple_row)
        try:
            await resolved(cursor.execute(_pyformat(sql), parameters, prepare=False))  # see `_unprepared`
            return Result(await resolved(cursor.fetchall()) if cursor.description else (), cursor.rowcount)
        finally:
            await resolved(cursor.close())

    @override
    async def autocommits(self) -> bool:
        return bool(self._connection.autocommit and not self._connection.info.transaction_status)

    @override
    def _in_transaction(self) -> bool | None:
        if self._connection.closed or not self._connection.info.transaction_status:
            return False
        # Were that name gone, a pooled connection would only get a needless refusal.
        return None if hasattr(self._connection, "_pool") else True

    @override
    async def watch_commit(self, row: InboxRow) -> None:
        self._watched = row
        if hasattr(self._connection, "_pool"):
            after_rollback(self._connection, self._on_rollback)

    async def _on_rollback(self) -> None:
        self._is_rolled_back = bool(await self._lacks_row(self._watched))

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        if self._is_rolled_back:
            return True
        if not may_ask or hasattr(self._connection, "_pool"):  # a pool may close it at any moment
            return None
        return await self._lacks_row(row)

    async def _lacks_row(self, row: InboxRow) -> bool | None:
        with suppress(Exception):  # it is closed or broken
            if self.is_async:
                async with self._connection.lock:
                    return await self._lacks_row_when_idle(row)
            with self._connection.lock:
                return await self._lacks_row_when_idle(row)
        return None

    async def _lacks_row_when_idle(self, row: InboxRow) -> bool | None:
        """Ask libpq itself, because a cursor would begin a transaction."""
        from psycopg import generators, pq

        pgconn = self._connection.pgconn
        if pgconn.transaction_status != pq.TransactionStatus.IDLE:
            return None
        values = [value.encode(self._connection.info.encoding) for value in row.columns.values()]
        pgconn.send_query_params(_numbered(VISIBLE, list(row.columns)).encode(), values)
        [result] = await resolved(self._connection.wait(generators.execute(pgconn)))
        return result.status == pq.ExecStatus.TUPLES_OK and not result.ntuples  # the user may lack SELECT


class _Psycopg2(_Psycopg):
    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        from psycopg2.extensions import cursor

        return _fetch(self._connection.cursor(cursor_factory=cursor), _pyformat(sql), parameters)

    @override
    async def autocommits(self) -> bool:
        if await super().autocommits():
            await self.execute("SELECT 1")  # in `with connection:`, the first statement begins the transaction
        return await super().autocommits()

    @override
    async def watch_commit(self, row: InboxRow) -> None:
        pass  # its `rollback` cannot be replaced

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        return None  # a query begins a transaction, which a pool's next borrower could join before it is ended


class _Asyncpg(Database):
    _block: Any = None
    """asyncpg's outermost transaction around the watched row; None after the program's own BEGIN."""

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        sql = _numbered(sql, list(parameters))
        if not parameters and not sql.startswith("SELECT"):
            rows, status = (), await self._connection.execute(sql)
        else:
            statement = await self._connection.prepare(sql, name="")  # unnamed: see `_unprepared`
            rows, status = await statement.fetch(*parameters.values()), statement.get_statusmsg()
        count = status.rpartition(" ")[2]
        return Result(rows, int(count) if count.isdigit() else 0)

    @override
    async def autocommits(self) -> bool:
        return not self._connection.is_in_transaction()

    @override
    def _in_transaction(self) -> bool:
        return not self._connection.is_closed() and self._connection.is_in_transaction()

    @override
    async def roll_back(self) -> None:
        started = self._connection._top_xact  # while it is set, asyncpg makes each further transaction a savepoint
        await (self.execute("ROLLBACK") if started is None else started.rollback())

    @override
    async def watch_commit(self, row: InboxRow) -> None:
        self._block = self._connection._top_xact

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        if self._block is None or (state := self._block._state.name) == "STARTED":
            return None
        return bool(state != "COMMITTED")


class _MySql(Database):
    vendor = "mysql"
    _cursors = "pymysql.cursors"
    _watched: InboxRow
    _is_rolled_back = False
    """Whether `rollback` has undone the watched row."""

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        cursor = await resolved(self._connection.cursor(import_module(self._cursors).Cursor))
        try:
            await resolved(cursor.execute(_pyformat(sql), parameters))
            return Result(await resolved(cursor.fetchall()) if cursor.description else (), cursor.rowcount)
        finally:
            with suppress(Exception):  # on a broken connection, this would hide the cause
                await resolved(cursor.close())

    @override
    async def autocommits(self) -> bool:
        return await mysql.autocommits(self)

    @override
    def _in_transaction(self) -> bool | None:
        return None if self._connection.open else False  # the status that drivers keep is stale after a query

    @override
    async def watch_commit(self, row: InboxRow) -> None:
        self._watched = row
        after_rollback(self._connection, self._on_rollback)

    async def _on_rollback(self) -> None:
        try:
            self._is_rolled_back = not await self.query(VISIBLE, **self._watched.columns)
        finally:
            await self._call("rollback")  # the query has begun a transaction

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        if self._is_rolled_back:
            return True
        if not self._connection.server_status & _IN_TRANSACTION:  # it is as of the last write, commit or rollback
            return False
        return True if self._is_closed() else None

    def _is_closed(self) -> bool:
        return not self._connection.open


class _Mysqlclient(_MySql):
    _cursors = "MySQLdb.cursors"

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        return self._is_rolled_back or None  # it does not show the server status


class _Aiomysql(_MySql):
    _cursors = "aiomysql.cursors"

    @override
    def _in_transaction(self) -> bool | None:
        return None if self._connection._reader._waiter is None else False  # another task has borrowed it

    @override
    def _is_closed(self) -> bool:
        return bool(self._connection.closed)


class _Django(Database):
    tables_vary_by_thread = True  # the program may have chosen a schema on its thread's connection

    def __init__(self, connection: Any) -> None:
        from django.db import connections
        from django.utils.connection import ConnectionProxy

        # The proxy `django.db.connection` stands for another connection in each thread.
        super().__init__(connections[connection.alias] if isinstance(connection, ConnectionProxy) else connection)
        self.vendor = connection.vendor
        self._lacks_commit: bool | None = None
        """None outside an atomic block, where Django does not report the commit."""
        self._is_in_test = False
        """Whether a `TestCase` surrounds the row. That never commits, so it is enough if the row is still there."""

    @override
    async def watch_commit(self, row: InboxRow) -> None:
        def on_commit() -> None:
            self._lacks_commit = False

        # Were these names gone, only a test would get a needless refusal.
        blocks = getattr(self._connection, "atomic_blocks", ())
        self._is_in_test = any(getattr(block, "_from_testcase", False) for block in blocks)
        if self._connection.in_atomic_block and self._connection.commit_on_exit and not self._is_in_test:
            self._lacks_commit = True
            self._connection.on_commit(on_commit)

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        if self._is_in_test:
            return may_ask and not await self.query(VISIBLE, **row.columns)
        return self._lacks_commit

    @override
    def _in_transaction(self) -> bool:
        return self._connection.connection is not None and not self._connection.autocommit

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        return _fetch(self._connection.cursor(), _pyformat(sql), parameters or None)

    @override
    async def driver_connection(self) -> Any:
        return self._connection.connection

    @override
    async def autocommits(self) -> bool:
        return bool(self._connection.get_autocommit())

    @override
    async def commits(self) -> Commits | None:
        return None if self._connection.connection is None else Commits.of(await self.query(COUNTERS))


class _SqlAlchemy(Database):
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
                yield _SqlAlchemy(connection)
        else:
            with self._transaction.connection.engine.connect() as connection:
                yield _SqlAlchemy(connection)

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
        driver = _driver_of(pooled.driver_connection.__class__)
        if driver in (None, _Asyncpg) and not pooled.dbapi_connection.autocommit:
            return False  # its transaction begins with the first statement
        return driver is None or await driver(pooled.driver_connection).autocommits()


_listened: weakref.WeakSet[Any] = weakref.WeakSet()
"""The SQLAlchemy connections that have our listeners."""
_watchers: weakref.WeakKeyDictionary[Any, weakref.WeakSet[_SqlAlchemy]] = weakref.WeakKeyDictionary()
"""Who wants to know how each SQLAlchemy transaction ends."""


def _watchers_of(connection: Any) -> list[_SqlAlchemy]:
    transaction = connection.get_transaction()
    return [] if transaction is None else list(_watchers.get(transaction, ()))


def _note_commit(connection: Any) -> None:
    """Runs just before a commit. By then, a savepoint or a failed statement may have undone a row."""
    for database in _watchers_of(connection):
        if database._watched is not None and run_blocking(_has_row(_SqlAlchemy(connection), database._watched)):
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
            commits = Commits.of(_fetch(connection.connection.cursor(), COUNTERS, None).rows)
            for database in waiting:
                database._commits_at_rollback = commits


_DRIVERS: dict[str, dict[str, type[Database]]] = {
    "sqlite3": {"Connection": _Sqlite},
    "aiosqlite": {"Connection": _Aiosqlite},
    "psycopg": {"Connection": _Psycopg, "AsyncConnection": _Psycopg},
    "psycopg2": {"connection": _Psycopg2},
    "asyncpg": {"Connection": _Asyncpg, "PoolConnectionProxy": _Asyncpg},
    "pymysql": {"Connection": _MySql},
    "MySQLdb": {"Connection": _Mysqlclient},
    "aiomysql": {"Connection": _Aiomysql},
    "django": {"BaseDatabaseWrapper": _Django, "ConnectionProxy": _Django},
    "sqlalchemy": dict.fromkeys(
        ("Connection", "Session", "scoped_session", "AsyncConnection", "AsyncSession", "async_scoped_session"),
        _SqlAlchemy,
    ),
}


@cache
def _driver_of(kind: type) -> type[Database] | None:
    """Go by class names, so that no library is imported that the program does not use."""
    found = (_DRIVERS.get(base.__module__.partition(".")[0], {}).get(base.__name__) for base in kind.__mro__)
    return next(filter(None, found), None)


@cache
def _is_async(kind: type) -> bool:
    return _driver_of(kind) is _Asyncpg or inspect.iscoroutinefunction(getattr(kind, "commit", None))


def database_of(connection: object, *, blocking: bool = False) -> Database:
    """Wrap a connection. Raises InvalidRequest if it is not supported, or is async although `blocking` is set."""
    kind: type = connection.__class__  # unlike `type()`, this sees through the proxies of tracing libraries
    if blocking and (_is_async(kind) or inspect.iscoroutine(connection)):
        if inspect.iscoroutine(connection):
            connection.close()
        hint = "use quorumlog.aio.sql, or give --connect an `async def` function"
        raise InvalidRequest("a blocking call was given an asyncio connection", hint=hint)
    if (driver := _driver_of(kind)) is None:
        raise InvalidRequest(
            f"{kind.__module__}.{kind.__name__} is not a supported database connection",
            hint="pass a connection of sqlite3, aiosqlite, psycopg, psycopg2, asyncpg, PyMySQL, mysqlclient, "
            "aiomysql, Django or SQLAlchemy, or a SQLAlchemy session; not an engine, pool or cursor",
        )
    database = driver(connection)
    if database.vendor not in DIALECTS:
        hint = "use SQLite, PostgreSQL, MySQL or MariaDB"
        raise InvalidRequest(f"the outbox and inbox do not support {database.vendor}", hint=hint)
    return database


async def resolved(value: Any) -> Any:
    """Return the result of a call that is async in some libraries."""
    return await value if hasattr(type(value), "__await__") else value


def run_blocking[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that uses only blocking connections."""
    try:
        work.send(None)
    except StopIteration as done:
        return cast("T", done.value)
    raise AssertionError("a coroutine on a blocking connection never suspends")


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


def _fetch(cursor: Any, sql: str, parameters: dict[str, object] | None) -> Result:
    with closing(cursor):
        cursor.execute(sql, parameters)
        return Result(cursor.fetchall() if cursor.description else (), cursor.rowcount)


@cache
def in_dialect(statement: str, dialect: Dialect) -> str:
    """Fill in a statement's fragments."""
    return statement.format_map(dialect.fragments).strip()


def _numbered(sql: str, names: list[str]) -> str:
    return _PARAMETER.sub(lambda found: f"${names.index(found[1]) + 1}", sql)


@lru_cache(1024)  # bounded, because savepoints have unique names
def _pyformat(sql: str) -> str:
    return _PARAMETER.sub(r"%(\1)s", sql)
