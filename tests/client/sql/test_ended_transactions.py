"""Handlers that return although their transaction has ended uncommitted, in ways that leave no trace in the library."""

import asyncio
import threading
from contextlib import closing, suppress
from inspect import iscoroutinefunction
from unittest.mock import Mock

import asyncpg
import psycopg
import psycopg2
import psycopg2.pool
import pymysql
import pytest
from psycopg_pool import ConnectionPool

import quorumlog.aio.sql
from quorumlog import InvalidRequest, sql
from quorumlog.aio.sql import witnesses
from quorumlog.aio.sql.drivers import database_of, resolved
from tests.client.sql.helpers import user_with
from tests.client.sql.libraries import LIBRARIES
from tests.client.sql.mariadb import arguments_of
from tests.harness.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

on_postgresql = pytest.mark.parametrize("url", ["postgresql"], indirect=True)
APPLICATION = {"format": "select", "inbox": "insert"}


@pytest.fixture
def is_acked(client, db, name):
    """Handle a new job with a coroutine function or a plain one."""
    client.queues.create(name, backoff=3600)

    async def run(handle, job, arguments):
        async with job:
            await handle(job, *arguments)

    def check(handle, *arguments):
        producer.send(name, "order").result()
        try:
            if iscoroutinefunction(handle):
                asyncio.run(run(handle, worker.get(), arguments))
            else:
                with worker.get() as job:
                    handle(job, *arguments)
        except InvalidRequest as error:
            if "not committed" not in str(error):
                raise
            return False
        return True

    with client.producer() as producer, client.worker(name) as worker:
        yield check


def ending_with(url, library):
    """A handler with a connection of its own. Its steps are methods, or statements in capitals."""

    async def handle(job, steps):
        connection = await resolved(LIBRARIES[url.partition(":")[0]][library](url))
        database = database_of(connection)
        if await database.autocommits():
            await database.execute("{begin}")
        assert await quorumlog.aio.sql.first_time(connection, job, name="billing")
        for step in steps:
            with suppress(psycopg.errors.UndefinedColumn, psycopg2.errors.UndefinedColumn):
                await (resolved(getattr(connection, step)()) if step.islower() else database.execute(step))
        await database.close()

    return handle


def book(job, connection, end):
    assert sql.first_time(connection, job, name="billing")
    end()


@on_postgresql
@pytest.mark.parametrize("library", ["psycopg", "psycopg2", "aio-psycopg"])
def test_a_closed_connection_fails_its_job_unless_it_has_committed(url, library, is_acked):
    handle = ending_with(user_with(url, APPLICATION), library)
    for steps in [], ["rollback"], ["ROLLBACK"], ["SELECT mistake", "commit"], ["rollback", "SELECT 1", "commit"]:
        assert not is_acked(handle, steps), steps
    for steps in ["commit"], ["COMMIT"], ["commit", "SELECT 1"], ["commit", "SELECT 1", "rollback"]:
        assert is_acked(handle, steps), steps


@pytest.mark.parametrize("url", ["mysql"], indirect=True)
@pytest.mark.parametrize("library", ["pymysql", "aio-mysql"])
def test_a_rollback_statement_fails_its_job(url, library, is_acked):
    handle = ending_with(url, library)
    for steps in [], ["ROLLBACK"], ["ROLLBACK", "SELECT 1"], ["ROLLBACK", "begin"]:
        assert not is_acked(handle, steps), steps
    for steps in ["commit"], ["COMMIT"], ["commit", "SELECT 1"], ["commit", "begin"], ["commit", "BEGIN"]:
        assert is_acked(handle, steps), steps
    assert is_acked(ending_with(user_with(url, APPLICATION), library), ["COMMIT"])


@pytest.mark.parametrize("url", ["mysql"], indirect=True)
def test_an_entry_is_looked_for_in_the_database_that_the_program_has_chosen(url, db, is_acked, name):
    db.execute(f"create database `{name}``%`")
    db.select_db(f"{name}`%")
    sql.create_tables(db)
    assert is_acked(book, db, lambda: db.execute("COMMIT"))
    assert not is_acked(book, db, lambda: db.execute("ROLLBACK"))


@on_postgresql
@pytest.mark.parametrize("library", [psycopg, psycopg2], ids=["psycopg", "psycopg2"])
def test_a_rollback_is_noticed_through_a_transaction_pooler(url, library, postgres, is_acked):
    with postgres.pooler(url) as pooled, closing(library.connect(pooled)) as own:
        for _ in range(2):
            assert is_acked(book, own, lambda: (own.commit(), own.cursor().execute("select 1")))
            own.rollback()
            assert not is_acked(book, own, lambda: (own.rollback(), own.cursor().execute("select 2")))
            own.rollback()
        assert not is_acked(book, own, own.close)


