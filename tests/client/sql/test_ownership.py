"""Two databases under one relay name, and either side going back in time."""

import json
import sqlite3
import sys
from contextlib import closing
from functools import partial

import psycopg
import pytest

from quorumlog import InvalidRequest
from quorumlog.aio.sql import ownership
from quorumlog.aio.sql.drivers import database_of, run_blocking
from quorumlog.cli.main import main
from quorumlog.sql import create_tables, relay, status
from tests.client.sql.helpers import on_servers, on_sqlite, open_url, relaying, send_all, values
from tests.harness.waiting import until

pytestmark = pytest.mark.processes


@pytest.fixture
def connect_other(tmp_path):
    return partial(sqlite3.connect, tmp_path / "other.db")


@pytest.fixture
def other(connect_other):
    with closing(connect_other()) as connection:
        create_tables(connection)
        yield connection


@on_sqlite
def test_another_database_is_refused_until_it_adopts_the_name(
    db, connect, other, connect_other, cluster, client, topic, tmp_path, monkeypatch, capsys
):
    run = partial(relay, client, name=topic, until_idle=True)
    run(connect)
    send_all(other, topic, 2)
    with pytest.raises(InvalidRequest, match="outbox adopt"):
        run(connect_other)
    (tmp_path / f"{topic}.py").write_text("import sqlite3\ndef connect(): return sqlite3.connect('other.db')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    adopt = ["outbox", "adopt", topic, f"--connect={topic}:connect", "-b", cluster.bootstrap]
    assert main([*adopt, "--dry-run"]) == 0
    assert capsys.readouterr().out.count(".db") == 2, "it names both databases"
    assert run(connect) == 0
    assert main(adopt) == 0
    with pytest.raises(InvalidRequest, match=r"other\.db"):
        run(connect)
    assert run(connect_other) == 2


@pytest.mark.sweep(quick=2)
@pytest.mark.slow
def test_a_copy_takes_over_only_once_the_original_is_silent(url, db, connect, client, topic, request, monkeypatch):
    monkeypatch.setattr(ownership, "HEARTBEAT_SECONDS", 0.2)
    connect_copy = partial(
        open_url, f"{url}2" if "sqlite:" in url else request.getfixturevalue("server").new_database()
    )
    relay(client, connect, name=topic, until_idle=True)
    with closing(connect_copy()) as copy:
        create_tables(copy)
        copy.execute(f"insert into quorumlog_relay values {db.execute('select * from quorumlog_relay').fetchone()}")
        send_all(copy, topic, 2)
    with relaying(client, connect, topic), pytest.raises(InvalidRequest, match="copy"):
        relay(client, connect_copy, name=topic, until_idle=True)
    monkeypatch.setattr(ownership, "SILENCE_SECONDS", 0.2)
    assert relay(client, connect_copy, name=topic, until_idle=True) == 2


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@on_servers
def test_another_server_with_the_same_host_name_and_port_is_told_apart(db, connect, server):
    def identity():
        with connect() as connection:
            return run_blocking(ownership.identify(database_of(connection)))

    first = identity()
    assert identity() == first
    server.kill()
    server.start()
    assert identity() != first


@on_sqlite
def test_a_running_relay_follows_a_failover_at_once(db, connect, other, connect_other, client, topic, monkeypatch):
    monkeypatch.setattr(ownership, "SILENCE_SECONDS", 3600)
    connections = (one() for one in (connect, connect_other))
    with relaying(client, partial(next, connections), topic):
        send_all(db, topic, 1)
        until(lambda: not status(db).ready)
        db.backup(other)
        db.execute("drop table quorumlog_outbox")
        send_all(other, topic, 1)
        until(lambda: values(client, topic) == ["0", "0"], pause=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
def test_a_failover_that_a_pooler_hides_does_not_make_the_database_a_copy(url, db, connect, postgres, client, topic):
    with postgres.pooler(url) as pooled, relaying(client, partial(open_url, pooled), topic):
        send_all(db, topic, 1)
        until(lambda: not status(db).ready)
        with psycopg.connect(pooled, dbname="pgbouncer", autocommit=True) as admin:
            admin.execute("PAUSE")
            postgres.kill()
            postgres.start()
            admin.execute("RESUME")
        with connect() as new:
            send_all(new, topic, 1)
            identity = run_blocking(ownership.identify(database_of(new)))
        assert client._session.call(ownership.check_owner(client._client, topic, identity)).database == identity
        until(lambda: values(client, topic) == ["0", "0"], pause=0.1)


@on_sqlite
def test_the_receipts_of_release_0_4_name_the_owner(db, connect, other, connect_other, client, topic):
    db.execute("insert into quorumlog_relay values (1, 'first', '', 0, ?, 'abc')", [topic])
    send_all(db, topic, 2)
    client.topics.create(f"{topic}.outbox", partitions=1)
    with client.producer() as producer:
        producer.send(f"{topic}.outbox", json.dumps({"batch": "abc", "sent": [1]}), key="first")
        for _ in range(40):
            producer.send(f"{topic}.outbox", "not a receipt", key="stray")
    with pytest.raises(InvalidRequest, match="another database"):
        relay(client, connect_other, name=topic, until_idle=True)
    relay(client, connect, name=topic, until_idle=True)
    assert values(client, topic) == ["1"]


@on_sqlite
@pytest.mark.parametrize("side", ["database", "cluster"])
def test_going_back_in_time_is_logged_once(side, db, connect, other, client, topic, caplog):
    def send():
        send_all(db, topic, 1)
        relay(client, connect, name=topic, until_idle=True)

    send()
    db.backup(other)
    send()
    other.backup(db) if side == "database" else client.topics.delete(f"{topic}.outbox")
    send()
    send()
    [logged] = [one for one in caplog.records if one.levelname == "ERROR"]
    assert (f"the {side} has gone" in logged.message, logged.args[1]) == (True, 1 if side == "database" else 2)
