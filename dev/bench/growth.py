"""Measure how speed and cost change with the stored data, the partitions, the nodes, and a cluster's size and age."""

import argparse
import asyncio
import math
import random
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from time import monotonic
from typing import Any, NamedTuple

from dev.bench import growth_disks
from dev.bench.company import measure as company
from dev.bench.company import rebuild
from dev.bench.company.workload import PARTITIONS, TOPICS
from dev.bench.compare import FOLDER, clusters, machine, procfs
from dev.bench.compare.drivers.timing import CpuMeter
from dev.bench.compare.job import REPLICAS
from dev.bench.compare.results import Spread
from dev.bench.compare.runner import log
from dev.bench.compare.tables import cell, markdown, number
from quorumlog import aio
from quorumlog.cli.arguments import byte_size, duration, positive

TOPIC = "growth"
HEADER = ["Figure", "Smaller", "Larger", "Ratio"]
SMALL_ENTRY_BYTES = 400
CALL_BYTES = 1_000_000
FILL_RECORD_BYTES = 10_000
"""Large records fill faster. The nodes store whole batches, so the stored entries are alike."""
ROUNDS = 5
ROUND_BYTES = 200_000_000
ROUND_SECONDS_MAX = 6
WAITING = 10


class _Running(NamedTuple):
    cluster: clusters.Cluster
    client: aio.Client
    producer: aio.Producer


class _Written(NamedTuple):
    records: int
    per_second: float


@asynccontextmanager
async def _new_cluster(
    data: Path, partitions: int, kind: type[clusters.Cluster] = clusters.Quorumlog
) -> AsyncIterator[_Running]:
    with clusters.running(kind, FOLDER, data) as cluster:
        async with aio.connect(cluster.grpc_address) as client, client.producer() as producer:
            await client.topics.create(TOPIC, partitions=partitions, replicas=REPLICAS, timeout=180)
            for partition in range(partitions):
                await producer.send(TOPIC, b"", partition=partition)
            await producer.flush()
            yield _Running(cluster, client, producer)


async def _write(
    producer: aio.Producer, size: int, *, total_bytes: float = math.inf, seconds: float = math.inf, keyed: bool = False
) -> _Written:
    """Send incompressible records until either limit is reached, and wait for their acks."""
    rng, count = random.Random(0), CALL_BYTES // size
    lists = [[rng.randbytes(size) for _ in range(count)] for _ in range(16)]
    keys = [rng.randbytes(8) for _ in range(count)] if keyed else None
    calls, begin = 0, monotonic()
    while calls * CALL_BYTES < total_bytes and monotonic() - begin < seconds:
        await producer.send_many(TOPIC, lists[calls % len(lists)], keys=keys)
        calls += 1
    await producer.flush()
    return _Written(calls * count, calls * count / (monotonic() - begin))


def _row(label: str, small: float, large: float) -> list[str]:
    row = [label, number(small), number(large), f"{large / small:.2f}"]
    log(" | ".join(row))
    return row


async def _by_stored(data: Path, small: int, large: int) -> list[list[str]]:
    """Time a write of `small` bytes at each size. There is no pause before it, so pending compactions count."""
    rates, stored = [], 0
    async with _new_cluster(data, 12) as (_, _, producer):
        for size in small, large:
            log(f"filling to {size / 1e9:g} GB")
            await _write(producer, FILL_RECORD_BYTES, total_bytes=size - stored)
            rates.append((await _write(producer, 1000, total_bytes=small)).per_second)
            stored = size + small
    return [_row(f"{small / 1e9:g} GB and {large / 1e9:g} GB stored, 1 kB, records/s", rates[0], rates[1])]


async def _by_partitions(data: Path, seconds: float, few: int, many: int) -> list[list[str]]:
    figures: dict[str, list[float]] = {}
    for partitions in few, many:
        log(f"writing to {partitions} partitions")
        async with _new_cluster(data, partitions) as (cluster, _, producer):
            await _write(producer, 100, seconds=seconds / 5)
            for keys, keyed in ("no keys", False), ("random keys", True):
                cpu = CpuMeter(cluster.pids)
                written = await _write(producer, 100, seconds=seconds, keyed=keyed)
                cpu_us = cpu.per_record(written.records)["nodes_cpu_us"]
                figures.setdefault(f"{keys}, records/s", []).append(written.per_second)
                figures.setdefault(f"{keys}, nodes' CPU µs each", []).append(cpu_us)
    return [_row(f"{few:,} and {many:,} partitions, 100 B, {name}", *both) for name, both in figures.items()]


async def _cpu_per_megabyte(running: _Running) -> dict[str, float]:
    """Includes the flushes that follow the write, which would otherwise overlap the other cluster's turn."""
    pids = running.cluster.pids
    before = {pid: (procfs.cpu_seconds([pid]), procfs.main_thread_seconds(pid)) for pid in pids}
    written = await _write(running.producer, 1000, total_bytes=ROUND_BYTES, seconds=ROUND_SECONDS_MAX)
    await asyncio.to_thread(procfs.settle, pids, quiet_seconds=0.25, seconds_max=1.5)
    nodes = [procfs.cpu_seconds([pid]) - before[pid][0] for pid in pids]
    loops = [procfs.main_thread_seconds(pid) - before[pid][1] for pid in pids]
    used = {"All nodes": sum(nodes), "Busiest node": max(nodes), "Busiest event loop": max(loops)}
    return {name: 1000 * seconds / (written.records / 1000) for name, seconds in used.items()}


