"""Wraps a user's connection in the `Database` for its library."""

import inspect
from functools import cache

from quorumlog.aio.sql.dialects import DIALECTS
from quorumlog.aio.sql.drivers.base import Database, Result, in_dialect, resolved, run_blocking
from quorumlog.aio.sql.drivers.django import Django
from quorumlog.aio.sql.drivers.plain import Drivers, find_driver, plain_driver_of
from quorumlog.aio.sql.drivers.sqlalchemy import SqlAlchemy
from quorumlog.errors import InvalidRequest

__all__ = ["Database", "Result", "database_of", "in_dialect", "resolved", "run_blocking"]

_WRAPPERS: Drivers = {
    "django": {"BaseDatabaseWrapper": Django, "ConnectionProxy": Django},
    "sqlalchemy": dict.fromkeys(
        ("Connection", "Session", "scoped_session", "AsyncConnection", "AsyncSession", "async_scoped_session"),
        SqlAlchemy,
    ),
}


@cache
def _driver_of(kind: type) -> type[Database] | None:
    return plain_driver_of(kind) or find_driver(kind, _WRAPPERS)


def database_of(connection: object, *, blocking: bool = False) -> Database:
    """Wrap a connection. Raises InvalidRequest if it is not supported, or is async although `blocking` is set."""
    kind: type = connection.__class__  # unlike `type()`, this sees through the proxies of tracing libraries
    driver = _driver_of(kind)
    if blocking and ((driver or Database).is_async_class(kind) or inspect.iscoroutine(connection)):
        if inspect.iscoroutine(connection):
            connection.close()
        hint = "use quorumlog.aio.sql, or give --connect an `async def` function"
        raise InvalidRequest("a blocking call was given an asyncio connection", hint=hint)
    if driver is None:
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
