"""The tasks backend with real workers. It has backends on SQLite, PostgreSQL and MariaDB."""

import json
import subprocess
import sys
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from datetime import timedelta
from functools import partial
from importlib import import_module

import django
import psycopg
import pytest
from django.core.management import CommandError, call_command
from django.db import connections, transaction
from django.tasks import task_backends
from django.tasks.exceptions import InvalidTaskBackend, TaskResultDoesNotExist
from django.test import TestCase
from django.utils import timezone

from quorumlog import JSON, DeliveryFailed, InvalidRequest, Record, Reject, sql
from quorumlog.cli.main import main
from quorumlog.django import Backend, TaskAborted, database
from tests.client.sql.mariadb import MariaDB
from tests.client.sql.postgres import Postgres
from tests.harness.cluster import Cluster
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]
ALIASES = ("default", "postgres", "pooled", "mariadb")


@pytest.fixture(scope="module")
def postgres():
    with Postgres() as server:
        yield server


@pytest.fixture(scope="module")
def mariadb():
    with MariaDB() as server:
        yield server


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("site")


@pytest.fixture(scope="module", autouse=True)
def client(postgres, mariadb, folder):
    server = {"HOST": "127.0.0.1", "PORT": postgres.port, "USER": "test", "PASSWORD": postgres.password}
    databases = {
        "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{folder}/site.db", "OPTIONS": {"timeout": 30}},
        "postgres": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "CONN_MAX_AGE": None, **server},
    }
    databases["pooled"] = databases["postgres"] | {
        "NAME": postgres.new_database().rpartition("/")[2],
        "CONN_MAX_AGE": 0,
        "OPTIONS": {"pool": {"min_size": 1}},
    }
    databases["mariadb"] = server | {
        "ENGINE": "django.db.backends.mysql",
        "NAME": mariadb.new_database().rpartition("/")[2],
        "PORT": mariadb.port,
        "PASSWORD": mariadb.password,
    }
    backends = {
        alias: {
            "BACKEND": "quorumlog.django.Backend",
            "QUEUES": ["default", "other"],
            "OPTIONS": {"name": alias, "database": alias, "max_attempts": 2, "backoff": 0},
        }
        for alias in ALIASES
    }
    with Cluster(1, bare=True) as cluster, cluster.connect() as connected, pytest.MonkeyPatch.context() as patch:
        patch.setenv("TEST_SITE", json.dumps([databases, backends]))
        patch.setenv("TEST_SIGNALS", str(folder))
        patch.setenv("DJANGO_SETTINGS_MODULE", "tests.integrations.django.settings")
        patch.setenv("QUORUMLOG_BOOTSTRAP", cluster.bootstrap)
        django.setup()
        with pytest.raises(CommandError, match="migrate"):
            call_command("quorumlog_work")
        for alias in ALIASES:
            call_command("migrate", database=alias, verbosity=0)
        yield connected
        connections.close_all()
        connections["pooled"].close_pool()


@pytest.fixture
def tasks():
    return import_module("tests.integrations.django.tasks")


@contextmanager
def working(flags="", code=0):
    with subprocess.Popen([sys.executable, "-m", "django", "quorumlog_work", *flags.split()]) as process:
        try:
            yield process
        finally:
            process.terminate()
    assert process.returncode == code


def outcome(result):
    until(lambda: result.refresh() or result.is_finished, pause=0.1, seconds=90)
    return result.status, result.attempts, [error.exception_class for error in result.errors]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("alias", ALIASES[:2])
def test_tasks_follow_their_transaction_priority_and_time(alias, tasks, client):
    echo, awkward = tasks.echo.using(backend=alias), {"z": "\0\ud800%s'", "a": float("inf")}
    with transaction.atomic(using=alias):
        ranked = [echo.using(priority=priority).enqueue(1, **awkward) for priority in (-100, 0, 100)]
        with transaction.atomic(using=alias):
            dropped = echo.enqueue()
            transaction.set_rollback(True, using=alias)
        with pytest.raises(TypeError):
            echo.enqueue(object())
    assert sql.status(connections[alias]).ready == 3
    with working(f"--backend {alias} --until-idle 10m"):
        assert [outcome(one) for one in ranked] == [("SUCCESSFUL", 1, [])] * 3
        later = echo.using(run_after=timedelta(seconds=0.5), queue_name="other").enqueue()
        outcome(later)
    assert ranked[2].started_at < ranked[1].started_at < ranked[0].started_at
    assert later.started_at >= later.task.run_after >= ranked[0].finished_at + timedelta(seconds=0.5)
    assert echo.get_result(later.id).task == later.task
    assert repr(ranked[0].return_value) == repr([[1], awkward])
    for unknown in (dropped.id, "\0", 5):
        with pytest.raises(TaskResultDoesNotExist):
            echo.get_result(unknown)


