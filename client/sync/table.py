"""The blocking table."""

from collections.abc import Callable
from contextlib import suppress
from typing import Self, override

from quorumlog.aio.client import Client as AsyncClient
from quorumlog.aio.table import Table as AsyncTable
from quorumlog.core.consumer.table_view import TableView
from quorumlog.errors import Closed
from quorumlog.sync.session import Session
from quorumlog.util.durations import Timeout
from quorumlog.util.process import PROCESS


class Table[K = bytes, V = bytes](TableView[K, V]):
    """A topic as a live, read-only dict; see `quorumlog.aio.Table`. Safe to share between threads.

    A forked child loads it again when it first uses it.
    """

    def __init__(self, session: Session, create: Callable[[AsyncClient], AsyncTable[K, V]]) -> None:
        self._session = session
        self._create = create
        self._closed = False
        self._by_process: dict[int, AsyncTable[K, V]] = {}
        self._raw_keys = self._table._raw_keys

    @property
    def _table(self) -> AsyncTable[K, V]:
        if self._closed:
            raise Closed("the table is closed", hint="open another one: client.table(...)")
        if (table := self._by_process.get(PROCESS.generation)) is None:
            table = self._create(self._session.client)
            table = self._by_process.setdefault(PROCESS.generation, self._session.call(table._open(), table._timeout))
        return table

    @override
    def _current(self) -> dict[K, V]:
        return self._table._current()

    def sync(self, *, timeout: Timeout = 30.0) -> None:
        """Wait until the table has caught up with the topic; see `quorumlog.aio.Table.sync`."""
        self._session.call(self._table.sync(timeout=timeout), timeout)

    def close(self) -> None:
        """Stop updating, and free the rows. Closing the client does this too."""
        self._closed = True
        if (table := self._by_process.get(PROCESS.generation)) is not None:
            with suppress(Closed):
                self._session.call(table.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @override
    def __repr__(self) -> str:
        return repr(next(iter(self._by_process.values())))
