"""Handlers that call `first_time`, and fail without a rollback of their own, or return without a commit."""

import asyncio
import sqlite3
import threading
import uuid
from contextlib import AsyncExitStack, ExitStack, closing, nullcontext, suppress

import asyncpg
import pytest
from psycopg_pool import ConnectionPool
from sqlalchemy import Integer, text
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

import quorumlog.aio.sql
from quorumlog import InvalidRequest, aio, sql
from quorumlog.aio.sql import attempts
from quorumlog.aio.sql.drivers import database_of, resolved, run_blocking
from tests.client.sql.helpers import RECORD, path_of
from tests.client.sql.libraries import LIBRARIES, library_case

pytestmark = pytest.mark.processes

on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


class Base(DeclarativeBase):
    pass


class Booking(Base):
    __tablename__ = "ledger"
    number = mapped_column(Integer, primary_key=True)


@pytest.fixture
def orders(client, db, name):
    db.execute("create table ledger (number integer)")
    db.commit()
    client.queues.create(name, backoff=0)
    with client.producer() as producer:
        for number in "012":
            producer.send(name, number)
    return name


@pytest.fixture
def shared(url, connect):
    with closing(sqlite3.connect(path_of(url), check_same_thread=False) if "sqlite:" in url else connect()) as one:
        yield one


def book(db, message):
    if sql.first_time(db, message, name="billing"):
        if isinstance(db, Session):
            db.add(Booking(number=int(message.value)))
        else:
            db.execute(f"insert into ledger values ({int(message.value)})")


def spoil(db):
    """Stands for half of the work."""
    db.add(Booking(number=99)) if isinstance(db, Session) else db.execute("insert into ledger values (99)")


def ledger(db):
    return sorted(number for (number,) in db.execute("select number from ledger").fetchall())


def work(client, queue, handler, **options):
    """Run until the handler has returned True for each order."""
    done = set()

    def handle(job):
        if handler(job):
            done.add(job.value)
        if len(done) == 3:
            worker.stop()

    with client.worker(queue) as worker:
        worker.run(handle, **options)


def sees_rollbacks(url, library):
    return url.startswith("sqlite") or library.endswith(("session", "psycopg", "psycopg2", "mysql"))


def fails(job):
    return (job.value, job.attempt) == (b"1", 1)


@pytest.mark.parametrize(
    ("url", "library"),
    [library_case(kind, library) for kind in LIBRARIES for library in LIBRARIES[kind] if "core" not in library],
    indirect=["url"],
)
def test_each_library_is_rolled_back_after_each_kind_of_failure(url, library, db, cluster, orders):
    api, done, hanging = quorumlog.aio.sql if library.startswith("aio") else sql, [], asyncio.Event()

    async def scenario(connection, client):
        database = database_of(connection)

        async def handle(job):
            if explicit := await database.autocommits():
                await database.execute("{begin}")
            assert await resolved(api.first_time(connection, job, name="billing"))
            await database.execute("INSERT INTO ledger VALUES (:number)", number=int(job.value))
            if not hanging.is_set():
                hanging.set()
                await asyncio.Event().wait()
            elif fails(job):
                await database.execute("SELECT mistake")
            elif (job.value, job.attempt) == (b"2", 1):
                job.nack()
            elif (job.value, job.attempt) == (b"1", 2):
                pass  # it forgets to commit
            elif (job.value, job.attempt) == (b"1", 3):
                job.ack()  # before the commit
            elif (job.value, job.attempt) == (b"2", 2) and sees_rollbacks(url, library):
                await (database.execute("ROLLBACK") if explicit else resolved(connection.rollback()))
            else:
                await (database.execute("COMMIT") if explicit else resolved(connection.commit()))
                if job.value == b"0" and not explicit:
                    await resolved(connection.rollback())  # as a pool does
                await database.query("SELECT 1")  # may begin another transaction
                done.append(job)
            if len(done) == 3:
                worker.stop()

        async with client.worker(orders) as worker:
            running = asyncio.create_task(worker.run(handle))
            await hanging.wait()
            running.cancel()
            await asyncio.wait([running])
        async with client.worker(orders) as worker:
            await worker.run(handle)

    async def main():
        connection = await resolved(LIBRARIES[url.partition(":")[0]][library](url))
        try:
            async with asyncio.timeout(30), aio.connect(cluster.bootstrap) as client:
                await scenario(connection, client)
        finally:
            await resolved(connection.close())

    asyncio.run(main())
    assert ledger(db) == [0, 1, 2]