def test_a_task_pauses_its_queue_from_a_child_process_and_loses_no_attempt(tasks):
    pausing = tasks.act.enqueue("pause", "pause", "pause without an end", "done")
    other = tasks.echo.enqueue()
    with working("--backend default --processes 1 --prefetch 2"):
        assert outcome(pausing) == ("SUCCESSFUL", 4, [InvalidRequest])
        assert outcome(other) == ("SUCCESSFUL", 1, [])
    assert other.started_at >= pausing.started_at + timedelta(seconds=0.9)


def test_failures_are_retried_recorded_and_redriven(tasks, client, folder):
    results = task_backends["default"].results
    client.topics.create("small", configs={"max.message.bytes": 2000})
    retried, failed = tasks.act.enqueue("exit", "done"), tasks.act.enqueue("raise", "send", "redriven")
    rejected, foreign = tasks.act.using(queue_name="other").enqueue("reject"), tasks.echo.enqueue(f"{folder}/made")
    results.filter(id=foreign.id).update(task_path="os.mkdir")
    unstorable = tasks.act.using(queue_name="other").enqueue("return an object", "done")
    with working("--backend default -j 2"):
        assert outcome(unstorable) == ("FAILED", 1, [TypeError])
        assert outcome(retried) == ("SUCCESSFUL", 2, [SystemExit])
        assert outcome(failed) == ("FAILED", 2, [OSError, DeliveryFailed])
        assert outcome(rejected) == ("FAILED", 1, [Reject])
        until(lambda: client.queues.describe("default.default.dead.results").totals.get("acked") == 2, pause=0.1)
        assert (results.get(id=foreign.id).status, len(results.get(id=foreign.id).errors)) == ("FAILED", 2)
        with client.producer() as producer:  # as after a lost ack
            producer.send("default.default", json.dumps({"id": retried.id, "backend": "default"}), priority=200)
        assert client.queues.redrive("default.default") == 2
        until(lambda: failed.refresh() or failed.status == "SUCCESSFUL", pause=0.1)
    assert (folder / retried.id).read_text().split() == ["READY", "RUNNING", "RUNNING", "SUCCESSFUL"]
    assert outcome(unstorable) == ("FAILED", 1, [TypeError])
    assert not (folder / "made").exists()


@pytest.mark.sweep(quick=0)
def test_a_result_that_mysql_refuses_fails_only_its_task(tasks):
    act = tasks.act.using(backend="mariadb")
    large, loud = act.enqueue("return too much", "done"), act.enqueue("raise too much", "list connections")
    with working("--backend mariadb"):
        assert outcome(large) == ("FAILED", 1, [TaskAborted])
        assert outcome(loud) == ("SUCCESSFUL", 2, [OSError])
    assert loud.return_value == []


def test_a_crash_or_time_limit_costs_one_attempt(tasks):
    result = tasks.act.enqueue("crash", "hang")
    with working("--backend default --processes 1 --time-limit 4s"):
        assert outcome(result) == ("FAILED", 2, [TaskAborted, TaskAborted])


def test_a_task_fails_when_its_last_attempt_kills_the_whole_worker(tasks):
    result = tasks.act.enqueue("crash", "crash")
    for _ in range(2):
        with working("--backend default", code=-9) as worker:
            worker.wait()
    with working("--backend default"):
        assert outcome(result) == ("FAILED", 2, [TaskAborted, TaskAborted])


def test_a_worker_fails_if_its_relay_cannot_start(request):
    connections["default"].cursor().execute("drop view quorumlog_format")
    request.addfinalizer(lambda: sql.create_tables(connections["default"]))
    with pytest.raises(CommandError, match="migrate"):
        call_command("quorumlog_work", "--backend=default")


