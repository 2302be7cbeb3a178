"""The client in forked children, pools, gunicorn, Celery and gevent, against a real node."""

import contextlib
import os
import socket
import subprocess
import sys
import textwrap
import uuid
from http.client import HTTPConnection

import pytest

import quorumlog
from tests.harness.cluster import Cluster

pytestmark = [pytest.mark.slow, pytest.mark.processes]

PRELUDE = """
import os, sys, warnings, quorumlog
warnings.filterwarnings("ignore", "This process .* is multi-threaded")
TOPIC = os.environ["TOPIC"]
client = quorumlog.connect()
producer = client.producer()
"""
GEVENT = "from gevent import monkey; monkey.patch_all()"


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, bare=True) as started:
        yield started


class App:
    """A program `app.py` with a topic of its own."""

    def __init__(self, cluster, folder):
        self.cluster, self.folder, self.topic = cluster, folder, uuid.uuid4().hex
        cluster.create_topic(self.topic)

    def write(self, code, first=""):
        (self.folder / "app.py").write_text(first + PRELUDE + textwrap.dedent(code))

    @contextlib.contextmanager
    def running(self, *arguments, **options):
        env = {**os.environ, "QUORUMLOG_BOOTSTRAP": self.cluster.bootstrap, "TOPIC": self.topic, "HOME": self.folder}
        with subprocess.Popen([sys.executable, *arguments], cwd=self.folder, env=env, text=True, **options) as process:
            try:
                yield process
            finally:
                process.terminate()

    def run(self, code, first=""):
        self.write(code, first)
        with self.running("app.py", stderr=subprocess.PIPE) as process:
            errors = process.communicate(timeout=60)[1]
        assert process.returncode == 0, errors
        return errors

    def values(self, stop="latest"):
        with quorumlog.connect(self.cluster.bootstrap) as client:
            return sorted(record.value for record in client.consumer(self.topic, stop=stop, value_codec=str))


@pytest.fixture
def app(cluster, tmp_path):
    return App(cluster, tmp_path)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    "first",
    ["", GEVENT, "import asyncio, os, random; del os.register_at_fork"],
    ids=["threads", "gevent", "no-fork-hooks"],
)
def test_children_use_an_inherited_producer_and_do_not_resend_its_buffer(app, first):
    code = """
        consumer = client.consumer(TOPIC)
        producer.send_many(TOPIC, ["parent"] * 100)
        for name in ("child", "grandchild"):
            if pid := os.fork():
                assert os.waitpid(pid, 0)[1] == 0
                break
            assert client.topics.describe(TOPIC).name == TOPIC
            producer.send(TOPIC, name)
            try:
                sys.exit(f"an inherited consumer returned {consumer.poll()}")
            except quorumlog.ForkedProcess:
                quorumlog.connect().producer().send(TOPIC, "own")
        producer.send(TOPIC, "end")
    """
    assert app.run(code, first) == ""
    assert app.values() == ["child", *["end"] * 3, "grandchild", "own", "own", *["parent"] * 100]


def test_the_first_send_imports_nothing_in_the_background(app):
    """A child that is forked during such an import would wait for the module's lock for ever."""
    errors = app.run("""
        import threading

        def report(event, arguments):
            if event == "import" and threading.current_thread() is not threading.main_thread():
                print(arguments[0], file=sys.stderr)

        sys.addaudithook(report)
        producer.send(TOPIC, "v" * 10_000).result()
        os._exit(0)
    """)
    assert errors == ""


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_pool_workers_deliver_without_close(app, method):
    errors = app.run(f"""
        import multiprocessing
        from concurrent.futures import ProcessPoolExecutor

        def task():
            producer.send_many(TOPIC, ["v"] * 100)

        if __name__ == "__main__":
            context = multiprocessing.get_context({method!r})
            with context.Pool(1) as pool:
                pool.apply(task)
            with ProcessPoolExecutor(1, context) as pool:
                pool.submit(task).result()
    """)
    assert (errors, len(app.values())) == ("", 200)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("task", ["asleep", "used_in_a_thread", "in_a_send", "after_uvloop"])
def test_a_pool_ends_a_busy_worker_and_loses_nothing(app, task):
    errors = app.run(f"""
        import multiprocessing, signal, threading, time
        from quorumlog.util import exit_hooks, locks

        def send():
            producer.send(TOPIC, "v")
            exit_hooks.on_exit(lambda: producer.send(TOPIC, "v"))  # certain to be in the buffer at exit

        def sleep_through_signals():
            # Another thread gets the signal, so this one sleeps on, as it does in a long C call.
            threading.Thread(target=time.sleep, args=[70]).start()
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
            theirs.send("busy")
            time.sleep(70)

        def asleep():
            send()
            sleep_through_signals()

        def used_in_a_thread():
            (thread := threading.Thread(target=send)).start()
            thread.join()
            theirs.send("busy")
            time.sleep(70)

        def in_a_send():
            send()
            with locks.new_lock():
                theirs.send("busy")
                time.sleep(70)

        def after_uvloop():
            import uvloop

            async def main():
                await (await quorumlog.aio.connect()).producer().send(TOPIC, "v")

            uvloop.run(main())
            uvloop.run(main())
            sleep_through_signals()

        ours, theirs = multiprocessing.Pipe()
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.apply_async({task})
            ours.recv()
            time.sleep(0.2)
    """)
    assert (errors, app.values()) == ("", ["v", "v"])


