"""Relays whose database is silent, locked or read-only, or refuses them."""

import asyncio
import random
import sqlite3
import threading
from contextlib import asynccontextmanager, closing, suppress

import pytest
import sqlalchemy
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from sqlalchemy.orm import Session, sessionmaker

import quorumlog.aio.sql
from quorumlog import aio
from quorumlog.aio.sql.drivers import database_of, run_blocking
from quorumlog.aio.sql.store import Store
from quorumlog.sql import create_tables, relay, status
from quorumlog.testing.proxy import CLIENTS, Proxy
from tests.client.sql.helpers import gauges_of, on_servers, open_url, relaying, send, send_all, user_with, values
from tests.client.sql.libraries import LIBRARIES
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]
on_postgresql = pytest.mark.parametrize("url", ["postgresql"], indirect=True)
RELAY = "quorumlog.aio.sql.relaying"


@asynccontextmanager
async def any_relay(library, cluster, client, connect, name):
    stop = threading.Event()
    async with aio.connect(cluster.bootstrap) as other:
        if library.startswith("aio"):
            task = asyncio.create_task(quorumlog.aio.sql.relay(other, connect, name=name))
        else:
            task = asyncio.create_task(asyncio.to_thread(relay, client, connect, name=name, stop=stop))
        try:
            yield
        finally:
            task.cancel() if library.startswith("aio") else stop.set()
            with suppress(asyncio.CancelledError):
                await task


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize(
    ("url", "library"),
    dict.fromkeys(
        [("postgresql", "psycopg2"), ("postgresql", "aio-psycopg"), ("mysql", "session")]
        + [(kind, one) for kind in ("postgresql", "mysql") for one in LIBRARIES[kind]]
    ),
    indirect=["url"],
)
def test_a_silent_connection_is_replaced_and_delays_no_stop(
    url, library, server, db, cluster, client, topic, monkeypatch
):
    monkeypatch.setattr(f"{RELAY}.DEADLINE_SECONDS", 1)
    monkeypatch.setattr("quorumlog.aio.sql.deadlines.STOP_SECONDS", 0.25)
    if library == "mysqlclient":
        pytest.importorskip("MySQLdb")
    ports = []

    def connect():
        return LIBRARIES[url.partition(":")[0]][library](url.replace(f":{server.port}/", f":{ports[-1]}/"))

    def one_row_is_sent():
        send_all(db, topic, 1)
        until(lambda: not status(db).ready, pause=0.1)

    def is_cleaned_up(loop):
        tasks = [one for one in asyncio.all_tasks(loop) if "DatabaseWithDeadline" in repr(one)]
        return not tasks and all(one.name != "quorumlog-relay" for one in threading.enumerate())

    async def main():
        async with Proxy(lambda *_: None, random.Random(0)) as proxy:
            old, new = [await proxy.listen(one, ("127.0.0.1", server.port), for_clients=True) for one in (1, 2)]
            ports.append(old)
            async with any_relay(library, cluster, client, connect, topic):
                await asyncio.to_thread(one_row_is_sent)
                ports.append(new)
                monkeypatch.setattr(f"{RELAY}.DEADLINE_SECONDS", 3600)
                proxy.way(CLIENTS, 1).hold()
                await asyncio.to_thread(one_row_is_sent)
                proxy.way(CLIENTS, 2).hold()
                await asyncio.to_thread(until, lambda: proxy.way(CLIENTS, 2).chunks_held)
            loop = asyncio.get_running_loop()
            # This session connects for each transaction, and nothing can interrupt that.
            if library != "session" or url.startswith("mysql"):
                await asyncio.to_thread(until, lambda: is_cleaned_up(loop))

    asyncio.run(main())
    assert values(client, topic) == ["0", "0"]


@pytest.mark.sweep(quick=1)
@on_servers
def test_a_relay_names_a_read_only_database_and_waits(url, server, client, topic, caplog):
    with open_url(url) as db:
        create_tables(db)
        wanted = send_all(db, topic, 2)
    login = user_with(url, {"outbox": "all", "relay": "all", "sent": "all", "format": "select"})
    server.fail_over()
    with relaying(client, lambda: open_url(login), topic):
        until(lambda: "read-only" in caplog.text)
        server.promote()
        until(lambda: values(client, topic) == wanted, pause=0.2)


