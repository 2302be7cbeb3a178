"""Celery, Dramatiq, FastStream and taskiq, with nothing changed but the broker's address."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from tests.harness.cluster import Cluster
from tests.harness.waiting import WAIT, until
from tests.node.listeners.amqp.site import counts

pytestmark = [pytest.mark.slow, pytest.mark.processes]

CELERY_APP = """
import os, time
from celery import Celery

app = Celery("tasks", broker=os.environ["URL"], backend="rpc://")
app.conf.update(task_acks_late=True)

@app.task
def add(a, b):
    return a + b

@app.task(bind=True)
def flaky(self):
    if self.request.retries < 2:
        raise self.retry(countdown=0.1)
    return self.request.retries

@app.task(ignore_result=True)
def note(number):
    while number >= 30 and not os.path.exists("killed"):
        time.sleep(0.01)
    with open("done", "a") as file:
        file.write(f"{number}\\n")
"""

CELERY_CALLER = """
from tasks import *
for _ in range(20):  # more than the prefetch limit, and they must not hold the others up
    add.apply_async((0, 0), countdown=600)
assert [one.get(60) for one in [add.delay(n, n) for n in range(30)]] == list(range(0, 60, 2))
assert flaky.delay().get(60) == 2
assert len(app.control.inspect(timeout=60, limit=1).scheduled()["w@test"]) == 20
app.control.shutdown()
"""

DRAMATIQ = """
import os, queue, dramatiq
from dramatiq.brokers.rabbitmq import RabbitmqBroker

dramatiq.set_broker(broker := RabbitmqBroker(url=os.environ["URL"]))
seen = queue.Queue()

@dramatiq.actor(max_retries=1, min_backoff=10, max_backoff=20)
def work(name):
    seen.put(name)
    assert name != "bad"

work.send("bad")
work.send_with_options(args=("later",), delay=50)
(worker := dramatiq.Worker(broker, worker_threads=2, worker_timeout=50)).start()
assert sorted(seen.get(timeout=60) for _ in range(3)) == ["bad", "bad", "later"]
worker.stop()
broker.close()
"""

FASTSTREAM = """
import asyncio, os
from faststream.rabbit import RabbitBroker

broker = RabbitBroker(os.environ["URL"])

@broker.subscriber("double")
async def double(number: int) -> int:
    return 2 * number

async def main():
    async with broker:
        await broker.start()
        for number in 1, 2:
            assert await (await broker.request(number, "double", timeout=60)).decode() == 2 * number

asyncio.run(main())
"""

TASKIQ = """
import asyncio, os
from taskiq.api import run_receiver_task
from taskiq_aio_pika import AioPikaBroker

broker, seen = AioPikaBroker(os.environ["URL"], delayed_message_exchange_plugin=True), asyncio.Queue()

@broker.task(task_name="note")
async def note(name):
    seen.put_nowait(name)

async def main():
    broker.is_worker_process = True
    await broker.startup()
    await note.kicker().with_labels(delay=3600).kiq("much later")
    await note.kiq("now")
    await note.kicker().with_labels(delay=1).kiq("later")
    worker = asyncio.create_task(run_receiver_task(broker))
    assert {await asyncio.wait_for(seen.get(), 60) for _ in range(2)} == {"now", "later"}
    os._exit(0)

asyncio.run(main())
"""


@contextmanager
def python(folder, url, *arguments):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CELERY_")} | {"URL": url}
    with subprocess.Popen([sys.executable, *arguments], cwd=folder, env=environment, process_group=0) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def run(folder, url, code):
    with python(folder, url, "-c", code) as process:
        assert process.wait() == 0


def celery_worker(folder, url):
    return python(folder, url, "-m", "celery", "-A", "tasks", "worker", "-c2", "-E", "-nw@test")


@pytest.mark.sweep(quick=0)
def test_celery(site, tmp_path, capfd):
    (tmp_path / "tasks.py").write_text(CELERY_APP)
    with celery_worker(tmp_path, site.url()) as worker:
        run(tmp_path, site.url(), CELERY_CALLER)
        assert worker.wait() == 0
    counts(site.channel(), "celery", 20)
    assert "Traceback" not in "".join(capfd.readouterr())


@pytest.mark.sweep(quick=0)
def test_queued_celery_tasks_finish_when_the_node_of_queue_and_worker_is_killed(tmp_path):
    (tmp_path / "tasks.py").write_text(CELERY_APP)
    (done := tmp_path / "done").touch()
    with Cluster() as nodes:
        urls = nodes.amqp_urls
        run(tmp_path, urls[0], "from tasks import *\nfor n in range(100): note.delay(n)")
        first = nodes.leader("celery") - 1
        with celery_worker(tmp_path, ";".join(urls[first:] + urls[:first])):
            until(done.read_text, "the worker has started", seconds=4 * WAIT)
            until(lambda: len(done.read_text().split()) >= 25, "the first tasks")
            nodes.kill(first + 1)
            (tmp_path / "killed").touch()
            until(lambda: len(done.read_text().split()) >= 40, "the worker to reconnect")
            until(lambda: set(map(int, done.read_text().split())) == set(range(100)), "all tasks")


def test_dramatiq(site, tmp_path):
    run(tmp_path, site.url(), DRAMATIQ)
    for queue, ready in ("default.XQ", 1), ("default.DQ", 0), ("default", 0):
        counts(site.channel(), queue, ready)


@pytest.mark.sweep(quick=0)
def test_faststream(site, tmp_path):
    run(tmp_path, site.url(), FASTSTREAM)


@pytest.mark.sweep(quick=0)
def test_taskiq_with_the_delayed_message_plugin(site, tmp_path):
    run(tmp_path, site.url(), TASKIQ)