@pytest.mark.parametrize(
    ("url", "library"),
    [
        *(library_case("sqlite", library) for library in ("sqlite3", "session", "aio-sqlite")),
        *(library_case("mysql", library) for library in ("pymysql", "aio-mysql")),
    ],
    indirect=["url"],
)
def test_a_connection_that_is_closed_without_a_commit_fails_its_job(url, library, db, client, orders):
    async def handle(job, *, commits):
        connection = await resolved(LIBRARIES[url.partition(":")[0]][library](url))
        database = database_of(connection)
        async with job:
            if await database.autocommits():
                await database.execute("{begin}")
            await quorumlog.aio.sql.first_time(connection, job, name="billing")
            if commits:
                await resolved(connection.commit())
                await database.query("SELECT 1 FROM ledger")
            await database.close()

    with client.worker(orders, prefetch=2) as worker:
        asyncio.run(handle(worker.get(), commits=True))
        with pytest.raises(InvalidRequest):
            asyncio.run(handle(worker.get(), commits=False))
    assert client.queues.describe(orders).totals == {"acked": 1, "retried": 1}


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
@pytest.mark.parametrize("orm", [False, True])
def test_the_commit_of_an_aborted_transaction_fails_its_job(url, orm, db, connect, client, orders):
    def handle(own, job):
        sql.first_time(own, job, name="billing")
        with suppress(Exception):
            own.execute(text("select mistake") if orm else "select mistake")
        own.commit()

    with (
        closing(LIBRARIES["postgresql"]["session"](url) if orm else connect()) as own,
        client.worker(orders) as worker,
        pytest.raises(InvalidRequest),
        worker.get() as job,
    ):
        handle(own, job)
    assert "acked" not in client.queues.describe(orders).totals


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
def test_a_rollback_fails_its_job_although_asyncpgs_pool_has_the_connection_again(url, db, client, orders):
    async def handle(job, end):
        async with asyncpg.create_pool(url, min_size=1) as pool, job, pool.acquire() as connection:
            await (transaction := connection.transaction()).start()
            await quorumlog.aio.sql.first_time(connection, job, name="billing")
            await getattr(transaction, end)()

    with client.worker(orders, prefetch=2) as worker:
        asyncio.run(handle(worker.get(), "commit"))
        with pytest.raises(InvalidRequest):
            asyncio.run(handle(worker.get(), "rollback"))
    assert client.queues.describe(orders).totals == {"acked": 1, "retried": 1}


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
def test_a_rollback_fails_its_job_although_psycopgs_pool_has_the_connection_again(url, db, client, orders):
    with ConnectionPool(url, min_size=1, open=True) as pool, client.worker(orders) as worker:
        for outcome, fails_inside in (pytest.raises(InvalidRequest), True), (nullcontext(), False):
            with outcome, worker.get() as job, suppress(TimeoutError), pool.connection() as connection:
                book(connection, job)
                if fails_inside:
                    raise TimeoutError
    assert client.queues.describe(orders).totals == {"acked": 1, "retried": 1}


@pytest.mark.slow
@pytest.mark.parametrize("url", ["mysql"], indirect=True)
@pytest.mark.parametrize("library", ["pymysql", "session", "aio-mysql", "aio-session"])
def test_an_implicit_commit_neither_loses_nor_repeats_a_job(url, library, db, cluster, orders):
    api, done = quorumlog.aio.sql if library.startswith("aio") else sql, []
    db.execute("create table staging (number integer)")

    async def main():
        connection = await resolved(LIBRARIES["mysql"][library](url))
        database = database_of(connection)

        async def handle(job):
            if await resolved(api.first_time(connection, job, name="billing")):
                await database.execute("TRUNCATE staging")
                await database.execute("INSERT INTO ledger VALUES (:number)", number=int(job.value))
            if (job.value, job.attempt) == (b"2", 2):
                return  # it forgets to commit
            if job.attempt == 1:
                if job.value != b"2":  # which leaves its transaction open
                    await resolved(connection.rollback() if job.value == b"0" else connection.commit())
                raise TimeoutError
            await resolved(connection.commit())
            done.append(job)
            if len(done) == 3:
                worker.stop()

        async with asyncio.timeout(30), aio.connect(cluster.bootstrap) as client, client.worker(orders) as worker:
            await worker.run(handle)
        await resolved(connection.close())

    asyncio.run(main())
    assert ledger(db) == [0, 1, 2]


@on_sqlite
@pytest.mark.parametrize("concurrency", [1, 3])
def test_a_scoped_session_is_rolled_back(url, concurrency, db, client, orders):
    session = LIBRARIES["sqlite"]["scoped"](url)

    def handle(job):
        if sql.first_time(session, job, name="billing"):
            if fails(job):
                raise TimeoutError
            session.execute(text(f"insert into ledger values ({int(job.value)})"))
        session.commit()
        return True

    work(client, orders, handle, concurrency=concurrency)
    assert ledger(db) == [0, 1, 2]


