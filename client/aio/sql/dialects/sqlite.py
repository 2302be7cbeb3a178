"""SQLite."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import override

from quorumlog.aio.sql.dialects.base import Connection, Dialect


class Sqlite(Dialect):
    """It has one writer at a time, so a poll must not begin a write transaction."""

    fragments = Dialect.fragments | {
        "begin": "BEGIN IMMEDIATE",
        "blob": "BLOB",
        "serial": "INTEGER PRIMARY KEY AUTOINCREMENT",
        "create_view": "CREATE VIEW IF NOT EXISTS",
        "named": "sqlite_master WHERE name = :name",
        "now": "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)",
        "in_numbers": "IN (SELECT value FROM json_each(:numbers))",
    }

    @override
    async def location(self, database: Connection) -> str:
        path = (await database.query("PRAGMA database_list"))[0][2]
        return _file_location(Path(path)) if path else "memory"

    @asynccontextmanager
    @override
    async def relay_transaction(self, database: Connection, *, writes: bool) -> AsyncIterator[None]:
        async with database.transaction() if writes else nullcontext():
            yield
        if not writes:
            await database.end_read()


def _file_location(path: Path) -> str:
    return f"{path.name} with inode {path.stat().st_ino}"  # containers may mount it in different folders