@pytest.mark.sweep(quick=0)
def test_a_pool_ends_a_worker_whose_exit_needs_a_lock_that_its_task_holds(app):
    errors = app.run("""
        import multiprocessing, queue, signal, threading, time
        from quorumlog.util import exit_hooks, pool_termination

        def task():
            producer.send(TOPIC, "v").result()
            exiting, lock = queue.SimpleQueue(), threading.RLock()
            exit_hooks.on_exit(lambda: (exiting.put(True), lock.acquire()))
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
            with lock:
                theirs.send("busy")
                exiting.get()
                signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
                time.sleep(70)

        pool_termination._WATCHER_SECONDS = 0.1
        ours, theirs = multiprocessing.Pipe()
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.apply_async(task)
            ours.recv()
            time.sleep(0.2)
    """)
    assert errors == ""


@pytest.mark.sweep(quick=0)
def test_a_pool_worker_survives_a_sigterm_for_its_child_or_its_own_handler(app):
    errors = app.run("""
        import multiprocessing, signal, time

        def task():
            producer.send(TOPIC, "v").result()
            if not os.fork():
                signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
                signal.raise_signal(signal.SIGTERM)
            os.wait()
            time.sleep(0.3)
            signal.signal(signal.SIGTERM, lambda *_: None)
            signal.raise_signal(signal.SIGTERM)
            time.sleep(0.3)
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.apply_async(task).get(30)
    """)
    assert (errors, app.values()) == ("", ["v"])


def test_a_child_that_imports_the_client_after_the_fork_delivers_at_exit(app):
    fork = "import os\nif os.fork(): os._exit(os.waitstatus_to_exitcode(os.wait()[1]))"
    errors = app.run("producer.send_many(TOPIC, ['v'] * 100); os._exit(0)", fork)
    assert (errors, len(app.values())) == ("", 100)


def test_an_event_loop_that_is_never_shut_down_delivers_at_exit(app):
    errors = app.run("""
        import asyncio
        client.close()

        async def main():
            await (await quorumlog.aio.connect()).producer().send(TOPIC, "v")

        asyncio.new_event_loop().run_until_complete(main())
    """)
    assert (errors, app.values()) == ("", ["v"])


def test_greenlets_wait_side_by_side_and_see_no_event_loop(app):
    code = """
        import asyncio, gevent

        def read():
            with quorumlog.connect() as own:
                return list(own.consumer(TOPIC, group=TOPIC, stop=20, on_assign=lambda _: gevent.sleep(0.01)))

        def send():
            producer.send(TOPIC, "v").result(20)
            assert asyncio._get_running_loop() is None

        reader = gevent.spawn(read)
        gevent.joinall([gevent.spawn(send) for _ in range(20)], raise_error=True)
        assert len(reader.get()) == 20

        client.queues.create(queue := TOPIC + "-jobs")
        producer.send(queue, "job")
        with client.worker(queue) as worker:
            next(iter(worker)).ack().result(20)
    """
    assert app.run(code, GEVENT) == ""


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("worker", ["sync", "gevent"])
def test_gunicorn_with_preload(app, worker):
    app.write("""
        producer.send(TOPIC, "master")

        def application(environ, start_response):
            producer.send(TOPIC, environ["PATH_INFO"])
            start_response("200 OK", [])
            return []
    """)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = f"--preload -w 2 -k {worker} --max-requests 2 -b fd://{listener.fileno()} app"
        with app.running("-m", "gunicorn", *options.split(), pass_fds=[listener.fileno()]):
            for number in range(5):
                with contextlib.closing(HTTPConnection(*listener.getsockname(), timeout=60)) as connection:
                    connection.request("GET", f"/{number}", headers={"Connection": "close"})
                    assert connection.getresponse().status == 200
    assert app.values() == ["/0", "/1", "/2", "/3", "/4", "master"]


@pytest.mark.sweep(quick=0)
def test_a_celery_prefork_pool(app):
    (app.folder / "queue").mkdir()
    app.write("""
        from celery import Celery

        app = Celery(broker="filesystem://")
        app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue"}

        @app.task
        def task(value):
            producer.send(TOPIC, value)

        producer.send(TOPIC, "main")
        for value in "abc":
            task.delay(value)
    """)
    options = "-A app worker -P prefork -c 2 --max-tasks-per-child 2 --without-mingle --without-gossip"
    with app.running("-m", "celery", *options.split()):
        app.values(stop=4)
    assert app.values() == ["a", "b", "c", "main"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("commit", ["after", "manual"])
def test_a_handler_that_holds_the_gil_past_the_session_timeout_keeps_its_progress(app, commit):
    errors = app.run(f"""
        import ctypes
        producer.send(TOPIC, "heavy").result()
        with client.consumer(TOPIC, group=TOPIC, session_timeout=2, stop="latest", commit={commit!r}) as consumer:
            for record in consumer:
                ctypes.PyDLL(None).sleep(3)
                if {commit == "manual"}:
                    consumer.commit()
        assert client.groups.describe(TOPIC).offsets[0].offset == 1
    """)
    assert "held the GIL" in errors
