"""How to connect with each supported library."""

import sqlite3

import aiomysql
import aiosqlite
import asyncpg
import psycopg
import psycopg2.extras
import pymysql
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from tests.client.sql.helpers import path_of
from tests.client.sql.mariadb import arguments_of


def engine(url, driver, create=sqlalchemy.create_engine, **options):
    return create(url.replace(":", f"+{driver}:", 1), **{"poolclass": sqlalchemy.NullPool} | options)


def orm_engine(url):
    return engine(url, {"sqlite": "pysqlite", "postgresql": "psycopg", "mysql": "pymysql"}[url.partition(":")[0]])


def sqlite_with_dicts(url):
    db = sqlite3.connect(path_of(url), isolation_level=None)
    db.row_factory = lambda cursor, row: dict(sqlite3.Row(cursor, row))
    return db


SQLITE = {
    "sqlite3": sqlite_with_dicts,
    "session": lambda url: Session(engine(url, "pysqlite")),
    "scoped": lambda url: scoped_session(sessionmaker(engine(url, "pysqlite"))),
    "aio-sqlite": lambda url: aiosqlite.connect(path_of(url)),
    "aio-session": lambda url: AsyncSession(engine(url, "aiosqlite", create_async_engine)),
}
POSTGRESQL = {
    "psycopg": lambda url: psycopg.connect(url, autocommit=True, row_factory=psycopg.rows.dict_row),
    "psycopg2": lambda url: psycopg2.connect(url, cursor_factory=psycopg2.extras.RealDictCursor),
    "session": lambda url: Session(engine(url, "psycopg", isolation_level="SERIALIZABLE")),
    "core": lambda url: engine(url, "psycopg2", isolation_level="AUTOCOMMIT").connect(),
    "aio-psycopg": psycopg.AsyncConnection.connect,
    "aio-asyncpg": asyncpg.connect,
    "aio-session": lambda url: AsyncSession(engine(url, "asyncpg", create_async_engine)),
    "aio-core": lambda url: engine(url, "asyncpg", create_async_engine, isolation_level="AUTOCOMMIT").connect(),
}
MYSQL = {
    "pymysql": lambda url: pymysql.connect(**arguments_of(url), cursorclass=pymysql.cursors.SSDictCursor),
    # It has no wheels, so it is not among the development packages.
    "mysqlclient": lambda url: pytest.importorskip("MySQLdb").connect(**arguments_of(url), autocommit=True),
    "session": lambda url: Session(engine(url, "pymysql", isolation_level="SERIALIZABLE")),
    "core": lambda url: engine(url, "pymysql", isolation_level="AUTOCOMMIT").connect(),
    "aio-mysql": lambda url: aiomysql.connect(**arguments_of(url, database="db"), cursorclass=aiomysql.DictCursor),
    "aio-session": lambda url: AsyncSession(engine(url, "aiomysql", create_async_engine)),
}
LIBRARIES = {"sqlite": SQLITE, "postgresql": POSTGRESQL, "mysql": MYSQL}


def library_case(kind, library):
    """The parameters `url` and `library`. On the servers, CI tries each driver, but SQLAlchemy only as a `Session`."""
    if kind == "sqlite":
        return pytest.param(kind, library)
    if library in ("core", "aio-core", "aio-session"):
        return pytest.param(kind, library, marks=[pytest.mark.slow, pytest.mark.sweep(quick=0)])
    return pytest.param(kind, library, marks=pytest.mark.slow)
