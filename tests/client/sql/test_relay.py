import itertools
import json
import random
import sqlite3
import sys
import time
from contextlib import ExitStack

import pytest
from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider

from quorumlog import Acl, NotAuthorized
from quorumlog.aio.sql import publisher, store
from quorumlog.aio.sql.drivers import database_of, run_blocking
from quorumlog.cli.main import main
from quorumlog.sql import relay, status
from tests.client.sql.helpers import gauges_of, on_sqlite, path_of, records, relaying, send, send_all, values
from tests.client.sql.libraries import LIBRARIES
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = pytest.mark.processes


@pytest.mark.slow
@on_sqlite
@pytest.mark.parametrize("fault", ["lost commit", "lost answer", "takeover", "takeover under another name"])
def test_a_fault_at_any_commit_loses_and_repeats_nothing(fault, url, db, connect, client, topic, monkeypatch):
    monkeypatch.setattr(store, "LEASE_SECONDS", 0)
    monkeypatch.setattr("quorumlog.aio.sql.relaying.YIELD_SECONDS", 0)
    monkeypatch.setattr(store, "monotonic", lambda: 0)  # no renewals, so that the commits are always the same

    class Faulty(sqlite3.Connection):
        def commit(self):
            if not self.in_transaction or next(commits) != step:
                return super().commit()
            self.rollback() if fault in ("lost commit", "takeover under another name") else super().commit()
            if fault.startswith("takeover"):
                relay(client, connect, name=topic if fault == "takeover" else f"{topic}-new", until_idle=True)
            if fault != "takeover":  # else it goes on, as after a long pause
                raise sqlite3.OperationalError("disk I/O error")
            return None

    wanted = []
    for step in range(6):  # the lease, the recovery, and both ends of two batches
        commits = itertools.count()
        wanted += send_all(db, topic, 4, key="k")
        relay(client, lambda: sqlite3.connect(path_of(url), factory=Faulty), name=topic, batch_size=2, until_idle=True)
        assert next(commits) > step
        assert values(client, topic) == wanted


@pytest.mark.sweep(quick=2)
def test_a_standby_takes_over_and_delayed_rows_wait(db, connect, client, topic):
    with ExitStack() as standby:
        with relaying(client, connect, topic):
            wanted = send_all(db, topic, 3)
            until(lambda: not status(db).ready)
            standby.enter_context(relaying(client, connect, topic))
        wanted += send_all(db, topic, 1, at=(due := time.time() + 0.3))
        until(lambda: values(client, topic) == wanted, pause=0.1)
    assert records(client, topic)[-1].timestamp >= due
    assert status(db).relay is None


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql", "mysql"], indirect=True)
def test_a_row_that_commits_late_is_not_skipped(db, connect, client, topic):
    with connect() as slow, relaying(client, connect, topic):
        send(slow, topic, "late")
        send_all(db, topic, 1)
        until(lambda: not status(db).ready)
        slow.commit()
        until(lambda: not status(db).ready)
    assert values(client, topic) == ["0", "late"]


@pytest.mark.slow
@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize(
    ("url", "batch_size", "size"),
    dict.fromkeys(
        [("sqlite", 2, 5000), ("postgresql", 100, 5000), ("mysql", 100, 1_500_000)]
        + [(kind, *sizes) for kind in LIBRARIES for sizes in ((2, 5000), (100, 5000), (100, 1_500_000))]
    ),
    indirect=["url"],
)
def test_a_large_row_holds_back_only_its_topic_and_key(batch_size, size, db, connect, client, name):
    client.topics.create(name, partitions=1, configs={"max.message.bytes": 2000})
    client.topics.create(other := f"{name}-other")
    for value in ("a1", "a2".ljust(size), "b1", "a3", "-1".ljust(size), "-2", "a4", "b2"):
        send(db, name, value, key=value[0].strip("-") or None)
    send_all(db, other, 1, key="a")
    for _ in range(2):
        relay(client, connect, name=name, batch_size=batch_size, until_idle=True)
        assert (values(client, name), values(client, other)) == (["a1", "b1", "-2", "b2"], ["0"])
        assert (status(db).refused, status(db).held_back) == (2, 2)
    client.topics.alter(name, set={"max.message.bytes": 2 * size})
    send(db, name, "a5", key="a")
    db.commit()
    relay(client, connect, name=name, batch_size=batch_size, until_idle=True)
    assert [one.strip() for one in values(client, name)[4:]] == ["a2", "a3", "-1", "a4", "a5"]