@on_postgresql
def test_psycopg2s_pool_fails_an_uncommitted_job_and_its_next_borrower_is_left_alone(url, db, is_acked):
    def handle(job, commits):
        connection = pool.getconn()
        book(job, connection, connection.commit if commits else lambda: None)
        pool.putconn(connection)
        borrowed.append(pool.getconn())
        borrowed[-1].cursor().execute("insert into ledger values (1)")

    db.execute("create table ledger (number integer)")
    db.commit()
    borrowed = []
    pool = psycopg2.pool.ThreadedConnectionPool(1, 1, url)
    for commits in True, False:
        assert is_acked(handle, commits) == commits
        borrowed[-1].commit()
        pool.putconn(borrowed[-1])
    pool.closeall()
    assert db.execute("select count(*) from ledger").fetchone() == (2,)


@on_postgresql
def test_a_block_that_rolls_back_on_psycopgs_pool_fails_its_job(url, is_acked):
    def handle(job, commits):
        with pool.connection() as connection, connection.transaction():
            sql.first_time(connection, job, name="billing")
            if not commits:
                raise psycopg.Rollback

    with ConnectionPool(url, min_size=1, open=True) as pool:
        assert [is_acked(handle, commits) for commits in (True, False)] == [True, False]


@on_postgresql
@pytest.mark.parametrize("is_pooled", [False, True])
def test_asyncpgs_transaction_that_is_left_to_a_close_or_the_pool_fails_its_job(url, is_pooled, is_acked):
    async def handle(job, commits):
        async with asyncpg.create_pool(url, min_size=1) as pool:
            connection = await (pool.acquire() if is_pooled else asyncpg.connect(url))
            await (transaction := connection.transaction()).start()
            await quorumlog.aio.sql.first_time(connection, job, name="billing")
            if commits:
                await transaction.commit()
            await (pool.release(connection) if is_pooled else connection.close())

    assert [is_acked(handle, commits) for commits in (True, False)] == [True, False]


@on_postgresql
def test_a_committed_job_is_acked_if_the_server_refuses_a_second_connection(url, db, is_acked, caplog):
    with closing(psycopg2.connect(user_with(url, APPLICATION))) as own:
        db.execute(f"alter user {own.info.user} connection limit 1")
        db.commit()
        assert is_acked(book, own, own.commit)
        assert not is_acked(book, own, lambda: None)
    assert "WARNING" in caplog.text


@pytest.mark.parametrize("url", ["postgresql", "mysql"], indirect=True)
def test_an_expired_password_is_not_tried_for_each_job(url, db, is_acked, monkeypatch):
    def commit():
        own.cursor().execute("COMMIT")

    is_mysql = url.startswith("mysql")
    library = pymysql if is_mysql else psycopg2
    login = arguments_of(user_with(url, {"format": "select", "inbox": "select, insert"}))
    monkeypatch.setattr(witnesses, "FIRST_PAUSE_SECONDS", 300)
    with closing(library.connect(**login)) as own:
        db.execute(f"alter user {login['user']} {'identified by' if is_mysql else 'password'} 'renewed'")
        db.commit()
        monkeypatch.setattr(library, "connect", connect := Mock(wraps=library.connect))
        assert all(is_acked(book, own, commit) for _ in range(3))
        assert connect.call_count == 1
    with closing(library.connect(**login | {"password": "renewed"})) as own:
        assert not is_acked(book, own, lambda: own.cursor().execute("ROLLBACK"))


@on_postgresql
def test_the_second_connection_is_shared_replaced_and_closed(url, db, is_acked, monkeypatch):
    def others():
        query = "select pid from pg_stat_activity where usename = %s and pid <> %s"
        return [pid for (pid,) in db.execute(query, [own.info.user, own.info.backend_pid])]

    db.autocommit = True
    monkeypatch.setattr(witnesses, "IDLE_SECONDS", 60)
    with closing(psycopg2.connect(user_with(url, APPLICATION))) as own:
        assert is_acked(book, own, own.commit)
        [first] = others()
        assert is_acked(book, own, own.commit)
        assert others() == [first]
        db.execute("select pg_terminate_backend(%s)", [first])
        until(lambda: not others(), "the server ends it")
        monkeypatch.setattr(witnesses, "IDLE_SECONDS", 0)
        assert not is_acked(book, own, own.rollback)
        until(lambda: not others(), "it is closed")


@on_postgresql
def test_no_handler_waits_for_ever_for_a_second_connection(url, is_acked, monkeypatch):
    def hang(**_):
        released.wait(60)
        raise TimeoutError

    released = threading.Event()
    with closing(psycopg2.connect(url)) as own:
        monkeypatch.setattr(psycopg2, "connect", hang)
        for seconds in 0.01, 600:  # only the first one waits
            monkeypatch.setattr(witnesses, "ANSWER_SECONDS", seconds)
            assert is_acked(book, own, own.commit)
        released.set()
