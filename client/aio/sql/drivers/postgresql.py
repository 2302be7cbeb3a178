"""Connections of psycopg, psycopg2 and asyncpg."""

import os
import weakref
from collections.abc import Hashable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from importlib import import_module
from typing import Any, override

from quorumlog.aio.sql.drivers.base import Database, Result, fetch, numbered, pyformat, resolved
from quorumlog.aio.sql.inbox_rows import VISIBLE, InboxRow
from quorumlog.aio.sql.rollback_calls import after_rollback
from quorumlog.aio.sql.witnesses import SILENT_SECONDS, Login, ask_witness
from quorumlog.errors import InvalidRequest

# It needs no privilege, and no search path. A standby may not know yet.
_STATUS = "SELECT pg_catalog.txid_status({transaction_id:d}) WHERE NOT pg_catalog.pg_is_in_recovery()"


@dataclass
class _Login(Login):
    library: str
    parameters: dict[str, str] = field(repr=False)
    """libpq's, with the password."""

    @property
    @override
    def account(self) -> Hashable:
        return self.library, *map(self.parameters.get, ("host", "hostaddr", "port", "dbname", "user"))

    @override
    def connect(self) -> Any:
        parameters = {"connect_timeout": SILENT_SECONDS} | self.parameters
        connection = import_module(self.library).connect(**parameters)
        connection.autocommit = True
        if hasattr(connection, "prepare_threshold"):
            connection.prepare_threshold = None  # see `sqlalchemy._unprepared`
        return connection


_logins: weakref.WeakKeyDictionary[Any, _Login] = weakref.WeakKeyDictionary()
"""By connection, because libpq takes long to list the parameters."""


def _is_uncommitted(transaction_id: int, witness: Any) -> bool | None:
    with closing(witness.cursor()) as cursor:
        cursor.execute(_STATUS.format(transaction_id=transaction_id))
        [status] = cursor.fetchone() or [None]
    return None if status is None else bool(status != "committed")


class Psycopg(Database):
    """A connection of psycopg 3, blocking or for asyncio."""

    _library = "psycopg"
    _watched: InboxRow
    _transaction_id: int
    """Of the watched row."""
    _login: _Login
    _is_rolled_back = False
    """Whether `rollback` has undone the watched row on a pool's connection."""

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        from psycopg.rows import tuple_row

        if self._connection.pgconn.pipeline_status:  # row counts would not be known yet
            raise InvalidRequest("psycopg's pipeline mode is not supported", hint="call this outside pipeline()")
        cursor = self._connection.cursor(row_factory=tuple_row)
        try:
            await resolved(cursor.execute(pyformat(sql), parameters, prepare=False))  # see `sqlalchemy._unprepared`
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
    async def insert_entry(self, statement: str, **parameters: object) -> Result:
        result = await self.execute(f"{statement} RETURNING txid_current()", **parameters)
        if result.rows:
            self._transaction_id = int(result.rows[0][0])
            self._login = self._read_login()  # a closed connection no longer tells
        return result

    def _read_login(self) -> _Login:
        if (login := _logins.get(self._connection)) is None:
            login = _Login(self._library, self._parameters())
            _logins[self._connection] = login
        return login

    def _parameters(self) -> dict[str, str]:
        """Of several hosts, psycopg has given libpq only the one that it has chosen."""
        return {one.keyword.decode(): os.fsdecode(one.val) for one in self._connection.pgconn.info if one.val}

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
        is_pooled = hasattr(self._connection, "_pool")  # a pool may close it at any moment
        if may_ask and not is_pooled and (lacks := await self._lacks_row(row)) is not None:
            return lacks
        return await self._ask_witness(blocking=not (may_ask and self.is_async))

    async def _ask_witness(self, *, blocking: bool) -> bool | None:
        return await ask_witness(self._login, partial(_is_uncommitted, self._transaction_id), blocking=blocking)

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
        pgconn.send_query_params(numbered(VISIBLE, list(row.columns)).encode(), values)
        [result] = await resolved(self._connection.wait(generators.execute(pgconn)))
        return not result.ntuples if result.status == pq.ExecStatus.TUPLES_OK else None  # the user may lack SELECT


class Psycopg2(Psycopg):
    """A connection of psycopg2."""

    _library = "psycopg2"

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        from psycopg2.extensions import cursor

        return fetch(self._connection.cursor(cursor_factory=cursor), pyformat(sql), parameters)

    @override
    async def autocommits(self) -> bool:
        if await super().autocommits():
            await self.execute("SELECT 1")  # in `with connection:`, the first statement begins the transaction
        return await super().autocommits()

    @override
    def _parameters(self) -> dict[str, str]:
        info = self._connection.info
        # Of several hosts, only this one knows the transaction.
        parameters = info.dsn_parameters | {"host": info.host, "port": str(info.port), "password": info.password}
        if "," in parameters.get("hostaddr", ""):  # it does not tell which of them it has chosen
            del parameters["hostaddr"]
        return {name: value for name, value in parameters.items() if value}

    @override
    async def watch_commit(self, row: InboxRow) -> None:
        pass  # its `rollback` cannot be replaced

    @override
    async def lacks_commit(self, row: InboxRow, *, may_ask: bool) -> bool | None:
        # A query on the connection begins a transaction, which a pool's next borrower could join before it is ended.
        return await self._ask_witness(blocking=True)


class Asyncpg(Database):
    """A connection of asyncpg, or its pool's proxy."""

    _block: Any = None
    """asyncpg's outermost transaction around the watched row; None after the program's own BEGIN."""

    @staticmethod
    @override
    def is_async_class(kind: type) -> bool:
        return True

    @override
    async def _execute(self, sql: str, parameters: dict[str, object]) -> Result:
        sql = numbered(sql, list(parameters))
        if not parameters and not sql.startswith("SELECT"):
            rows, status = (), await self._connection.execute(sql)
        else:
            statement = await self._connection.prepare(sql, name="")  # unnamed: see `sqlalchemy._unprepared`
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
        if self._block is None:
            return None
        if (state := self._block._state.name) != "STARTED":
            return bool(state != "COMMITTED")
        try:
            return self._connection.is_closed() or None
        except Exception:  # noqa: BLE001 - it is back in its pool, which has rolled back
            return True