@pytest.mark.parametrize("orm", [False, True])
def test_a_manual_consumer_keeps_the_work_of_earlier_records_and_commits_after_it(
    url, orm, db, connect, client, orders
):
    errors = [TimeoutError()]

    def handle(record):
        book(connection, record)
        if record.value == b"1" and errors:
            spoil(connection)
            raise errors.pop()

    with (
        closing(LIBRARIES[url.partition(":")[0]]["session"](url) if orm else connect()) as connection,
        client.consumer(orders, group=orders, commit="manual", stop="latest") as consumer,
    ):
        with pytest.raises(TimeoutError):
            consumer.run(handle)
        consumer.run(handle)
        with pytest.raises(InvalidRequest):
            consumer.commit()
        consumer.commit({(orders, 0): 0})  # which covers no record
        connection.commit()
        consumer.commit()
    assert ledger(db) == [0, 1, 2]


@on_sqlite
@pytest.mark.parametrize("way", ["run", "loop", "batches"])
@pytest.mark.parametrize("blocking", [True, False])
def test_a_record_whose_entry_is_uncommitted_comes_again(way, blocking, db, cluster, client, orders):
    forgets = [True]

    def handle(*records):
        for record in records:
            book(db, record)
        if not (forgets and forgets.pop()):
            db.commit()

    async def read_async():
        async with aio.connect(cluster.bootstrap) as own, own.consumer(orders, group=orders, stop="latest") as consumer:
            if way == "run":
                await consumer.run(handle)
            else:
                async for work in consumer if way == "loop" else consumer.batches():
                    handle(work) if way == "loop" else handle(*work)

    def read():
        with client.consumer(orders, group=orders, stop="latest") as consumer:
            if way == "run":
                consumer.run(handle)
            else:
                for work in consumer if way == "loop" else consumer.batches():
                    handle(work) if way == "loop" else handle(*work)

    for outcome, booked in ((pytest.raises(InvalidRequest), []), (nullcontext(), [0, 1, 2])):
        with outcome:
            read() if blocking else asyncio.run(read_async())
        assert ledger(db) == booked


@on_sqlite
def test_a_manual_commit_is_not_refused_for_a_later_transaction(client, orders):
    with (
        closing(sqlite3.connect(":memory:")) as own,
        client.consumer(orders, group=orders, commit="manual") as consumer,
    ):
        sql.create_tables(own)
        own.execute("create table ledger (number integer)")
        for _ in range(2):
            book(own, next(consumer))
        with pytest.raises(InvalidRequest):
            consumer.commit()
        own.commit()
        spoil(own)
        consumer.commit()


@on_sqlite
@pytest.mark.parametrize("blocking", [True, False])
def test_a_transaction_commits_no_offset_before_the_entry(blocking, db, cluster, client, orders):
    async def scenario(own):
        producer = own.producer(transactional_id=orders)
        consumer = own.consumer(orders, group=orders, commit="manual")
        for outcome, end in ((pytest.raises(InvalidRequest), db.rollback), (nullcontext(), db.commit)):
            record = next(consumer) if blocking else await anext(consumer)
            with outcome:
                async with AsyncExitStack() as blocks:
                    enter = blocks.enter_context if blocking else blocks.enter_async_context
                    await resolved(enter(producer.transaction(consumer)))
                    book(db, record)
                    end()
        await resolved(consumer.close())
        await resolved(producer.close())

    async def main():
        async with aio.connect(cluster.bootstrap) as own:
            await scenario(own)

    run_blocking(scenario(client)) if blocking else asyncio.run(main())
    assert ledger(db) == [0]


def test_a_job_is_not_acked_before_the_commit_of_its_entry(db, client, orders):
    def in_block(job):
        with job:
            sql.first_time(db, "a plain id", name="billing")

    def acked_in_block(job):
        with job:
            book(db, job)
            job.ack()

    def acked(job):
        book(db, job)
        job.ack()

    with client.worker(orders) as worker:
        for handle in in_block, acked_in_block, acked:
            with pytest.raises(InvalidRequest):
                handle(job := worker.get())
        with pytest.raises(InvalidRequest):
            job.ack()
        db.commit()
        assert (ledger(db), db.execute("select 1 from quorumlog_inbox").fetchone()) == ([], None)
        book(db, job)
        db.commit()
        job.ack()
        with worker.get() as job:  # a repeat needs no commit
            book(db, job)
            db.commit()
            book(db, job)
    assert client.queues.describe(orders).totals == {"acked": 2, "retried": 2}