@pytest.mark.sweep(quick=1)
@on_servers
def test_a_relay_names_a_lock_and_waits(db, connect, client, topic, caplog):
    wanted = send_all(db, topic, 2)
    db.execute("select * from quorumlog_outbox for update")
    with relaying(client, connect, topic):
        until(lambda: "lock timeout" in caplog.text or "Lock wait timeout" in caplog.text)
        db.rollback()
        until(lambda: not status(db).ready, pause=0.1)
    assert values(client, topic) == wanted


@pytest.mark.sweep(quick=0)
@on_servers
def test_a_relay_that_is_cut_off_in_a_transaction_loses_its_lock(db, connect, client, topic):
    send_all(db, topic, 1)
    store = Store(database_of(db), topic, "cut off")
    run_blocking(store.acquire())
    run_blocking((transaction := store._as_owner()).__aenter__())
    assert relay(client, connect, name=topic, until_idle=True) == 1
    with pytest.raises(db.Error):
        run_blocking(transaction.__aexit__(None, None, None))


@pytest.mark.sweep(quick=0)
@on_servers
def test_a_relay_never_waits_for_an_open_transaction(url, db, connect, client, topic, caplog):
    with closing(connect()) as slow:
        for count in (1, 1500):
            for target in (topic, "missing"):
                send(slow, target, "uncommitted", key="k")
                send_all(db, target, count, key="k")
                send(slow, target, "uncommitted", key="k")
            serializable = LIBRARIES[url.partition(":")[0]]["session"]
            assert (
                relay(client, lambda use=serializable: use(url), name=topic, until_idle=True, keep_sent="60s") == count
            )
    assert "retries" not in caplog.text


@on_postgresql
def test_a_relay_that_cannot_work_yields_to_a_standby(url, db, connect, client, topic, caplog, monkeypatch):
    monkeypatch.setattr(f"{RELAY}.YIELD_SECONDS", 3600)
    login = user_with(url, {"outbox": "all", "relay": "all", "sent": "all", "format": "select"})
    caplog.set_level("INFO", "quorumlog")
    with relaying(client, lambda: open_url(login), topic):
        until(lambda: "is active" in caplog.text)
        with relaying(client, connect, topic):
            until(lambda: "stands by" in caplog.text)
            db.execute(f"revoke delete on quorumlog_outbox from {sqlalchemy.make_url(login).username}")
            wanted = send_all(db, topic, 2)
            until(lambda: not status(db).ready, pause=0.1)
    assert values(client, topic) == wanted
    assert caplog.text.count("permission denied") == 1


@pytest.mark.sweep(quick=0)
@on_postgresql
def test_a_locked_out_relay_exports_no_gauges(url, db, client, topic, monkeypatch):
    meters = MeterProvider([reader := InMemoryMetricReader()])
    monkeypatch.setattr(metrics, "get_meter_provider", lambda: meters)
    monkeypatch.setattr(f"{RELAY}.DEADLINE_SECONDS", 1)
    login = user_with(url, {"outbox": "all", "relay": "all", "sent": "all", "format": "select"})
    role, db.autocommit = sqlalchemy.make_url(login).username, True
    with relaying(client, lambda: open_url(login), topic):
        until(lambda: gauges_of(reader, topic))
        db.execute(f"alter role {role} nologin")
        db.execute("select pg_terminate_backend(pid) from pg_stat_activity where usename = %s", [role])
        until(lambda: not gauges_of(reader, topic), pause=0.1, seconds=90)
        db.execute(f"alter role {role} login")
        until(lambda: gauges_of(reader, topic), pause=0.1)


@pytest.mark.parametrize("kind", ["shared", "thread-local"])
def test_connect_may_return_a_connection_of_the_calling_thread(kind, client, topic):
    local = threading.local()
    with closing(sqlite3.connect(":memory:")) as db:
        local.db = db
        create_tables(db)
        send_all(db, topic, 2)
        assert relay(client, lambda: db if kind == "shared" else local.db, name=topic, until_idle=True) == 2


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("pool", [sqlalchemy.SingletonThreadPool, sqlalchemy.StaticPool])
def test_relays_leave_an_engine_in_memory_intact(pool, client, topic, caplog):
    engine = sqlalchemy.create_engine("sqlite://", poolclass=pool)
    session = Session(engine)
    with engine.begin() as db:
        create_tables(db)
    # SingletonThreadPool closes connections once five threads have used it.
    for connect in [engine.connect, sessionmaker(engine), lambda: session, lambda: db] * 2:
        with engine.connect() as db:
            send_all(db, topic, 1)
            assert relay(client, connect, name=topic, until_idle=True) == 1
    engine.dispose()
    assert not [one for one in caplog.records if one.name.startswith("sqlalchemy")]
