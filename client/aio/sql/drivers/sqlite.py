"""Connections of sqlite3 and aiosqlite."""

from contextlib import suppress
from typing import override

from quorumlog.aio.sql.drivers.base import Database, Result, fetch
from quorumlog.aio.sql.inbox_rows import VISIBLE, InboxRow


class Sqlite(Database):
    """A connection of sqlite3."""

    vendor = "sqlite"
    _path: str | bytes = ""
    """The file of the watched row; empty for a database in memory."""

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        cursor = self._connection.cursor()
        cursor.row_factory = None
        return fetch(cursor, sql, parameters)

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


class Aiosqlite(Sqlite):
    """A connection of aiosqlite."""

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        async with self._connection.execute(sql, parameters) as cursor:
            cursor.row_factory = None
            return Result(await cursor.fetchall(), cursor.rowcount)

    @override
    async def _mode(self) -> object:
        # aiosqlite does not expose it, and only its own thread may read it.
        return await self._connection._execute(getattr, self._connection._conn, "autocommit")
