"""The command line of the benchmark."""

import argparse
import asyncio
import contextlib
import secrets
from collections.abc import Iterator
from functools import partial

from quorumlog.cli.arguments import add_bootstrap, add_output, byte_size, duration, positive, positive_32, whole
from quorumlog.cli.bench.consume import consume
from quorumlog.cli.bench.failover import failover
from quorumlog.cli.bench.healing import MEGABYTE, healing
from quorumlog.cli.bench.latency import latency
from quorumlog.cli.bench.measure import Settings
from quorumlog.cli.bench.produce import produce
from quorumlog.cli.bench.queue import queue
from quorumlog.cli.bench.restart import restart
from quorumlog.cli.bench.run import run
from quorumlog.cli.errors import FAILED, UsageError
from quorumlog.cli.output import Cell, Progress, note_ignored, print_json, print_table
from quorumlog.testing.cluster import DevCluster, end_in_order

WORKLOADS = {workload.__name__: workload for workload in (produce, latency, consume)}
QUEUE = queue.__name__
FAILOVER = failover.__name__
RESTART = restart.__name__
HEALING = healing.__name__
NODES = 3
_WORKLOAD_OF_OPTION = {
    "api": "produce",
    "prefetch": QUEUE,
    "kills": FAILOVER,
    "fault": FAILOVER,
    "restarts": RESTART,
    "rate": RESTART,
    "megabytes": HEALING,
    "harm": HEALING,
}


def bench(parser: argparse.ArgumentParser) -> None:
    """Measure throughput and latency of the cluster at -b, or of a temporary three-node cluster."""
    parser.add_argument("workload", choices=[*WORKLOADS, QUEUE, FAILOVER, RESTART, HEALING], help="what to measure")
    add_bootstrap(parser)
    parser.add_argument("--seconds", type=duration, default=10.0, help="duration of the run (default 10s)")
    parser.add_argument("-p", "--partitions", type=positive_32, help="partition count (default 12; queue: 1)")
    parser.add_argument("-r", "--replicas", type=positive_32, default=3, help="replication factor (default 3)")
    parser.add_argument("--size", type=byte_size, default=100, help="size of each record's value (default 100B)")
    parser.add_argument(
        "--api",
        choices=("send_many", "send"),
        default="send_many",
        help="produce: the method to call (default send_many)",
    )
    parser.add_argument(
        "--buffer-memory",
        type=byte_size,
        default=8 << 20,
        metavar="SIZE",
        help="produce: limit on unacknowledged data; a higher one adds latency, not throughput (default 8MiB)",
    )
    parser.add_argument("--prefetch", type=positive, default=1000, help="queue: of the worker (default 1000)")
    parser.add_argument("--kills", type=positive, default=200, help="failover: number of leader faults (default 200)")
    parser.add_argument(
        "--fault",
        choices=("kill", "pause"),
        default="kill",
        help="failover: the fault to inject (default kill)",
    )
    parser.add_argument("--restarts", type=positive, default=30, help="restart: number of node restarts (default 30)")
    parser.add_argument("--rate", type=whole, default=20_000, help="restart: records per second (default 20000)")
    parser.add_argument(
        "--megabytes", type=_megabytes, default=1000, help="healing: data to write, in MB or with a unit (default 1000)"
    )
    parser.add_argument(
        "--harm",
        choices=("wipe", "truncate", "flip"),
        default="wipe",
        help="healing: the damage done to a node's disk (default wipe)",
    )
    parser.add_argument("--seed", type=whole, help="seed for the payloads (default: random, and printed)")
    add_output(parser)
    parser.set_defaults(run=run_bench, default_of=parser.get_default)


def _megabytes(text: str) -> int:
    return max(1, round(byte_size(text) / MEGABYTE)) if text[-1:].isalpha() else positive(text)


def run_bench(arguments: argparse.Namespace) -> int:
    for option, meant_for in _WORKLOAD_OF_OPTION.items():
        if arguments.workload != meant_for and getattr(arguments, option) != arguments.default_of(option):
            note_ignored(f"--{option}", f"except by bench {meant_for}")
    seed = secrets.randbits(32) if arguments.seed is None else arguments.seed
    settings = Settings(
        workload=arguments.workload,
        seconds=arguments.seconds,
        partitions=arguments.partitions or (1 if arguments.workload == QUEUE else 12),
        replicas=arguments.replicas,
        size_bytes=arguments.size,
        api=arguments.api if arguments.workload == "produce" else None,
        buffer_memory_bytes=arguments.buffer_memory,
        seed=seed,
        own_nodes=0 if arguments.bootstrap else NODES,
    )
    progress = Progress()
    if settings.workload in (FAILOVER, RESTART, HEALING):
        return _run_fault(arguments, settings, progress)
    with _cluster(arguments.bootstrap, progress) as bootstrap:
        tls = arguments.tls if arguments.bootstrap else None
        workload = WORKLOADS.get(settings.workload) or partial(queue, prefetch=arguments.prefetch)
        result = asyncio.run(run(bootstrap, tls, settings, workload, progress))
    progress.clear()
    _print(result.as_json(), arguments.output)
    return 0


def _run_fault(arguments: argparse.Namespace, settings: Settings, progress: Progress) -> int:
    if arguments.bootstrap:
        raise UsageError(
            f"bench {settings.workload} kills nodes, so it only runs on its own temporary cluster",
            "leave -b/--bootstrap out",
        )
    with _own_cluster(progress) as cluster:
        if settings.workload == HEALING:
            healed = asyncio.run(healing(cluster, settings, arguments.megabytes, arguments.harm, progress))
            figures, sound = healed.as_json(), True
        else:
            result = asyncio.run(
                restart(cluster, settings, arguments.restarts, arguments.rate, progress)
                if settings.workload == RESTART
                else failover(cluster, settings, arguments.kills, arguments.fault, progress)
            )
            figures, sound = result.as_json(), not (result.lost or result.duplicated)
    progress.clear()
    _print(figures, arguments.output)
    return 0 if sound else FAILED


@contextlib.contextmanager
def _cluster(bootstrap: str | None, progress: Progress) -> Iterator[str]:
    if bootstrap:
        yield bootstrap
        return
    with _own_cluster(progress) as cluster:
        yield cluster.bootstrap


@contextlib.contextmanager
def _own_cluster(progress: Progress) -> Iterator[DevCluster]:
    progress.show(f"starting {NODES} nodes")
    end_in_order()
    with DevCluster(NODES, "quorumlog-bench-") as cluster:
        yield cluster


def _print(figures: dict[str, object], output: str) -> None:
    if output == "json":
        print_json(figures)
    else:
        print_table(("figure", "value"), _rows(figures))


def _rows(figures: dict[str, object]) -> list[tuple[Cell, Cell]]:
    rows: list[tuple[Cell, Cell]] = []
    for name, value in figures.items():
        entries = value.items() if isinstance(value, dict) else [("", value)]
        rows += [(f"{name} {key}".strip(), str(entry)) for key, entry in entries]
    return rows
