"""Connections of Django."""

from typing import Any, override

from quorumlog.aio.sql.drivers.base import Database, Result, fetch, pyformat
from quorumlog.aio.sql.implicit_commits import COUNTERS, Commits
from quorumlog.aio.sql.inbox_rows import VISIBLE, InboxRow


class Django(Database):
    """A connection of Django, or its proxy."""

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
        return fetch(self._connection.cursor(), pyformat(sql), parameters or None)

    @override
    async def driver_connection(self) -> Any:
        return self._connection.connection

    @override
    async def autocommits(self) -> bool:
        return bool(self._connection.get_autocommit())

    @override
    async def commits(self) -> Commits | None:
        return None if self._connection.connection is None else Commits.of(await self.query(COUNTERS))
