"""The outbox and inbox through each library, and the connections that they refuse."""

import asyncio
import sqlite3
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext

import pymysql
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

import quorumlog.aio.sql
from quorumlog import InvalidRequest, aio, sql
from quorumlog.aio.sql.drivers import database_of, resolved
from tests.client.sql.helpers import RECORD, records
from tests.client.sql.libraries import LIBRARIES, library_case

pytestmark = pytest.mark.processes

AWKWARD = "'); drop table quorumlog_outbox; -- %s :id ? $1 {now} é"


@pytest.mark.parametrize(
    ("url", "library"),
    [library_case(kind, library) for kind in LIBRARIES for library in LIBRARIES[kind]],
    indirect=["url"],
)
def test_messages_and_inbox_entries_follow_the_transaction(url, library, cluster, client, topic):
    api = quorumlog.aio.sql if library.startswith("aio") else sql
    headers = ((AWKWARD, bytes(range(256))), ("empty", b""), ("empty", None))

    def connect():
        return LIBRARIES[url.partition(":")[0]][library](url)

    async def scenario(db):
        transaction, outbox = database_of(db).transaction, api.Outbox()
        with pytest.raises(InvalidRequest, match="create_tables"):
            async with transaction():
                await resolved(outbox.send(db, topic, "too early"))
        for _ in range(2):
            async with nullcontext() if url.startswith("mysql") else transaction():
                await resolved(api.create_tables(db))
        with pytest.raises(KeyError):  # noqa: PT012
            async with transaction():
                await resolved(api.first_time(db, RECORD, name=AWKWARD))
                await resolved(outbox.send(db, topic, "rolled back"))
                raise KeyError
        async with transaction():
            assert [await resolved(api.first_time(db, RECORD, name=AWKWARD)) for _ in range(2)] == [True, False]
            assert [await resolved(api.prune(db, older_than=age)) for age in ("90d", 0)] == [0, 1]
            first = await resolved(outbox.send(db, topic, AWKWARD, key=b"\0\xff", headers=(*headers, ("ql-id", "old"))))
            second = await resolved(outbox.send(db, topic, None, tag="eu", priority=0))
            await resolved(outbox.send(db, topic, "later", at=time.time() + 3600))
            await resolved(outbox.send(db, "missing", "refused", key="k"))
        async with aio.connect(cluster.bootstrap) as other:
            for sent in (2, 0):
                relaying = api.relay(client if api is sql else other, connect, name=topic, until_idle=True)
                assert await resolved(relaying) == sent
        status = await resolved(api.status(db))
        assert (status.ready, status.delayed, status.refused, status.errors[0].key) == (0, 1, 1, b"k")
        assert [(one.key, one.value, one.headers) for one in records(client, topic)] == [
            (b"\0\xff", AWKWARD.encode(), (*headers, ("ql-id", first.encode()))),
            (None, None, (("ql-priority", b"0"), ("ql-tag", b"eu"), ("ql-id", second.encode()))),
        ]

    async def main():
        db = await resolved(connect())
        try:
            await scenario(db)
        finally:
            await resolved(db.close())

    asyncio.run(main())


def test_the_inbox_tells_messages_and_handlers_apart(db):
    with_ids = [RECORD._replace(headers=(("ql-id", one),)) for one in (b"a", b"\0\xff" * 5000)]
    moved = [
        RECORD._replace(**change) for change in ({"topic": "b"}, {"partition": 1}, {"offset": 8}, {"timestamp": 2})
    ]
    assert all(sql.first_time(db, one, name=name) for name in ("a", "A", "a ") for one in (RECORD, *with_ids, *moved))
    assert not any(sql.first_time(db, one._replace(topic="dead", offset=0), name="a") for one in with_ids)


def test_concurrent_processes_create_the_tables_and_only_one_is_first(connect):
    def work(_):
        with closing(connect()) as db:
            sql.create_tables(db)
            db.commit()
            with db:
                return sql.first_time(db, RECORD, name="billing")

    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(work, range(4))) == 1


def test_the_inbox_refuses_autocommit(db):
    if isinstance(db, sqlite3.Connection):
        db.isolation_level = None
    elif isinstance(db, pymysql.Connection):
        db.autocommit(True)
    else:
        db.autocommit = True
    with pytest.raises(InvalidRequest, match="autocommit"):
        sql.first_time(db, RECORD, name="billing")


def test_every_call_refuses_a_newer_format(db, connect, client):
    db.execute("drop view quorumlog_format")
    db.execute("create view quorumlog_format as select 2 as version")
    db.commit()
    for call in (
        sql.create_tables,
        sql.status,
        lambda db: sql.Outbox().send(db, "orders", "x"),
        lambda db: sql.first_time(db, RECORD, name="billing"),
        lambda db: sql.prune(db, older_than=0),
        lambda _: sql.relay(client, connect, name="shop"),
    ):
        with pytest.raises(InvalidRequest, match="version 2"):
            call(db)


@pytest.mark.parametrize(
    ("given", "named"),
    [
        (Session(sqlalchemy.create_mock_engine("oracle://", print)), "oracle"),
        (sqlalchemy.create_engine("sqlite://"), "Engine"),
        (AsyncSession(), "quorumlog.aio.sql"),
    ],
)
def test_other_databases_and_objects_are_refused(given, named, client):
    with pytest.raises(InvalidRequest, match=named):
        sql.create_tables(given)
    with pytest.raises(InvalidRequest, match=named):
        sql.relay(client, lambda: given, name="shop")
