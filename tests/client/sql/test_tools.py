"""Migration tools, poolers, narrow privileges, and what a relay costs the database."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest
from alembic import command
from alembic.config import Config
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

import quorumlog.aio.sql
from quorumlog import InvalidRequest, Record, aio, sql
from quorumlog.aio.sql.drivers import database_of, resolved, run_blocking
from quorumlog.aio.sql.store import Store
from quorumlog.cli.main import main
from tests.client.sql.helpers import on_servers, open_url, send, send_all, user_with, values
from tests.client.sql.libraries import LIBRARIES, engine, orm_engine

pytestmark = [pytest.mark.slow, pytest.mark.processes]
on_mysql = pytest.mark.parametrize("url", ["mysql"], indirect=True)
on_postgresql = pytest.mark.parametrize("url", ["postgresql"], indirect=True)
RECORD = Record("orders", 0, 7, 1.5, None, b"", (), 1)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("template", ["generic", "async"])
def test_alembic_creates_the_tables_and_then_leaves_them_alone(template, url, connect, tmp_path):
    def edit(path, old, new):
        Path(path).write_text("import quorumlog.sql, sqlalchemy\n" + Path(path).read_text().replace(old, new))

    driver = {"sqlite": "aiosqlite", "postgresql": "asyncpg", "mysql": "aiomysql"}[url.partition(":")[0]]
    address = (engine(url, driver) if template == "async" else orm_engine(url)).url
    folder, config = tmp_path / "migrations", Config()
    command.init(Config(tmp_path / "alembic.ini"), str(folder), template)
    config.set_main_option("script_location", str(folder))
    config.set_main_option("sqlalchemy.url", address.render_as_string(hide_password=False))
    edit(
        folder / "env.py", "=target_metadata", "=sqlalchemy.MetaData(), include_name=quorumlog.sql.alembic_include_name"
    )
    upgrade = """op.execute("create table obsolete (id int)")
    op.execute("insert into obsolete values (1)")
    with op.get_context().autocommit_block():
        quorumlog.sql.create_tables(op.get_bind())"""
    edit(command.revision(config).path, "pass", upgrade)
    command.upgrade(config, "head")
    generated = Path(command.revision(config, autogenerate=True).path).read_text()
    assert "drop_table('obsolete')" in generated
    assert "quorumlog" not in generated
    with closing(connect()) as db:
        assert sql.status(db).ready == 0


def test_the_printed_schema_works(url, connect, client, topic, capsys):
    assert main(["outbox", "schema", url.partition(":")[0]]) == 0
    with closing(connect()) as db:
        for statement in capsys.readouterr().out.split(";")[:-1]:
            db.execute(statement)
        assert (sql.first_time(db, RECORD, name="billing"), sql.resend(db, since="1h")) == (True, 0)
        send_all(db, topic, 1)
    assert sql.relay(client, connect, name=topic, until_idle=True) == 1


@pytest.mark.sweep(quick=1)
@on_servers
def test_the_documented_privileges_are_enough(url, db, client, topic):
    def run(login, **options):
        return sql.relay(client, lambda: open_url(login), name=topic, until_idle=True, **options)

    needed = {"format": "select", "outbox": "select, update, delete", "relay": "select, insert, update"}
    application = user_with(url, {"format": "select", "outbox": "insert", "inbox": "insert"})
    send_all(db, topic, 1)
    assert run(user_with(url, needed | {"sent": "select, insert, delete"}), keep_sent="1ms") == 1
    db.execute("drop table quorumlog_sent")  # as in a database of 0.4
    db.commit()
    with open_url(application) as own:
        sql.create_tables(own)
        assert [sql.first_time(own, RECORD, name="billing") for _ in range(2)] == [True, False]
        send(own, "missing", "refused")
        send(own, topic, "sent")
    with pytest.raises(Exception, match="denied"):
        run(application, keep_sent=None)
    with pytest.raises(Exception, match="quorumlog_sent"):
        run(user_with(url, needed))
    sql.create_tables(db)
    db.commit()
    with pytest.raises(InvalidRequest, match="quorumlog_sent"):
        run(user_with(url, needed | {"sent": "select"}))
    assert run(user_with(url, needed), keep_sent=None) == 1


@pytest.mark.sweep(quick=2)
@on_postgresql
@pytest.mark.parametrize("library", ["psycopg", "aio-asyncpg", "session", "aio-core"])
def test_default_drivers_work_through_a_transaction_pooler(library, url, db, postgres, cluster, client, topic):
    api, wanted = quorumlog.aio.sql if library.startswith("aio") else sql, list("abcdefghij")

    async def scenario(connect):
        own = await resolved(connect())
        for value in wanted:
            async with database_of(own).transaction():
                await resolved(api.Outbox().send(own, topic, value))
        assert (await resolved(api.status(own))).ready == len(wanted)
        await resolved(own.close())
        async with aio.connect(cluster.bootstrap) as other:
            await resolved(
                api.relay(client if api is sql else other, connect, name=topic, batch_size=1, until_idle=True)
            )

    with postgres.pooler(url) as pooled:
        asyncio.run(scenario(lambda: LIBRARIES["postgresql"][library](pooled)))
    assert (values(client, topic), sql.status(db).ready) == (wanted, 0)


@pytest.mark.sweep(quick=0)
@on_postgresql
def test_sqlalchemy_on_asyncpg_outlasts_the_statements_that_others_left_in_a_pooler(
    url, db, postgres, cluster, topic, monkeypatch, caplog
):
    async def run(pooled):
        monkeypatch.setattr("asyncpg.connection._uid", 0)  # each process numbers its statements from 1
        own = engine(pooled, "asyncpg", create_async_engine, poolclass=None)
        async with aio.connect(cluster.bootstrap) as client:
            sent = await quorumlog.aio.sql.relay(client, async_sessionmaker(own), name=topic, until_idle=True)
        await own.dispose()
        return sent

    monkeypatch.setattr("quorumlog.aio.sql.relaying.RETRY_SECONDS_MAX", 0.1)
    with postgres.pooler(url, resets=False) as pooled:
        for _ in range(2):
            send_all(db, topic, 1)
            assert asyncio.run(run(pooled)) == 1
    assert 0 < caplog.text.count("retries") < 10


@on_mysql
def test_create_tables_commits_nothing_of_the_caller(connect):
    with closing(connect()) as db:
        db.execute("create table orders (id int)")
        db.execute("insert into orders values (1)")
        with pytest.raises(InvalidRequest, match="commit"):
            sql.create_tables(db)
        db.rollback()
        sql.create_tables(db)
        db.execute("insert into orders values (2)")
        sql.create_tables(db)
        db.rollback()
        assert not db.execute("select * from orders").fetchall()


@pytest.mark.sweep(quick=0)
@on_mysql
def test_retrying_one_key_takes_linear_work_and_leaves_the_session_as_it_was(db):
    def rows_read():
        return sum(int(count) for _, count in db.execute("show session status like 'Handler_read%'"))

    def settings():
        return db.execute("show variables where variable_name regexp 'timeout|isolation'").fetchall()

    send_all(db, "missing", 2000, key="k")
    db.execute("update quorumlog_outbox set due_ms = null")
    store, before = Store(database_of(db), "shop", "owner"), (rows_read(), settings())
    db.commit()
    run_blocking(store.acquire())
    assert len(run_blocking(store.take_held("missing", 0, 100)).rows) == 100
    assert len(run_blocking(store.take_held("missing", 1500, 100)).blocked) == 100
    assert rows_read() - before[0] < 1500
    assert settings() == before[1]


@pytest.mark.sweep(quick=0)
@on_postgresql
def test_polls_and_batches_read_neither_held_nor_delayed_rows(db):
    def add(count, due_ms, key_hash):
        columns = "quorumlog_outbox (id, topic, since_ms, due_ms, key_hash)"
        db.execute(f"insert into {columns} select '', '', 0, {due_ms}, {key_hash} from generate_series(1, {count}) n")

    db.autocommit, store = True, Store(database_of(db), "shop", "owner")
    add(20_000, "null", 0)
    db.execute("analyze quorumlog_outbox")
    add(20_000, 2**50, "null")
    run_blocking(store.acquire())
    assert not run_blocking(store.any_due())
    add(10, 0, "n")
    assert len(run_blocking(store.take_ready(100)).rows) == 10
    db.execute("select pg_stat_force_next_flush()")
    [(read,)] = db.execute("select sum(seq_tup_read + idx_tup_fetch) from pg_stat_user_tables")
    assert 10 < read < 1000
