"""Finds the class for a driver's own connection, as opposed to one of Django or SQLAlchemy."""

from functools import cache

from quorumlog.aio.sql.drivers.base import Database
from quorumlog.aio.sql.drivers.mysql import Aiomysql, Mysqlclient, PyMySql
from quorumlog.aio.sql.drivers.postgresql import Asyncpg, Psycopg, Psycopg2
from quorumlog.aio.sql.drivers.sqlite import Aiosqlite, Sqlite

type Drivers = dict[str, dict[str, type[Database]]]
"""By the package and the name of a connection's class."""

_DRIVERS: Drivers = {
    "sqlite3": {"Connection": Sqlite},
    "aiosqlite": {"Connection": Aiosqlite},
    "psycopg": {"Connection": Psycopg, "AsyncConnection": Psycopg},
    "psycopg2": {"connection": Psycopg2},
    "asyncpg": {"Connection": Asyncpg, "PoolConnectionProxy": Asyncpg},
    "pymysql": {"Connection": PyMySql},
    "MySQLdb": {"Connection": Mysqlclient},
    "aiomysql": {"Connection": Aiomysql},
}


def find_driver(kind: type, drivers: Drivers) -> type[Database] | None:
    """Go by class names, so that no library is imported that the program does not use."""
    found = (drivers.get(base.__module__.partition(".")[0], {}).get(base.__name__) for base in kind.__mro__)
    return next(filter(None, found), None)


@cache
def plain_driver_of(kind: type) -> type[Database] | None:
    """Return None for a connection of another library."""
    return find_driver(kind, _DRIVERS)