def test_a_database_restart_costs_no_attempt(tasks, postgres, client):
    echo, queue = tasks.echo.using(backend="postgres"), "postgres.default"
    with working("--backend postgres"):
        outcome(echo.enqueue())
        client.queues.alter(queue, max_running=0)
        waiting = echo.enqueue()
        until(lambda: not sql.status(connections["postgres"]).ready)
        connections.close_all()
        connections["pooled"].close_pool()
        postgres.kill()
        client.queues.alter(queue, max_running=None)
        until(lambda: client.queues.describe(queue).delayed)
        postgres.start()
        assert outcome(waiting) == outcome(echo.enqueue()) == ("SUCCESSFUL", 1, [])


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("alias", ["postgres", "pooled"])
def test_a_read_only_moment_costs_no_attempt(alias, tasks, postgres, client, tmp_path):
    name, queue, gate = connections[alias].settings_dict["NAME"], f"{alias}.default", tmp_path / "gate"
    results = [tasks.wait_and_write.using(backend=alias).enqueue(str(gate), alias) for _ in range(2)]
    with working(f"--backend {alias} -j 3"), psycopg.connect(postgres.url("template1"), autocommit=True) as admin:
        until(lambda: all(one.refresh() or one.status == "RUNNING" for one in results), pause=0.1, seconds=60)
        client.queues.alter(queue, max_running=0, max_attempts=1)
        results.append(tasks.echo.using(backend=alias).enqueue())
        until(lambda: client.queues.describe(queue).ready, pause=0.1)
        admin.execute(f"alter database {name} set default_transaction_read_only = on")
        others = [name, connections[alias].connection.info.backend_pid]
        admin.execute("select pg_terminate_backend(pid) from pg_stat_activity where datname = %s and pid <> %s", others)
        gate.touch()
        client.queues.alter(queue, max_running=None)
        until(lambda: client.queues.describe(queue).delayed, pause=0.1)
        admin.execute(f"alter database {name} reset default_transaction_read_only")
        assert [outcome(one)[0] for one in results] == ["SUCCESSFUL"] * 3


