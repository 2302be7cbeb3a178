"""Measures how soon deleted space comes back, and how much trims, copies and backups read and write at a given size."""

import asyncio
import os
import random
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from dev.bench.compare import FOLDER, clusters, procfs
from dev.bench.compare.job import REPLICAS
from dev.bench.compare.runner import log
from quorumlog import TopicPartition, aio

TOPICS = [f"service-{number}" for number in range(7)]
PARTITIONS = 2
DELETED = TOPICS[3]
"""The topic that is deleted or trimmed. Its records lie between those of the others."""
LIVE = "live"
"""The topic of a writer whose latency is watched."""
RECORD_BYTES = 100_000
RECORDS_PER_CALL = 5
ROUND_BYTES = len(TOPICS) * RECORDS_PER_CALL * RECORD_BYTES
QUIET_SECONDS = 20
"""How long the live writer is timed before the deletion."""
FREEING_SECONDS = 120
"""How long to wait for a deleted topic's space."""
BUSY_SECONDS_MIN = 10
"""The least time for which the live writer is timed after the deletion."""
LIVE_PAUSE_SECONDS = 0.01
TRIMS = 20
BACKUPS = 3
TIMEOUT_SECONDS = 1800

Figures = dict[str, str]
"""The cells of one column, by the label of their row."""


class _Running(NamedTuple):
    cluster: clusters.Cluster
    client: aio.Client
    producer: aio.Producer


def measure(data: Path, sizes: Sequence[int], build: Path | None) -> list[list[str]]:
    """Return a table with a column for each size, in bytes per node. `build` is as in `Cluster`."""
    columns = [asyncio.run(_at_size(data, size, build)) for size in sizes]
    header = ["Stored on each node", *(f"{size / 1e9:g} GB" for size in sizes)]
    return [header, *([label, *(column[label] for column in columns)] for label in columns[0])]


async def _at_size(data: Path, size: int, build: Path | None) -> Figures:
    async with _new_cluster(data, build) as running:
        with tempfile.TemporaryDirectory(dir=data) as folder:
            # Like the runs that are measured, the second one finds an earlier backup.
            _back_up(running, Path(folder) / "empty")
            program_bytes = _back_up(running, Path(folder) / "empty")
            await _fill(running, size)
            backup = _backup_share(running, Path(folder) / "full", program_bytes)
        deletion = await _delete_one(running, size)
        copying = await _copy(running)
    steady = await _under_retention(data, size, build) | await _under_trims(data, size, build)
    return deletion | steady | copying | backup


@asynccontextmanager
async def _new_cluster(
    data: Path, build: Path | None, configs: dict[str, str] | None = None
) -> AsyncIterator[_Running]:
    with clusters.running(clusters.Quorumlog, FOLDER, data, build=build) as cluster:
        async with aio.connect(cluster.grpc_address) as client, client.producer() as producer:
            for topic in TOPICS:
                await client.topics.create(
                    topic, partitions=PARTITIONS, replicas=REPLICAS, configs=configs, timeout=180
                )
            await client.topics.create(LIVE, partitions=1, replicas=REPLICAS, timeout=180)
            yield _Running(cluster, client, producer)


