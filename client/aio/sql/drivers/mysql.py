"""Connections of PyMySQL, mysqlclient and aiomysql."""

from contextlib import suppress
from importlib import import_module
from typing import override

from quorumlog.aio.sql.dialects import mysql
from quorumlog.aio.sql.drivers.base import Database, Result, pyformat, resolved
from quorumlog.aio.sql.inbox_rows import VISIBLE, InboxRow
from quorumlog.aio.sql.rollback_calls import after_rollback

_IN_TRANSACTION = 1
"""A flag of the server status in MySQL's protocol."""


class PyMySql(Database):
    """A connection of PyMySQL."""

    vendor = "mysql"
    _cursors = "pymysql.cursors"
    _watched: InboxRow
    _is_rolled_back = False
    """Whether `rollback` has undone the watched row."""

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        cursor = await resolved(self._connection.cursor(import_module(self._cursors).Cursor))
        try:
            await resolved(cursor.execute(pyformat(sql), parameters))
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


class Mysqlclient(PyMySql):
    """A connection of mysqlclient."""

    _cursors = "MySQLdb.cursors"

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        return self._is_rolled_back or None  # it does not show the server status


class Aiomysql(PyMySql):
    """A connection of aiomysql."""

    _cursors = "aiomysql.cursors"

    @override
    def _in_transaction(self) -> bool | None:
        return None if self._connection._reader._waiter is None else False  # another task has borrowed it

    @override
    def _is_closed(self) -> bool:
        return bool(self._connection.closed)
