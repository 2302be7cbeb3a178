"""Measures the CPU that it takes to give a partition of small entries another replica."""

import asyncio
from pathlib import Path

from dev.bench.company.history import history_of
from dev.bench.company.workload import TIMEOUT_SECONDS
from dev.bench.compare import FOLDER, clusters, procfs
from dev.bench.compare.tables import number
from quorumlog import TopicPartition, aio

TOPIC = "rebuilt"


async def measure(data: Path, entries: int) -> list[list[str]]:
    """Return a table. The leader is node 1, and the new replica is on node 2."""
    with clusters.running(clusters.QuorumlogAllPorts, FOLDER, data) as cluster:
        assert isinstance(cluster, clusters.QuorumlogAllPorts)
        async with aio.connect(cluster.grpc_address) as client:
            await client.topics.create(TOPIC, partitions=1, replicas=1, timeout=TIMEOUT_SECONDS)
            await _move(client, [1])
        procfs.settle(cluster.pids, quiet_seconds=1, seconds_max=6)
        with cluster.stopped() as folders, history_of(folders) as history:
            history.add_records([TOPIC], entries)
        async with aio.connect(cluster.grpc_address) as client:
            replicas = (await client.cluster.status()).nodes[0].replicas
            megabytes = sum(one.size_bytes for one in replicas if one.topic == TOPIC) / 1e6
            procfs.settle(cluster.pids, quiet_seconds=1, seconds_max=6)
            before = {pid: procfs.cpu_seconds([pid]) for pid in cluster.pids[:2]}
            await _move(client, [1, 2])
            sender, receiver = (procfs.cpu_seconds([pid]) - seconds for pid, seconds in before.items())
    rates = (number(megabytes / seconds) for seconds in (sender, receiver, sender + receiver))
    return [
        ["Rebuilding a replica, MB per CPU second", "Leader", "New replica", "Both"],
        [f"{entries:,} entries, {number(megabytes)} MB", *rates],
    ]


async def _move(client: aio.Client, nodes: list[int]) -> None:
    await client.cluster.reassign({TopicPartition(TOPIC, 0): nodes})
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while await client.cluster.moving():  # noqa: ASYNC110 # other processes
            await asyncio.sleep(0.3)