@pytest.mark.parametrize(("alias", "statement"), [("postgres", "select pg_sleep(60)"), ("mariadb", "select sleep(60)")])
def test_a_silent_connection_is_given_up(alias, statement, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(database, "ANSWER_SECONDS", 0.1)
        with pytest.raises(database.Outage), database.writing(alias) as connection:
            connection.cursor().execute(statement)
    with database.writing(alias):
        assert not task_backends[alias].results.filter(id="")


@pytest.mark.parametrize("alias", ["default", "postgres", "mariadb"])
def test_only_tasks_without_a_job_fail_and_are_sent_again(alias, tasks, client):
    backend, echo, queue = task_backends[alias], tasks.echo.using(backend=alias), f"{alias}.default"
    backend.create_queue(client, "default")
    watcher = import_module("quorumlog.django.lost").LostTasks(client, backend, "default")
    relay = partial(sql.relay, client, partial(database.connect_unpooled, alias), name=alias, until_idle=True)

    def failed():
        watcher.check()
        watcher.check()
        return [one for one in results if one.refresh() or one.is_finished]

    results = [lost := echo.enqueue(), echo.using(run_after=timedelta(days=1)).enqueue()]
    assert not failed(), "in the outbox"
    with client.producer(transactional_id="other") as producer, producer.transaction() as blocking:
        producer.send(queue, "in the way").result()
        relay()
        assert not failed(), "behind an open transaction"
        blocking.abort()
    assert not failed(), "queued"
    with client.worker(queue) as worker:
        job = worker.get()
        assert not failed(), "leased"
        job.nack(delay="1h").result()
    assert not failed(), "waiting for a retry"
    client.queues.purge(queue, retrying=True)
    results.append(echo.enqueue())
    assert until(failed, pause=0.1) == [lost]
    for flag, waiting in (("--queue=other", 1), ("--since=1h", 2), ("--queue=default", 2)):
        call_command("quorumlog_resend", f"--backend={alias}", flag)
        assert sql.status(connections[alias]).ready == waiting
    relay()
    with client.worker(queue, value_codec=JSON) as worker:
        for _ in range(2):
            with worker.get() as job:
                import_module("quorumlog.django.attempts").run_task(job)
    assert outcome(lost) == ("SUCCESSFUL", 1, [TaskAborted])


def test_a_started_task_without_a_job_fails_only_once_it_has_stopped(tasks, client, monkeypatch):
    backend, module = task_backends["default"], import_module("quorumlog.django.running")
    monkeypatch.setattr(module, "TOUCH_SECONDS", 0.05)
    backend.create_queue(client, "default")
    watcher = import_module("quorumlog.django.lost").LostTasks(client, backend, "default")
    row = backend.results.filter(id=(result := tasks.echo.enqueue()).id)
    row.update(status="RUNNING", last_attempted_at=timezone.now())
    connections["default"].cursor().execute("delete from quorumlog_outbox where due_ms = 0")
    with module.running("default", result.id):
        for _ in range(6):
            watcher.check()
            before = row.filter(last_attempted_at=row.get(status="RUNNING").last_attempted_at)
            until(lambda before=before: not before.exists())
    until(lambda: watcher.check() or row.get().status == "FAILED")


@pytest.mark.sweep(quick=0)
def test_a_worker_shows_what_either_side_has_lost(tasks, client, tmp_path):
    backend, echo = task_backends["mariadb"], tasks.echo.using(backend="mariadb")
    backend.create_queue(client, "default")
    assert main(["backup", "create", str(tmp_path)]) == 0
    without_job = echo.enqueue()
    sql.relay(client, partial(database.connect_unpooled, "mariadb"), name="mariadb", until_idle=True)
    client.queues.delete("mariadb.default")
    assert main(["backup", "restore", str(tmp_path), "--queue", "mariadb.default"]) == 0
    backend.results.filter(id=echo.using(queue_name="other").enqueue().id).delete()
    with working("--backend mariadb"):
        assert outcome(without_job) == ("FAILED", 0, [TaskAborted])
        until(lambda: client.queues.describe("mariadb.other").dead, pause=0.2, seconds=60)
    assert "quorumlog_resend" in without_job.errors[0].traceback


def test_a_second_site_with_the_same_name_takes_and_changes_nothing(tasks, client, monkeypatch):
    first, second = task_backends["default"], task_backends["postgres"]
    first.create_queue(client, "default")
    waiting = tasks.echo.enqueue()
    sql.relay(client, partial(database.connect_unpooled, "default"), name="default", until_idle=True)
    with monkeypatch.context() as patch:
        patch.setattr(second, "name", "default")
        patch.setattr(second, "_settings", {"max_attempts": 9})
        with pytest.raises(CommandError, match="quorumlog_adopt"):
            call_command("quorumlog_work", "--backend=postgres")
        assert ((queue := client.queues.describe("default.default")).ready, queue.max_attempts) == (1, 2)
        call_command("quorumlog_adopt", "--backend=postgres", "--dry-run")
        with working("--backend default", code=1) as worker:
            assert outcome(waiting) == ("SUCCESSFUL", 1, [])
            call_command("quorumlog_adopt", "--backend=postgres")
            worker.wait()
    call_command("quorumlog_adopt", "--backend=default")


def test_a_worker_prunes_only_old_finished_results(tasks, folder):
    results, long_ago = task_backends["postgres"].results, timezone.now() - timedelta(days=15)
    echo = tasks.echo.using(backend="postgres", run_after=timezone.now() + timedelta(days=1))
    old, recent, waiting = ids = [echo.enqueue().id for _ in range(3)]
    results.update(enqueued_at=long_ago)
    results.filter(id=old).update(status="SUCCESSFUL", finished_at=long_ago)
    results.filter(id=recent).update(status="FAILED", finished_at=timezone.now())
    with working("--backend postgres --until-idle 1s") as worker:
        worker.wait()
    assert set(results.in_bulk(ids)) == {recent, waiting}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("alias", ["default", "postgres", "mariadb"])
def test_a_failed_tasks_result_stays_while_it_can_be_redriven_or_sent_again(tasks, client, alias):
    def kept():
        import_module("quorumlog.django.pruning").prune_results(client, backend)
        return set(backend.results.in_bulk([failed.id, lost.id]))

    backend = task_backends[alias]
    queue = backend.queue_of("default")
    failed, lost = (tasks.act.using(backend=alias).enqueue(step) for step in ("reject", "done"))
    with working(f"--backend {alias}"):
        assert (outcome(failed)[0], outcome(lost)[0]) == ("FAILED", "SUCCESSFUL")
        until(lambda: client.queues.describe(f"{queue}.dead").ready, pause=0.1)
    error = {"exception_class_path": "quorumlog.django.TaskAborted", "traceback": "TaskAborted: JOB_LOST: it is gone"}
    backend.results.filter(id=lost.id).update(status="FAILED", errors=[error])
    backend.results.filter(id__in=[failed.id, lost.id]).update(finished_at=timezone.now() - timedelta(days=15))
    assert kept() == {failed.id, lost.id}
    assert client.queues.redrive(queue)
    assert kept() == {failed.id, lost.id}
    client.queues.purge(queue)
    assert kept() == {lost.id}
    backend.results.filter(id=lost.id).delete()


def test_results_may_be_kept_for_longer_than_the_calendar(client):
    backend = Backend("default", {"OPTIONS": {"name": "default", "keep_results": "1e12s"}})
    assert not backend.expired_results.exists()


def test_changed_options_reach_the_queue_but_do_not_resume_it(client):
    for attempts in (3, 4):
        options = {"name": "limited", "max_attempts": attempts, "rate": "5/s", "max_running": 2}
        Backend("limited", {"OPTIONS": options}).create_queue(client, "default")
        queue = client.queues.describe("limited.default")
        assert (queue.max_attempts, queue.rate, queue.max_running) == (attempts, "5/s", 2 if attempts == 3 else 0)
        client.queues.alter(queue.name, max_running=0)


def test_an_argument_of_a_task_is_its_key_in_a_fair_queue(tasks):
    options = {"name": "fair", "fair_by": "key", "key_argument": "tenant"}
    backend = Backend("default", {"OPTIONS": options})
    with transaction.atomic(), connections["default"].cursor() as cursor:
        backend.enqueue(tasks.report, [7], {})
        backend.enqueue(tasks.report, [], {"tenant": "acme"})
        backend.enqueue(tasks.report, [], {})
        backend.enqueue(tasks.echo, [], {"tenant": 8})
        backend.enqueue(tasks.echo, [9], {})
        with pytest.raises(InvalidRequest, match="tenant"):
            backend.enqueue(tasks.report, [{"id": 7}], {})
        cursor.execute("select key from quorumlog_outbox where topic = 'fair.default' order by number")
        assert [key for (key,) in cursor.fetchall()] == [b"7", b"acme", b"public", b"8", None]
        transaction.set_rollback(True)


def test_mistakes_in_the_settings_are_named(monkeypatch):
    for options, named in [
        ({}, "name"),
        ({"retries": 1}, "retries"),
        ({"name": "a", "lease": "soon"}, "lease"),
        ({"name": "a", "fair_by": "key"}, "key_argument"),
    ]:
        with pytest.raises(InvalidTaskBackend, match=named):
            Backend("default", {"OPTIONS": options})
    with pytest.raises(CommandError, match="typo"):
        call_command("quorumlog_work", "--queue=typo")
    monkeypatch.setattr(connections["default"], "vendor", "oracle")
    with pytest.raises(CommandError, match="oracle"):
        call_command("check")


def test_the_model_matches_its_migration_and_survives_a_dump(tasks, folder):
    call_command("makemigrations", check=True)
    tasks.echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue("5", a=None)
    rows = task_backends["default"].results.order_by("id").values("args", "kwargs", "errors", "return_value")
    before = list(rows.all())
    call_command("dumpdata", output=f"{folder}/dump.json")
    call_command("loaddata", f"{folder}/dump.json")
    assert list(rows) == before


@pytest.mark.parametrize("alias", ALIASES)
def test_the_inbox_needs_an_atomic_block(alias):
    db = django.db.connection if alias == "default" else connections[alias]
    record = Record("orders", 0, 0, 0.0, None, b"", (), 1)
    with pytest.raises(InvalidRequest, match="atomic"):
        sql.first_time(db, record, name="billing")
    with transaction.atomic(using=alias):
        assert [sql.first_time(db, record, name="billing") for _ in range(2)] == [True, False]


@pytest.mark.parametrize("in_test_case", [False, True])
def test_an_atomic_block_that_is_rolled_back_fails_its_job(client, in_test_case):
    queue = client.queues.create(f"bookings-{in_test_case}", backoff=0).name
    with client.producer() as producer:
        producer.send(queue, "v")
    with client.worker(queue) as worker, ExitStack() as blocks:
        if in_test_case:
            blocks.callback(TestCase._rollback_atomics, TestCase._enter_atomics())
        for outcome in pytest.raises(InvalidRequest), nullcontext():
            with outcome, worker.get() as job, transaction.atomic():
                assert sql.first_time(django.db.connection, job, name="billing")
                transaction.set_rollback(job.attempt == 1)
    assert client.queues.describe(queue).totals == {"acked": 1, "retried": 1}


def test_an_implicit_commit_in_an_atomic_block_loses_no_job(client):
    db, runs = connections["mariadb"], []
    client.queues.create("imports", backoff=0)
    with client.producer() as producer:
        producer.send("imports", "v")
    with client.worker("imports") as worker:
        for _ in range(2):
            with suppress(TimeoutError), worker.get() as job, transaction.atomic(using="mariadb"):
                runs.append(sql.first_time(db, job, name="import"))
                db.cursor().execute(f"create table staging_{job.attempt} (number integer)")
                raise TimeoutError
    assert runs == [True, True]
