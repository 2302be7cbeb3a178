"""Measure empty tasks in four processes: `quorumlog work`, and Celery's prefork pool on a RabbitMQ quorum queue."""

import argparse
import sys
import time

import pika
from celery import Celery

import quorumlog
from dev.bench.compare import FOLDER, clusters, machine
from dev.bench.compare.install import PEERS, install
from dev.bench.compare.job import HOST, TIMEOUT_SECONDS
from dev.bench.compare.processes import end, spawn
from dev.bench.compare.tables import markdown, number
from quorumlog.cli.arguments import duration, positive

PROCESSES = "4"
TASKS = """
done = open("done", "ab", buffering=0)

def empty(job=None):
    done.write(b".")
"""
CELERY_TASKS = """
from celery import Celery
from tasks import empty

app = Celery()
app.conf.update({!r})
app.task(name="empty")(empty)
"""


def prepare_quorumlog(cluster, jobs):
    with quorumlog.connect(cluster.grpc_address) as client, client.producer() as producer:
        client.queues.create("jobs")
        producer.send_many("jobs", [b"{}"] * jobs)
    return f"quorumlog work jobs -b {cluster.grpc_address} --handler tasks:empty --processes {PROCESSES}"


def prepare_celery(cluster, jobs):
    settings = {
        "broker_url": f"amqp://{HOST}:{cluster.ports[0]}",
        "task_default_queue_type": "quorum",
        "task_acks_late": True,
        "task_ignore_result": True,
        "worker_enable_remote_control": False,
    }
    (cluster.folder / "celery_tasks.py").write_text(CELERY_TASKS.format(settings))
    with Celery(changes=settings) as app, app.producer_or_acquire() as producer:
        for _ in range(jobs):
            app.send_task("empty", producer=producer)
        with pika.BlockingConnection(pika.URLParameters(settings["broker_url"])) as connection:
            channel, until = connection.channel(), time.monotonic() + TIMEOUT_SECONDS
            quorum = {"durable": True, "arguments": {"x-queue-type": "quorum"}}
            while channel.queue_declare("celery", **quorum).method.message_count < jobs:
                assert time.monotonic() < until, "the backlog was not stored in time"
                time.sleep(0.2)
    return f"celery -A celery_tasks worker -P prefork -c {PROCESSES} --without-gossip --without-mingle"


SYSTEMS = {"quorumlog": (clusters.Quorumlog, prepare_quorumlog), "celery": (clusters.RabbitMQ, prepare_celery)}


def measure(system, options):
    """Return jobs per second. Both ends of the backlog are left out."""

    def sample(seconds, jobs):
        until = time.monotonic() + seconds
        while (count := done.stat().st_size) < jobs and time.monotonic() < until and worker.poll() is None:
            time.sleep(0.02)
        return time.monotonic(), count

    kind, prepare = SYSTEMS[system]
    with clusters.running(kind, PEERS, FOLDER) as cluster, (cluster.folder / "worker.log").open("wb") as log:
        (cluster.folder / "tasks.py").write_text(TASKS)
        (done := cluster.folder / "done").touch()
        worker = spawn([sys.executable, "-m", *prepare(cluster, options.jobs).split()], cluster.folder, log, log)
        try:
            sample(TIMEOUT_SECONDS, 1)
            first, last = sample(2, 0.15 * options.jobs), sample(options.seconds, 0.95 * options.jobs)
        finally:
            end(worker)
        assert last[1] > first[1], f"no job ran while the clock did\n{cluster.log_tails()}"
    return (last[1] - first[1]) / (last[0] - first[0])


def main():
    parser = argparse.ArgumentParser("python -m dev.bench.process_workers", description=__doc__)
    add = parser.add_argument
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    add("--jobs", type=positive, default=15_000, help="in the backlog (default %(default)s)")
    add("--seconds", type=duration, default=5.0, help="of each measurement (default 5)")
    options = parser.parse_args()
    machine.require_space(FOLDER, 1e9)
    if "celery" in options.systems:
        install("rabbitmq", PEERS)
    rates = [measure(system, options) for system in options.systems]
    row = ["Jobs/s", *map(number, rates), f"{rates[0] / rates[1]:.2f}" if rates[1:] else ""]
    print(markdown([["Four processes", *options.systems, "Ratio"], row]), machine.describe(), sep="\n\n")


if __name__ == "__main__":
    main()
