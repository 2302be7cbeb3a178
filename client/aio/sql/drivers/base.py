"""One interface to the connections of all supported database libraries.

It is async so that the logic above it is written once. With a blocking connection no method ever suspends, and
`quorumlog.sql` runs the same coroutines without an event loop.
"""

import inspect
import re
from collections.abc import AsyncIterator, Coroutine, Hashable, Sequence
from contextlib import asynccontextmanager, closing, suppress
from functools import cache, lru_cache
from typing import Any, NamedTuple, cast

from quorumlog.aio.sql.dialects import DIALECTS
from quorumlog.aio.sql.dialects.base import Dialect
from quorumlog.aio.sql.implicit_commits import COUNTERS, Commits
from quorumlog.aio.sql.inbox_rows import InboxRow
from quorumlog.aio.sql.private_names import require_private_names

_PARAMETER = re.compile(r":(\w+)")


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
        self.is_async = self.is_async_class(connection.__class__)

    @staticmethod
    def is_async_class(kind: type) -> bool:
        """Whether connections of this class are for asyncio."""
        return _commits_async(kind)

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

    async def insert_entry(self, statement: str, **parameters: object) -> Result:
        """Run the INSERT of a row that `watch_commit` may follow."""
        return await self.execute(statement, **parameters)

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


@cache
def _commits_async(kind: type) -> bool:
    return inspect.iscoroutinefunction(getattr(kind, "commit", None))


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


def fetch(cursor: Any, sql: str, parameters: dict[str, object] | None) -> Result:
    """Run a statement on a blocking cursor, and close that."""
    with closing(cursor):
        cursor.execute(sql, parameters)
        return Result(cursor.fetchall() if cursor.description else (), cursor.rowcount)


@cache
def in_dialect(statement: str, dialect: Dialect) -> str:
    """Fill in a statement's fragments."""
    return statement.format_map(dialect.fragments).strip()


def numbered(sql: str, names: list[str]) -> str:
    """Write the parameters as `$1`, in the order of `names`."""
    return _PARAMETER.sub(lambda found: f"${names.index(found[1]) + 1}", sql)


@lru_cache(1024)  # bounded, because savepoints have unique names
def pyformat(sql: str) -> str:
    """Write the parameters as `%(name)s`."""
    return _PARAMETER.sub(r"%(\1)s", sql)
