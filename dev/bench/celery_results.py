"""Measure Celery with results: on quorumlog alone, and on RabbitMQ's quorum queues with Redis."""

import argparse
import statistics
import sys
import time

from celery import Celery

from dev.bench.compare import FOLDER, clusters, machine
from dev.bench.compare.install import PEERS, install
from dev.bench.compare.job import HOST, TIMEOUT_SECONDS
from dev.bench.compare.processes import end, spawn
from dev.bench.compare.procfs import cpu_seconds
from dev.bench.compare.tables import markdown, number
from quorumlog.cli.arguments import positive

SYSTEMS = {"quorumlog": clusters.QuorumlogAmqp, "rabbitmq+redis": clusters.RabbitMQWithRedis}
REDIS_CLIENT = str(PEERS / "redis-py")
TASKS = """
from celery import Celery, signals

app = Celery()
app.conf.update({!r})
done = open("done", "ab", buffering=0)

@app.task(name="echo")
def echo(value):
    return value

@signals.task_success.connect
def stored(**_):
    done.write(b".")
"""


def settings_of(cluster):
    return {
        "broker_url": f"amqp://{HOST}:{cluster.ports[0]}",
        "result_backend": (
            f"quorumlog://{cluster.grpc_address}" if cluster.grpc_address else f"redis://{HOST}:{cluster.redis_port}"
        ),
        "broker_transport_options": {"confirm_publish": True},
        "task_default_queue_type": "quorum",
        "task_acks_late": True,
        "task_reject_on_worker_lost": True,
        "worker_enable_remote_control": False,
    }


def measure(cluster, app, log, options):
    def after(share):
        until = time.monotonic() + clusters.START_SECONDS + options.tasks / 10  # the worker declares 28 delay queues
        while (count := done.stat().st_size) < share * options.tasks:
            assert time.monotonic() < until, f"the tasks did not finish\n{cluster.log_tails()}"
            time.sleep(0.02)
        return count, time.monotonic(), cpu_seconds(cluster.pids)

    def round_trip(value):
        began = time.monotonic()
        assert app.send_task("echo", [value]).get(TIMEOUT_SECONDS) == value
        return 1000 * (time.monotonic() - began)

    (cluster.folder / "tasks.py").write_text(TASKS.format(settings_of(cluster)))
    (done := cluster.folder / "done").touch()
    app.send_task("echo", [0])  # declares the queue
    began = time.monotonic()
    ids = [app.send_task("echo", [value]).id for value in range(options.tasks)]
    sending = time.monotonic() - began
    command = f"-m celery -A tasks worker -c {options.processes} --without-gossip --without-mingle"
    worker = spawn([sys.executable, *command.split()], cluster.folder, log, log, {"PYTHONPATH": REDIS_CLIENT})
    try:
        tasks, seconds, cpu = (last - first for first, last in zip(after(0.15), after(0.95), strict=True))
        found = dict(app.backend.get_many(ids, timeout=TIMEOUT_SECONDS))
        assert [found[one]["result"] for one in ids] == list(range(options.tasks))
        times = sorted(map(round_trip, range(options.calls)))
    finally:
        end(worker)
    return {
        "Tasks sent/s, one thread": options.tasks / sending,
        "Tasks run/s, with results": tasks / seconds,
        "Servers' CPU per task run, ms": 1000 * cpu / tasks,
        "`delay().get()`, p50 ms": statistics.median(times),
        "`delay().get()`, p99 ms": times[int(0.99 * len(times))],
    }


def main():
    parser = argparse.ArgumentParser("python -m dev.bench.celery_results", description=__doc__)
    add = parser.add_argument
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    add("--tasks", type=positive, default=4000, help="in the backlog (default %(default)s)")
    add("--calls", type=positive, default=500, help="of delay().get() (default %(default)s)")
    add("--processes", type=positive, default=4, help="in the worker's pool (default %(default)s)")
    options = parser.parse_args()
    machine.require_space(FOLDER, 1e9)
    if "rabbitmq+redis" in options.systems:
        for part in "rabbitmq", "redis", "redis-py":
            install(part, PEERS)
        sys.path.append(REDIS_CLIENT)
    columns = []
    for system in options.systems:
        with (
            clusters.running(SYSTEMS[system], PEERS, FOLDER) as cluster,
            Celery(changes=settings_of(cluster)) as app,
            (cluster.folder / "worker.log").open("wb") as log,
        ):
            columns.append(measure(cluster, app, log, options))
    rows = [["", *options.systems, "Ratio"]]
    for name in columns[0]:
        values = [column[name] for column in columns]
        rows.append([name, *map(number, values), f"{values[0] / values[1]:.2f}" if values[1:] else ""])
    print(markdown(rows), machine.describe(), sep="\n\n")


if __name__ == "__main__":
    main()