@pytest.mark.slow
@on_sqlite
def test_a_running_relay_follows_changes_of_a_topic(db, connect, client, topic):
    changing = f"{topic}-changing"

    def send_to_both(refused):
        send(db, changing, "keyless")
        send(db, changing, "keyed", key="k")
        send_all(db, topic, 1)
        until(lambda: not status(db).ready)
        assert [one.topic for one in status(db).errors] == [changing] * refused

    with relaying(client, connect, topic):
        for again in (True, False):
            send_to_both(refused=2)
            client.topics.create(changing, partitions=1)
            until(lambda: not status(db).refused)
            assert sorted(values(client, changing)) == ["keyed", "keyless"]
            if again:
                client.topics.delete(changing)
        client.topics.alter(changing, set={"cleanup.policy": "compact"})
        send_to_both(refused=1)
    assert values(client, topic) == ["0"] * 3


@on_sqlite
def test_retrying_the_rows_of_one_key_takes_linear_work(db):
    send_all(db, "missing", 1000, key="k")
    db.execute("update quorumlog_outbox set due_ms = null")
    rows, steps = store.Store(database_of(db), "shop", "owner"), []
    run_blocking(rows.acquire())
    db.set_progress_handler(lambda: steps.append(1), 1000)
    assert len(run_blocking(rows.take_held("missing", 0, 1000)).rows) == 1000
    assert len(steps) < 300, "SQLite's instructions for each row"


@on_sqlite
def test_a_full_queue_takes_rows_in_order_as_it_drains(db, connect, client, topic):
    client.queues.create(queue := f"{topic}-queue", max_length=7)
    wanted, others = send_all(db, queue, 30, key="k"), send_all(db, topic, 3, key="k")
    assert relay(client, connect, name=topic, until_idle=True) == 7 + 3
    assert values(client, topic) == others
    with relaying(client, connect, topic), client.worker(queue, value_codec=str) as worker:
        for value in wanted:
            job = worker.get(timeout=30)
            assert job.value == value
            job.ack()


@pytest.mark.slow
@on_sqlite
@pytest.mark.parametrize("damage", ["headers = '[1'", "topic = 'a b'", "topic = '__cluster'", "value = 5"])
def test_deleting_a_damaged_row_frees_its_key(damage, db, connect, client, topic):
    send_all(db, topic, 1, key="k")
    db.execute(f"update quorumlog_outbox set {damage}")
    send(db, topic, "behind", key="k")
    send_all(db, topic, 1)
    with relaying(client, connect, topic):
        [refused] = until(lambda: status(db).errors)
        with db:
            db.execute("delete from quorumlog_outbox where id = ?", [refused.id])
        until(lambda: not status(db).held_back)
    assert values(client, topic) == ["0", "behind"]


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
@on_sqlite
def test_a_backlog_moves_under_a_quota_that_no_full_batch_fits(db, connect, client, topic, monkeypatch, request):
    monkeypatch.setattr(publisher, "TIMEOUT_SECONDS", 4)
    wanted = [random.randbytes(80_000) for _ in range(100)]
    for value in wanted:
        send(db, topic, value)
    db.commit()
    client.quotas.set(None, produce_bytes=800_000)
    request.addfinalizer(lambda: client.quotas.delete(None))
    with relaying(client, connect, topic):
        until(lambda: status(db).ready < len(wanted), pause=0.2, seconds=60)
        client.quotas.set(None, produce_bytes=10**9)
        until(lambda: not status(db).ready, pause=0.2, seconds=60)
    assert [record.value for record in records(client, topic)] == wanted


