"""A bad job harms only itself, with real workers."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

import quorumlog
from quorumlog.cli import main as cli
from tests.client.queues.jobs import dead_letters, errors, send, take
from tests.harness.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as started:
        yield started


def in_job_block(cluster, client, name, error):
    with client.worker(name) as worker, next(worker):
        raise error


def in_worker_block(cluster, client, name, error):
    with client.worker(name) as worker:
        next(worker)
        raise error


def before_close(cluster, client, name, error):
    with closing(client.worker(name)) as worker:
        next(worker)
        raise error


def in_client_block(cluster, client, name, error):
    with cluster.connect() as own:
        next(own.worker(name))
        raise error


def in_asyncio_client_block(cluster, client, name, error):
    async def main():
        async with quorumlog.aio.connect(cluster.bootstrap) as own:
            await own.worker(name).get()
            raise error

    asyncio.run(main())


def after_stop(cluster, client, name, error):
    with client.worker(name) as worker, next(worker):
        worker.stop()
        raise error


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("run", [in_job_block, in_worker_block, before_close, in_client_block, in_asyncio_client_block])
def test_a_job_that_keeps_exiting_runs_out_of_attempts(cluster, client, name, run):
    client.queues.create(name, max_attempts=1)
    send(client, name, b"bad", b"good")
    for how, error in ((run, SystemExit), (run, KeyboardInterrupt), (after_stop, SystemExit), (run, SystemExit)):
        assert not client.queues.describe(name).totals
        with pytest.raises(error):
            how(cluster, client, name, error(2))
    assert take(client, name, 1) == [b"good"]
    assert b"SystemExit(2)" in dict(dead_letters(client, name, 1)[0].headers)["ql-dead-error"]


def test_a_job_that_keeps_timing_out_runs_out_of_attempts(cluster, client, name):
    client.queues.create(name, max_attempts=2, backoff=0)
    send(client, name, b"hangs", b"fine")

    async def hang(job):
        with job:
            await asyncio.Event().wait()

    async def main():
        async with quorumlog.aio.connect(cluster.bootstrap) as own, own.worker(name) as worker:
            for attempt in (1, 1, 2):
                job = await worker.get()
                assert job.attempt == attempt
                with suppress(TimeoutError):
                    await asyncio.wait_for(hang(job), 0.01)
            assert (await worker.get()).value == b"fine"

    asyncio.run(main())


@pytest.mark.parametrize("stopped", [False, True])
def test_an_idle_worker_gets_the_jobs_that_a_busy_one_has_not_started(client, name, stopped):
    client.queues.create(name, partitions=3)
    for partition in range(3):
        send(client, name, b"a", b"b", partition=partition)
    with client.worker(name, prefetch=5) as busy:
        with next(busy):
            while client.queues.describe(name).leased < 6:
                pass
            if stopped:
                busy.stop()
            send(client, name, b"c")
            assert len(take(client, name, 6)) == 6
        send(client, name, b"d")
        assert stopped or next(busy).value == b"d"


@pytest.mark.sweep(quick=0)
def test_a_command_that_kills_its_worker_takes_no_other_job_along(cluster, client, name):
    client.queues.create(name, partitions=2, max_attempts=2)
    send(client, name, b"bad", b"1", b"2", partition=0)
    send(client, name, b"3", b"4", b"5", partition=1)
    script = 'if [ "$(cat)" = bad ]; then kill -9 $PPID; else sleep 0.2; fi'
    work = [sys.executable, "-m", "quorumlog", "work", name, "-b", cluster.bootstrap, "-j", "3", "--until-idle", "3s"]
    codes = [subprocess.run([*work, "--", "sh", "-c", script], check=False).returncode for _ in range(3)]
    assert codes == [-9, -9, 0]
    assert [letter.value for letter in dead_letters(client, name, 1)] == [b"bad"]
    assert client.queues.describe(name).totals["acked"] == 5


@pytest.fixture(params=["inline", "threads", "asyncio"])
def serve(request, cluster, client, name):
    """`Worker.run` in each of its forms, on a queue with two attempts."""
    client.queues.create(name, max_attempts=2, backoff=0)

    async def main(handler):
        async with quorumlog.aio.connect(cluster.bootstrap) as own, own.worker(name) as worker:
            await worker.run(handler, concurrency=2)

    def serve(handler):
        if request.param == "asyncio":
            return asyncio.run(main(handler))
        with client.worker(name) as worker:
            return worker.run(handler, concurrency=1 if request.param == "inline" else 2)

    return serve


def test_run_keeps_the_traceback_and_settles_its_job_after_a_signal(client, name, serve):
    def descend(depth):
        return descend(depth - 1) if depth else 1 / 0

    def handle(job):
        if job.attempt == 2:
            signal.raise_signal(signal.SIGTERM)
        descend(200)

    send(client, name, b"bad")
    with pytest.raises(quorumlog.InvalidRequest, match="not done"):
        serve(lambda job: (yield))
    with pytest.raises(SystemExit):
        serve(lambda job: sys.exit(1) if job.attempt == 1 else job.release())  # another thread may get the retry
    heard = []
    before = signal.signal(signal.SIGTERM, own := lambda number, _: heard.append(number))
    try:
        serve(handle)
    finally:
        after = signal.signal(signal.SIGTERM, before)
    assert (heard, after) == ([signal.SIGTERM], own)
    summary, _, outermost, *_, innermost = errors(client, name, 1)[b"bad"].splitlines()
    assert summary.startswith("ZeroDivisionError")
    assert (outermost.split()[-1], innermost.split()[-1]) == ("handle", "descend")


def test_run_answers_a_request_with_its_result_or_error(client, name):
    def handle(job):
        if job.value == "refused":
            raise quorumlog.Reject("not for sale")
        return {"book": {"price": 12}, "odd": object()}[job.value]

    client.queues.create(name)
    with ThreadPoolExecutor() as pool, client.worker(name, value_codec=quorumlog.JSON) as worker:
        running = pool.submit(worker.run, handle)
        assert client.request(name, "book", value_codec=quorumlog.JSON).value == {"price": 12}
        for value, told in (("pen", "KeyError"), ("refused", "not for sale"), ("odd", "cannot be sent")):
            with pytest.raises(quorumlog.RequestFailed, match=told) as caught:
                client.request(name, value, value_codec=quorumlog.JSON)
            assert "Traceback" not in str(caught.value)
        worker.stop()
        running.result()
    assert len(dead_letters(client, name, 3)) == 3


def test_a_rejection_outside_run_leaves_the_reply_to_the_program(client, name):
    client.queues.create(name)
    with ThreadPoolExecutor() as pool, client.worker(name) as worker:
        asking = pool.submit(client.request, name, b"pen")
        job = worker.get(timeout=30)
        job.reject("not for sale").result()
        job.reply(b"sorry")
        assert asking.result().value == b"sorry"


def test_stuck_threads_are_replaced_up_to_a_limit(client, name, monkeypatch):
    monkeypatch.setattr("quorumlog.sync.job_threads.SPARE_THREADS", 0)
    client.queues.create(name, max_attempts=2, backoff=0)
    send(client, name, b"hangs")
    ended = threading.Event()
    with client.worker(name) as worker:
        with pytest.raises(quorumlog.Fatal, match="2 handlers"):
            worker.run(lambda job: ended.wait(), time_limit=0.01)
        ended.set()
    assert "time limit" in errors(client, name, 1)[b"hangs"]


def test_a_handler_that_swallows_its_cancellation_is_not_acked(cluster, client, name):
    client.queues.create(name, max_attempts=1)
    send(client, name, b"a", b"b")

    async def main(time_limit):
        async def handle(job):
            started.append(job)
            if len(started) == 2:
                (worker.stop if time_limit else running.cancel)()
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

        started = []
        async with quorumlog.aio.connect(cluster.bootstrap) as own, own.worker(name) as worker:
            running = asyncio.ensure_future(worker.run(handle, concurrency=2, time_limit=time_limit))
            await running

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main(None))
    asyncio.run(main(0.01))
    assert all("time limit" in error for error in errors(client, name, 2).values())


def test_work_records_why_a_command_or_handler_failed(cluster, client, name, tmp_path, monkeypatch):
    def work(*words):
        return cli.main(["work", name, "-b", cluster.bootstrap, "-n", "1", *words])

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("quorumlog.cli.job_command.DRAIN_SECONDS", None)
    (tmp_path / "failing_tasks.py").write_text("async def fail(job): raise OSError('no disk')")
    client.queues.create(name, max_attempts=1)
    send(client, name, b"1", b"2", b"3", headers={"trace-id": "$(x)", "a=b": b"\0"})
    assert {work("--handler", wrong) for wrong in ("failing_tasks", "failing_tasks:typo", "no_tasks:fail")} == {2}
    assert work("--keep-stderr", "--", "sh", "-c", 'echo "$QUORUMLOG_JOB_HEADER_TRACE_ID" >&2; exit 1') == 0
    assert work("--time-limit", "10ms", "--", "sleep", "600") == 0
    assert work("--handler", "failing_tasks:fail") == 0
    found = errors(client, name, 3)
    assert found[b"1"] == "exit code 1\n$(x)"
    assert "time limit" in found[b"2"]
    assert "failing_tasks.py:1 in fail" in found[b"3"]


TYPED_TASKS = """
def descend(depth, value):
    return descend(depth - 1, value) if depth else value["missing"]