@on_sqlite
@pytest.mark.parametrize("kind", [TimeoutError, quorumlog.Reject])
@pytest.mark.parametrize("blocking", [True, False])
def test_an_exception_fails_each_job_and_the_transaction_around_it(blocking, kind, db, client, orders):
    def fail(jobs):
        with db, ExitStack() as blocks:
            for job in jobs:
                blocks.enter_context(job)
            spoil(db)
            raise kind

    async def fail_async(jobs):
        with db:
            async with AsyncExitStack() as blocks:
                for job in jobs:
                    await blocks.enter_async_context(job)
                spoil(db)
                raise kind

    with client.worker(orders, prefetch=3) as worker:
        batch = [worker.get() for _ in range(3)]
        with pytest.raises(kind) as raised:
            fail(batch) if blocking else asyncio.run(fail_async(batch))
    assert sum("worker.run" in note for note in raised.value.__notes__) == 1
    assert ledger(db) == []
    assert "acked" not in client.queues.describe(orders).totals


def test_a_block_around_the_job_commits_no_failed_attempt(shared, db, client, orders):
    with client.worker(orders) as worker:
        for error in TimeoutError, InvalidRequest:
            with getattr(shared, "transaction", nullcontext)(), pytest.raises(error), worker.get() as job:  # noqa: PT012
                book(shared, job)
                if error is TimeoutError:
                    raise TimeoutError
            shared.commit()
    assert ledger(db) == []
    assert "acked" not in client.queues.describe(orders).totals


@pytest.mark.slow
def test_others_wait_for_the_connection_of_a_handler_past_its_time_limit(shared, db, client, orders, monkeypatch):
    waiting = threading.Event()
    monkeypatch.setattr(attempts, "sleep", lambda _: waiting.set())

    def handle(job):
        book(shared, job)
        if fails(job):
            spoil(shared)
            waiting.wait(30)
            return False
        shared.commit()
        return True

    work(client, orders, handle, time_limit=0.5)
    assert ledger(db) == [0, 1, 2]


@on_sqlite
def test_a_worker_stops_and_acks_nothing_if_the_connection_stays_taken(shared, client, orders, monkeypatch):
    monkeypatch.setattr(attempts, "WAIT_SECONDS", 0)
    refused = threading.Event()

    def handle(job):
        with suppress(InvalidRequest):
            book(shared, job)
            refused.wait(30)
        worker.stop()
        refused.set()

    with client.worker(orders) as worker, pytest.raises(InvalidRequest, match="own connection"):
        worker.run(handle, concurrency=2)
    assert (client.queues.describe(orders).ready, ledger(shared)) == (3, [])


@pytest.mark.parametrize("uses_inbox", [False, True])
def test_a_failure_after_the_commit_leaves_the_next_borrower_alone(uses_inbox, shared, db, client, orders):
    with client.worker(orders, prefetch=2) as worker:
        first, second = worker.get(), worker.get()
        with second:
            with suppress(TimeoutError), first:
                book(shared, first)
                shared.commit()
                shared.execute("insert into ledger values (5)")
                if uses_inbox:
                    book(shared, second)
                raise TimeoutError
            shared.commit()
    assert ledger(db) == ([0, 1, 5] if uses_inbox else [0, 5])


@on_sqlite
@pytest.mark.parametrize("blocking", [True, False])
def test_a_consumer_rolls_back_before_it_raises(blocking, db, cluster, client, orders):
    errors = [TimeoutError()]

    def handle(record):
        book(db, record)
        if errors:
            spoil(db)
            raise errors.pop()
        db.commit()

    async def run_async():
        async with aio.connect(cluster.bootstrap) as other, other.consumer(orders, stop="latest") as consumer:
            await consumer.run(handle)

    def run():
        with client.consumer(orders, stop="latest") as consumer:
            consumer.run(handle)

    for outcome in (pytest.raises(TimeoutError), nullcontext()):
        with outcome:
            run() if blocking else asyncio.run(run_async())
        db.commit()
    assert ledger(db) == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
def test_one_statement_makes_the_entry_and_allows_the_rollback_even_if_the_format_is_newer(db, client, orders):
    statements = []

    class Counting(db.cursor_factory):
        def execute(self, statement, *arguments, **options):
            statements.append(statement)
            return super().execute(statement, *arguments, **options)

    db.cursor_factory = Counting
    with client.worker(orders) as worker:
        with worker.get() as job:
            assert sql.first_time(db, job, name="billing")
            assert len(statements) == 1
            db.commit()
        db.execute("create or replace view quorumlog_format as select 2 as version")
        db.commit()
        with worker.get() as job:
            spoil(db)
            with pytest.raises(InvalidRequest, match="version 2"):
                book(db, job)
            job.nack()
    assert ledger(db) == []


def test_a_plain_id_is_the_same_as_the_header(db):
    for given in ("a1", "A1", "é \0" * 500, 0, uuid.uuid4()):
        forms = given, str(given).encode(), RECORD._replace(headers=(("ql-id", str(given).encode()),))
        assert [sql.first_time(db, one, name="billing") for one in forms] == [True, False, False]
    for wrong in ("", None, True, {"id": 1}):
        with pytest.raises(InvalidRequest, match="unique id"):
            sql.first_time(db, wrong, name="billing")
