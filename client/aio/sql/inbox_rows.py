"""The row that one call of `first_time` has written, and the queries that look for it later."""

import os
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

VISIBLE = "SELECT 1 FROM quorumlog_inbox WHERE name = :name AND id = :id"
MARKERS = "SELECT current_setting('quorumlog.inbox', true)"
"""On PostgreSQL: the numbers of the first and the last row of the open transaction, as in `3,5`."""
SET_MARKER = """set_config(
    'quorumlog.inbox',
    coalesce(nullif(split_part(current_setting('quorumlog.inbox', true), ',', 1), ''), :marker) || ',' || :marker,
    true)"""
_BUSY_SECONDS = 0.5


class InboxRow(NamedTuple):
    """The key of a row, and its `number`, which rises with each row that this process writes."""

    name: str
    id: str
    number: int

    @property
    def columns(self) -> dict[str, str]:
        """The parameters of `VISIBLE`."""
        return {"name": self.name, "id": self.id}

    def is_among(self, markers: Sequence[Any]) -> bool:
        """Whether the result of `MARKERS` says that the open transaction has written this row."""
        [(numbers,)] = markers
        first, _, last = (numbers or "0,0").partition(",")
        return int(first) <= self.number <= int(last)

    def is_in_file(self, path: str | bytes) -> bool:
        """Whether a SQLite file has committed this row. Raises sqlite3.Error."""
        import sqlite3

        uri = f"{Path(os.fsdecode(path)).as_uri()}?mode=rw"  # a read-only connection would leave its WAL files behind
        with closing(sqlite3.connect(uri, uri=True, timeout=_BUSY_SECONDS)) as reader:
            return bool(reader.execute(VISIBLE, self.columns).fetchall())