def fail(job):
    try:
        descend(30, job.value)
    except KeyError as error:
        raise ValueError(job.key + job.value["to"]) from error
"""


def test_work_decodes_for_its_handler_and_keeps_the_cause_of_an_error(cluster, client, name, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "typed_tasks.py").write_text(TYPED_TASKS)
    client.queues.create(name, max_attempts=1)
    send(client, name, b'{"to": "Ada"}', key=b"to ")
    words = ["work", name, "-b", cluster.bootstrap, "-n", "1", "--handler", "typed_tasks:fail", "--key-codec", "str"]
    assert {cli.main([*words, "--value-codec", wrong]) for wrong in ("yaml", "typed_tasks:fail")} == {2}
    assert cli.main([*words, "--value-codec", "quorumlog:JSON"]) == 0
    (error,) = errors(client, name, 1).values()
    assert error.startswith("ValueError: to Ada\n")
    assert error.partition("KeyError: 'missing'")[2].count("in descend") == 31


def test_a_time_limit_ends_the_children_of_a_command(cluster, client, name, monkeypatch):
    monkeypatch.setattr("quorumlog.cli.job_command.DRAIN_SECONDS", None)  # waits for all that hold standard error
    client.queues.create(name, max_attempts=1)
    send(client, name, b"1")
    words = ["--keep-stderr", "--time-limit", "200ms", "--", "sh", "-c", "(sleep 60; echo survived >&2) & wait"]
    assert cli.main(["work", name, "-b", cluster.bootstrap, "-n", "1", *words]) == 0
    assert errors(client, name, 1)[b"1"] == "the time limit of 0.2 s was exceeded"


def test_a_hangup_reaches_a_command_with_a_time_limit(cluster, client, name):
    client.queues.create(name)
    send(client, name, b"1")
    work = [sys.executable, "-m", "quorumlog", "work", name, "-b", cluster.bootstrap, "--time-limit", "5m"]
    previous = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
    try:
        script = "cat; kill -HUP $PPID; sleep 60; echo survived"
        done = subprocess.run([*work, "--", "sh", "-c", script], stdout=subprocess.PIPE, check=False, timeout=120)
    finally:
        signal.signal(signal.SIGHUP, previous)
    assert (done.returncode, done.stdout) == (-signal.SIGHUP, b"1")


def test_a_command_inherits_standard_error(cluster, client, name, capfd):
    client.queues.create(name)
    send(client, name, b"1")
    command = [sys.executable, "-Sc", "import os; print(os.fstat(2).st_ino)"]
    assert cli.main(["work", name, "-b", cluster.bootstrap, "-n", "1", "--", *command]) == 0
    assert int(capfd.readouterr().out) == os.fstat(2).st_ino