@pytest.mark.slow
@on_sqlite
def test_a_forbidden_topic_holds_back_no_other(db, connect):
    with Cluster(1, bare=True) as cluster:
        with cluster.connect() as client:
            for user in ("admin", "relay"):
                client.users.create(user, "correct horse")
            for topic in ("readable", "hidden", "shop.orders"):
                client.topics.create(topic, partitions=1)
                send_all(db, topic, 2, key="k")
            client.acls.add(Acl.for_role("relay", "reader", "topic", "readable"))
            client.acls.add(Acl.for_role("relay", "reader", "topic", "shop.outbox"))
            client.acls.add(Acl.for_role("relay", "writer", None, "shop.", prefixed=True))
            client.acls.enable("admin")
        cluster.log_in("relay", "correct horse")
        with cluster.connect() as client:
            with pytest.raises(NotAuthorized):
                relay(client, connect, name="other", until_idle=True)
            assert relay(client, connect, name="shop", until_idle=True) == 2
    assert [one.topic for one in status(db).errors] == ["readable", "hidden"]


@on_sqlite
def test_the_trace_continues_and_refused_rows_are_measured(db, connect, client, topic, monkeypatch):
    reader, tracers = InMemoryMetricReader(), TracerProvider()
    meters = MeterProvider([reader])
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: tracers)
    monkeypatch.setattr(metrics, "get_meter_provider", lambda: meters)
    with tracers.get_tracer("test").start_as_current_span("request") as span:
        send_all(db, topic, 1)
    send_all(db, "missing", 3, key="k")
    with tracers.get_tracer("test").start_as_current_span("relay"):
        relay(client, connect, name=topic, until_idle=True)
    assert b"%032x" % span.context.trace_id in dict(records(client, topic)[0].headers)["ql.traceparent"]

    with relaying(client, connect, topic):
        until(lambda: len(gauges_of(reader, topic)) == 5)
        found = gauges_of(reader, topic)
    assert found.pop("quorumlog.outbox.oldest_age") > 0
    assert found == {"ready": 0, "delayed": 0, "refused": 1, "held_back": 2}
    assert gauges_of(reader, topic) == {}


@on_sqlite
@pytest.mark.parametrize("function", ["def connect(): return sqlite3", "async def connect(): return await aiosqlite"])
def test_the_commands(function, db, cluster, client, topic, tmp_path, monkeypatch, capsys):
    (tmp_path / f"{topic}.py").write_text(f"import aiosqlite, sqlite3\n{function}.connect('test.db')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    source = f"--connect={topic}:connect"
    refused = send(db, "missing", "x", key="\x1b[2J")
    wanted = send_all(db, topic, 2)
    assert (main(["outbox", "status", source]), "no relay" in capsys.readouterr().err) == (0, True)
    assert main(["outbox", "relay", topic, source, "--until-idle", "--keep-sent=2d", "-b", cluster.bootstrap]) == 0
    assert values(client, topic) == wanted
    assert main(["outbox", "status", source]) == 0
    assert refused in (printed := capsys.readouterr().out)
    assert "\x1b" not in printed
    assert main(["outbox", "status", source, "--output", "json"]) == 0
    assert [one["id"] for one in json.loads(capsys.readouterr().out)["errors"]] == [refused]
    db.execute("update quorumlog_sent set sent_ms = sent_ms - 30 * 60000")
    db.commit()
    for keep, expired in (("10min", 2), ("1h", 0), ("none", 0)):
        assert main(["outbox", "relay", topic, source, f"--keep-sent={keep}", "--dry-run"]) == 0
        assert f" {expired} " in capsys.readouterr().out
    for since, ready in (("2100-01-01T09:00Z", 0), ("1h", 2)):
        assert (main(["outbox", "resend", source, "--since", since]), status(db).ready) == (0, ready)
    (tmp_path / "test.db").write_text("not a database")
    assert main(["outbox", "status", source]) == 1
