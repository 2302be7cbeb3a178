"""Celery workers with default settings: what they cost the servers when idle, and how long a task takes to start."""

import gc
import importlib
import json
import multiprocessing
import os
import socket
import sys
import time
from dataclasses import replace

from celery import Celery, platforms, signals

from dev.bench.compare import procfs
from dev.bench.compare.drivers.timing import EndToEnd
from dev.bench.compare.job import HOST, REPLICAS, TIMEOUT_SECONDS, Figures, Job

HEARTBEAT_SECONDS = 2
"""Celery's default."""
STARTING_MAX = 8
"""Each new worker asks all others for their state, so starting all at once can overload a small machine."""
PRELOADED = ("apps.worker", "app.amqp", "app.control", "concurrency.prefork", "events.state", "worker.consumer")
"""Modules of Celery that each worker would otherwise import for itself."""


def _app(job: Job, number: int) -> Celery:
    return Celery(broker=f"amqp://{HOST}:{job.ports[number % REPLICAS]}")


def _work(job: Job, number: int, address: str) -> None:
    """Run a worker that sends a datagram when it is ready, and for each task."""

    def notify(**_: object) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(b".", address)

    platforms.set_pdeathsig("SIGKILL")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # standard output is for the figures
    app = _app(job, number)
    app.task(name=job.topic)(notify)
    signals.worker_ready.connect(notify)
    app.Worker(hostname=f"{job.topic}-{number}@localhost", concurrency=1, quiet=True).start()


def _idle(job: Job) -> Figures:
    """Return the CPU of the servers, and that of the workers, which shows whether the cores were enough for both."""
    workers = [worker.pid for worker in multiprocessing.active_children() if worker.pid]
    groups = {"idle_cpu_percent": job.pids, "workers_cpu_percent": workers}
    before, begin = {name: procfs.cpu_seconds(pids) for name, pids in groups.items()}, time.monotonic()
    time.sleep(job.seconds)
    seconds = time.monotonic() - begin
    return {name: 100 * (procfs.cpu_seconds(pids) - before[name]) / seconds for name, pids in groups.items()}


def _tasks(job: Job, notices: socket.socket) -> list[Figures]:
    trips, again = EndToEnd(replace(job, clients=1)), True
    with _app(job, 0) as app:
        for _ in range(job.clients):  # a worker's first task is slower
            app.send_task(job.topic)
        for _ in range(job.clients):
            notices.recv(1)
        while again:
            sent_at = time.monotonic()
            app.send_task(job.topic)
            notices.recv(1)
            again = trips.again(0, sent_at)
            time.sleep(trips.pause(sent_at))
    return trips.figures()


def measure(job: Job) -> list[Figures]:
    for module in PRELOADED:
        importlib.import_module(f"celery.{module}")
    gc.freeze()  # or each worker's collector copies the shared pages
    address, fork = f"{job.topic}.socket", multiprocessing.get_context("fork")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices:
        notices.bind(address)
        notices.settimeout(TIMEOUT_SECONDS)
        try:
            for number in range(job.clients):
                if number >= STARTING_MAX:
                    notices.recv(1)
                fork.Process(target=_work, args=(job, number, address)).start()
                time.sleep(3 * HEARTBEAT_SECONDS / job.clients)  # spreads their heartbeats
            for _ in range(min(job.clients, STARTING_MAX)):
                notices.recv(1)
            time.sleep(2 * HEARTBEAT_SECONDS)  # they still answer each other's greetings
            tasks = _tasks(job, notices)
            time.sleep(1)
            measurements = [figures | _idle(job) for figures in tasks]
            if (alive := len(fork.active_children())) != job.clients:
                raise RuntimeError(f"only {alive} of {job.clients} workers still run")
            return measurements
        finally:
            for worker in fork.active_children():
                worker.kill()


if __name__ == "__main__":
    print(json.dumps(measure(Job(**json.loads(sys.argv[1])))))