async def _by_nodes(data: Path) -> list[list[str]]:
    """Both clusters run throughout, and take turns. A ratio is of two figures from the same round."""
    rounds: list[list[dict[str, float]]] = [[], []]
    async with _new_cluster(data, 12) as three, _new_cluster(data, 12, clusters.QuorumlogSix) as six:
        turns = list(zip((three, six), rounds, strict=True))
        for running, _ in turns:
            await _write(running.producer, 1000, seconds=1)
        for round_ in range(ROUNDS):
            log(f"three and six nodes, round {round_ + 1} of {ROUNDS}")
            for running, figures in turns[:: -1 if round_ % 2 else 1]:
                figures.append(await _cpu_per_megabyte(running))
    rows = [["CPU ms per MB: median (range)", "Three nodes", "Six nodes", "Ratio"]]
    for name in rounds[0][0]:
        few, many = ([one[name] for one in figures] for figures in rounds)
        ratios = [round(large / small, 2) for small, large in zip(few, many, strict=True)]
        rows.append([name, *(cell(Spread.of(values)) for values in (few, many, ratios))])
    return rows


async def _idle(data: Path, seconds: float) -> list[list[str]]:
    rows = [["Three idle nodes", "CPU, ms a second"]]
    async with _new_cluster(data, 12) as (cluster, client, _), AsyncExitStack() as stack:

        async def measure(label: str) -> None:
            await asyncio.sleep(seconds)  # until the groups have formed and the partitions have quiesced
            rows.append([label, number(10 * await company.idle_percent(cluster, seconds))])

        await client.queues.create("jobs", replicas=REPLICAS)
        await measure("A topic of 12 partitions, and a queue")
        waiting: list[asyncio.Future[Any]] = []
        for group in range(WAITING):
            consumer = await stack.enter_async_context(client.consumer(TOPIC, group=f"{group}", start="latest"))
            worker = await stack.enter_async_context(client.worker("jobs"))
            waiting += asyncio.ensure_future(anext(consumer)), asyncio.ensure_future(anext(worker))
        await measure(f"With {WAITING} waiting consumers, each in its own group, and {WAITING} workers")
        if sum(one.cancel() for one in waiting) < len(waiting):
            raise RuntimeError("a consumer or worker has stopped waiting")
    return rows


def _show(rows: list[list[str]]) -> None:
    print(markdown(rows), end="\n\n", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser("python -m dev.bench.growth", description=__doc__)
    add, pair = parser.add_argument, ("SMALL", "LARGE")
    add("--stored", nargs=2, type=byte_size, default=[10**9, 10**10], metavar=pair, help="per node (default 1GB 10GB)")
    add("--disks", nargs="+", type=byte_size, default=[5 * 10**8, 5 * 10**9], metavar="SIZE", help="default 500MB 5GB")
    add("--build", type=Path, help="for `disks`: a folder with another release's quorumlog package, to measure that")
    add("--partitions", nargs=2, type=positive, default=[12, 1000], metavar=pair, help="default 12 1000")
    add("--seconds", type=duration, default=10.0, help="of each timed measurement (default 10)")
    add("--company", nargs="+", type=positive, default=[10, 100], metavar="PERCENT", help="its sizes (default 10 100)")
    add("--history", type=positive, default=100, help="its entries per partition; then ten times that (default 100)")
    add("--rebuild", type=positive, default=500_000, metavar="ENTRIES", help="of the rebuilt replica (default 500000)")
    add(
        "--only",
        nargs="+",
        choices=("stored", "disks", "partitions", "nodes", "idle", "company", "rebuild"),
        help="run only these",
    )
    add("--data", type=Path, default=FOLDER, help="where the nodes store their data (default %(default)s)")
    options = parser.parse_args()
    small, large = options.stored
    if not CALL_BYTES <= small <= large / 2 or options.seconds <= 0:
        parser.error("--stored needs at least 1MB and then at least twice as much; --seconds must be more than 0")
    if min(options.disks) < 10**8:
        parser.error("--disks needs at least 100MB")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    aged_entries = TOPICS * PARTITIONS * max(options.company) / 100 * options.history * company.AGES[-1]
    payloads = {
        "stored": small + large,
        "disks": 1.2 * max(options.disks),
        "partitions": options.seconds * 2e8,
        "nodes": 2 * (ROUNDS + 1) * ROUND_BYTES,
        "idle": 0,
        "company": 1e8 + aged_entries * SMALL_ENTRY_BYTES,
        "rebuild": options.rebuild * SMALL_ENTRY_BYTES,
    }
    parts = options.only or list(payloads)
    # Compactions need room, and a node rejects writes before its disk is full.
    machine.require_space(options.data, max(payloads[part] for part in parts) * REPLICAS * 1.3 + 1e9)
    for part in parts:
        if part == "company":
            rows, by_age = company.compare(options.data, options.company, options.seconds, options.history)
            _show(by_age)
        elif part == "rebuild":
            rows = asyncio.run(rebuild.measure(options.data, options.rebuild))
        elif part == "disks":
            rows = growth_disks.measure(options.data, options.disks, options.build and options.build.absolute())
        elif part == "nodes":
            rows = asyncio.run(_by_nodes(options.data))
        elif part == "idle":
            rows = asyncio.run(_idle(options.data, options.seconds))
        elif part == "stored":
            rows = [HEADER, *asyncio.run(_by_stored(options.data, small, large))]
        else:
            rows = [HEADER, *asyncio.run(_by_partitions(options.data, options.seconds, *options.partitions))]
        _show(rows)


if __name__ == "__main__":
    main()