async def _fill(running: _Running, size: int) -> int:
    """Write about `size` incompressible bytes to the topics side by side. Returns the exact number."""
    rng = random.Random(0)
    records = [rng.randbytes(RECORD_BYTES) for _ in range(RECORDS_PER_CALL)]
    rounds = max(1, size // ROUND_BYTES)
    for number in range(rounds):
        for topic in TOPICS:
            await running.producer.send_many(topic, records, partition=number % PARTITIONS)
        await running.producer.flush()
    return rounds * ROUND_BYTES


async def _settle(running: _Running) -> None:
    await asyncio.to_thread(procfs.settle, running.cluster.pids, quiet_seconds=2, seconds_max=30)


def _logged(figures: Figures) -> Figures:
    for label, value in figures.items():
        log(f"{label}: {value}")
    return figures


def _folder_bytes(folder: Path, pattern: str) -> int:
    total = 0
    for file in folder.glob(pattern):
        with suppress(FileNotFoundError):
            total += file.stat().st_size
    return total


async def _delete_one(running: _Running, size: int) -> Figures:
    """Delete a topic, and watch its space come back, and the latency of a live writer before and meanwhile.

    "Meanwhile" ends when 90 % are free, so that the idle rest of the two minutes does not dilute it.
    """
    latencies: list[float] = []

    async def write_live() -> None:
        while True:
            began = monotonic()
            await (await running.producer.send(LIVE, bytes(100)))
            latencies.append(monotonic() - began)
            await asyncio.sleep(LIVE_PAUSE_SECONDS)

    def take_p99() -> float:
        """Return the 99th percentile of the latencies since the last call."""
        p99 = sorted(latencies)[len(latencies) * 99 // 100]
        latencies.clear()
        return p99

    await _settle(running)
    writer = asyncio.create_task(write_live())
    await asyncio.sleep(QUIET_SECONDS)
    quiet_p99 = take_p99()
    before = _folder_bytes(running.cluster.folder, "*/db/*")
    topic_bytes = REPLICAS * (size // ROUND_BYTES) * RECORDS_PER_CALL * RECORD_BYTES
    await running.client.topics.delete(DELETED)
    began = monotonic()
    busy_p99 = None
    mostly_free_after = None
    freed_share = 0.0
    while (seconds := monotonic() - began) < FREEING_SECONDS and (freed_share < 0.98 or busy_p99 is None):
        await asyncio.sleep(1)
        freed_share = (before - await asyncio.to_thread(_folder_bytes, running.cluster.folder, "*/db/*")) / topic_bytes
        if freed_share >= 0.9:
            mostly_free_after = mostly_free_after or monotonic() - began
            if busy_p99 is None and seconds >= BUSY_SECONDS_MIN:
                busy_p99 = take_p99()
    if not writer.cancel():
        writer.result()  # it has ended early, so this raises its error
    busy_p99 = busy_p99 or take_p99()
    log(f"p99: {1000 * quiet_p99:.1f} ms when quiet, {1000 * busy_p99:.1f} ms meanwhile")
    return _logged(
        {
            "One of seven topics is deleted: its bytes free within two minutes": f"{100 * freed_share:.0f} %",
            "Seconds until 90 % are free": "never" if mostly_free_after is None else f"{mostly_free_after:.0f}",
            "A live writer's p99 meanwhile, against the quiet part": f"{busy_p99 / quiet_p99:.2f}",
        }
    )


async def _copy(running: _Running) -> Figures:
    """Take three topics off node 3, and give them back. Nodes 1 and 2 lead them, and do nothing else."""
    partitions = [TopicPartition(topic, partition) for topic in TOPICS[:3] for partition in range(PARTITIONS)]

    async def move(nodes: list[int]) -> None:
        await running.client.cluster.reassign(dict.fromkeys(partitions, nodes))
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while await running.client.cluster.moving():  # noqa: ASYNC110 # other processes
                await asyncio.sleep(0.3)

    await move([1, 2])
    await _settle(running)
    replicas = (await running.client.cluster.status()).nodes[0].replicas
    copied_bytes = sum(one.size_bytes for one in replicas if one.topic in TOPICS[:3])
    leaders = running.cluster.pids[:2]
    before = sum(map(procfs.read_bytes, leaders))
    await move([1, 2, 3])
    read_bytes = sum(map(procfs.read_bytes, leaders)) - before
    return _logged({"Bytes that leaders read for each byte that they copy": f"{read_bytes / copied_bytes:.2f}"})


def _back_up(running: _Running, folder: Path) -> int:
    """Returns the bytes that the command read: a child's count is added to its parent's when it ends."""
    command = [sys.executable, "-m", "quorumlog", "backup", "create", str(folder), "--keep", "2"]
    build = running.cluster.build
    environment = None if build is None else {**os.environ, "PYTHONPATH": str(build)}
    before = procfs.read_bytes(os.getpid())
    subprocess.run([*command, "-b", running.cluster.grpc_address], check=True, capture_output=True, env=environment)
    return procfs.read_bytes(os.getpid()) - before


def _backup_share(running: _Running, folder: Path, program_bytes: int) -> Figures:
    """The mean of a few runs, which also prune. `program_bytes` is what a backup of an empty cluster reads."""
    _back_up(running, folder)
    read_bytes = sum(_back_up(running, folder) - program_bytes for _ in range(BACKUPS)) / BACKUPS
    share = read_bytes / _folder_bytes(folder, "**/*.pb")
    return _logged({"A backup with nothing new: share of the folder that it reads": f"{100 * share:.1f} %"})


def _written_bytes(running: _Running) -> float:
    """The mean of the nodes."""
    return sum(map(procfs.written_bytes, running.cluster.pids)) / REPLICAS


async def _under_retention(data: Path, size: int, build: Path | None) -> Figures:
    """All topics are at their `retention.bytes`, while as much again is written."""
    configs = {"retention.bytes": str(size // len(TOPICS) // PARTITIONS)}
    async with _new_cluster(data, build, configs) as running:
        await _fill(running, size + size // 10)
        await _settle(running)
        before = _written_bytes(running)
        sent_bytes = await _fill(running, size)
        await _settle(running)
        ratio = (_written_bytes(running) - before) / sent_bytes
    return _logged({"Bytes written for each byte sent, under retention": f"{ratio:.2f}"})


async def _under_trims(data: Path, size: int, build: Path | None) -> Figures:
    """One topic is emptied again and again, as by an archiver, while the others grow to `size`."""
    async with _new_cluster(data, build) as running:
        await _settle(running)
        before = _written_bytes(running)
        sent_bytes = 0
        for _ in range(TRIMS):
            sent_bytes += await _fill(running, size // TRIMS)
            await running.client.topics.delete_records(DELETED, before="latest")
        await _settle(running)
        ratio = (_written_bytes(running) - before) / sent_bytes
    return _logged({"Bytes written for each byte sent, while one topic is trimmed": f"{ratio:.2f}"})
