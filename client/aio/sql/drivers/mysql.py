"""Connections of PyMySQL, mysqlclient and aiomysql."""

import ssl
import weakref
from collections.abc import Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple, override

from quorumlog.aio.sql.dialects import mysql
from quorumlog.aio.sql.drivers.base import Database, Result, fetch, pyformat, resolved
from quorumlog.aio.sql.failures import DENIED, code_of
from quorumlog.aio.sql.inbox_rows import VISIBLE, InboxRow
from quorumlog.aio.sql.rollback_calls import after_rollback
from quorumlog.aio.sql.witnesses import SILENT_SECONDS, Login, ask_witness

_IN_TRANSACTION = 1
"""A flag of the server status in MySQL's protocol."""
_OFFERS_TLS = 1 << 11
"""A flag of the server's capabilities."""
_PLACE = "SELECT DATABASE(), @@server_id, @@hostname"
# A proxy may lead to a replica, which may not have the row yet.
_IS_MISSING = """
    SELECT NOT EXISTS (SELECT 1 FROM `{database}`.quorumlog_inbox WHERE name = %(name)s AND id = %(id)s)
    FROM DUAL WHERE @@server_id = %(server_id)s AND @@hostname = %(hostname)s"""


class _Place(NamedTuple):
    """Where a row was written. After USE, that is not the database of the connection's parameters."""

    database: str
    server_id: int
    hostname: str


@dataclass
class _Login(Login):
    host: str
    port: int
    unix_socket: str | None
    user: str | bytes
    charset: str
    password: str | bytes = field(repr=False)
    tls: ssl.SSLContext | bool
    """True: with the default context."""

    @property
    @override
    def account(self) -> Hashable:
        return self.host, self.port, self.unix_socket, self.user, self.charset

    @override
    def connect(self) -> Any:
        return import_module("pymysql").connect(  # aiomysql requires it
            host=self.host,
            port=self.port,
            unix_socket=self.unix_socket,
            user=self.user,
            password=self.password,
            charset=self.charset,
            ssl=ssl.create_default_context() if self.tls is True else self.tls or None,
            ssl_disabled=not self.tls,
            autocommit=True,
            connect_timeout=SILENT_SECONDS,
            read_timeout=SILENT_SECONDS,
        )


_logins: weakref.WeakKeyDictionary[Any, _Login] = weakref.WeakKeyDictionary()
"""By connection, so that a login's pause lasts."""


def _is_missing(row: InboxRow, place: _Place, witness: Any) -> bool | None:
    statement = _IS_MISSING.format(database=place.database.replace("`", "``").replace("%", "%%"))
    try:
        rows = fetch(witness.cursor(), statement, {**row.columns, **place._asdict()}).rows
    except Exception as error:
        if code_of(error) in DENIED:
            return None
        raise
    return bool(rows[0][0]) if rows else None


class PyMySql(Database):
    """A connection of PyMySQL."""

    vendor = "mysql"
    _cursors = "pymysql.cursors"
    _watched: InboxRow
    _place: _Place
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
        await self._note_place()

    async def _note_place(self) -> None:
        [values] = await self.query(_PLACE)
        self._place = _Place._make(one.decode() if isinstance(one, bytes) else one for one in values)

    async def _on_rollback(self) -> None:
        try:
            self._is_rolled_back = not await self.query(VISIBLE, **self._watched.columns)
        finally:
            await self._call("rollback")  # the query has begun a transaction

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        if self._is_rolled_back:
            return True
        has_begun = self._connection.server_status & _IN_TRANSACTION  # as of the last write, commit or rollback
        is_missing = None
        # `commit` leaves no result. After a statement, COMMIT and ROLLBACK look alike.
        may_hide_end = self._connection._result is not None or (has_begun and self._is_closed())
        if may_hide_end and (login := self._login()) is not None:
            blocking = not (may_ask and self.is_async)
            is_missing = await ask_witness(login, partial(_is_missing, row, self._place), blocking=blocking)
        if is_missing or not has_begun:
            return bool(is_missing)
        # The transaction that a close has ended may be a later one than the row's.
        return is_missing is None if self._is_closed() else None

    def _login(self) -> _Login | None:
        connection = self._connection
        if connection.host_info == "Not connected":  # the program has given it a socket, which may lead anywhere
            return None
        return self._login_with(connection.password, connection.ssl and connection.ctx)

    def _login_with(self, password: str | bytes, tls: ssl.SSLContext | bool | None) -> _Login:
        connection = self._connection
        login = _Login(
            host=connection.host,
            port=connection.port,
            unix_socket=connection.unix_socket,
            user=connection.user,
            charset=connection.charset,
            password=password,
            tls=tls if tls and connection.server_capabilities & _OFFERS_TLS else False,
        )
        if _logins.get(connection) != login:
            _logins[connection] = login
        return _logins[connection]

    def _is_closed(self) -> bool:
        return not self._connection.open


class Mysqlclient(PyMySql):
    """A connection of mysqlclient."""

    _cursors = "MySQLdb.cursors"

    @override
    async def _note_place(self) -> None:
        pass  # it keeps no password for a witness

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
    def _login(self) -> _Login:
        return self._login_with(self._connection._password, self._connection._ssl_context)

    @override
    def _is_closed(self) -> bool:
        return bool(self._connection.closed)
