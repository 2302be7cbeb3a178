"""Measures how long a node takes to repair lost or damaged data."""

import asyncio
import os
import secrets
import shutil
from dataclasses import dataclass
from pathlib import Path

from quorumlog import aio
from quorumlog.cli.arguments import CLIENT_ID
from quorumlog.cli.bench.measure import Settings, cycle_lists, payload_lists
from quorumlog.cli.bench.watching import LOOK_SECONDS, Wholeness, until_next_look, until_whole
from quorumlog.cli.output import Progress
from quorumlog.testing.cluster import DevCluster
from quorumlog.util.clock import monotonic

MEGABYTE = 10**6
SECONDS_PER_GIGABYTE_MAX = 600.0
"""The time limit for the repair."""
REST_PER_LOOK = 5.0
"""The pause after a status poll, as a multiple of its duration. With many partitions, polling slows the repair."""
KEPT = ("node.toml", "node.log")
"""The files in a node's folder that are not data."""
TABLE_SUFFIXES = (".sst", ".blob", ".log")


@dataclass(frozen=True, slots=True)
class Healed:
    """Times from the node's start until all replicas were intact, and until that was confirmed (`watched_seconds`)."""

    harm: str
    size_bytes: int
    seconds: float
    watched_seconds: float
    settings: Settings

    def as_json(self) -> dict[str, object]:
        """Return the result as JSON with stable keys."""
        return {
            "workload": self.settings.workload,
            "harm": self.harm,
            "megabytes": round(self.size_bytes / MEGABYTE, 1),
            "seconds": round(self.seconds, 1),
            "watched_seconds": round(self.watched_seconds, 1),
            "seconds_per_gigabyte": round(self.seconds * 1000 * MEGABYTE / self.size_bytes, 1),
            "megabytes_per_second": round(self.size_bytes / MEGABYTE / self.seconds, 1),
            "settings": {
                "partitions": self.settings.partitions,
                "replicas": self.settings.replicas,
                "size_bytes": self.settings.size_bytes,
                "seed": self.settings.seed,
                "own_nodes": self.settings.own_nodes,
            },
        }


async def healing(cluster: DevCluster, settings: Settings, megabytes: int, harm: str, progress: Progress) -> Healed:
    """Fill a topic, damage one node's data, restart the node and wait until it is repaired.

    `harm` is "wipe" (everything is gone), "truncate" (every table and journal is cut in half) or "flip" (a bit in the
    middle of every table of a megabyte or more, which the node has to find by itself).

    Raises:
        TimedOut: the node is not repaired in time.
        QuorumlogError: a record was not delivered.
    """
    topic = f"bench-{secrets.token_hex(4)}"
    async with aio.connect(cluster.bootstrap, client_id=f"{CLIENT_ID}-bench") as client:
        await client.topics.create(topic, partitions=settings.partitions, replicas=settings.replicas)
        size_bytes = 0
        async with client.producer(buffer_memory=settings.buffer_memory_bytes) as producer:
            for values in cycle_lists(payload_lists(settings)):
                if size_bytes >= megabytes * MEGABYTE:
                    break
                await producer.send_many(topic, values)
                size_bytes += len(values) * settings.size_bytes
                progress.show(f"{size_bytes // MEGABYTE} of {megabytes} MB sent")
        victim = await until_whole(client, topic, 0, len(cluster.nodes))
        cluster.kill(victim)
        _harm(cluster.nodes[victim].config.parent, harm)
        if harm == "flip":
            _scrub_at_full_rate(cluster.nodes[victim].config)
        progress.show(f"node {victim} is restarting after {harm}")
        began = monotonic()
        cluster.start_again(victim)
        within = max(1.0, size_bytes / MEGABYTE / 1000) * SECONDS_PER_GIGABYTE_MAX
        supervising = asyncio.create_task(_supervise(cluster, victim))
        whole = Wholeness(topic, len(cluster.nodes))
        look_seconds = 0.0
        try:
            while whole.since is None or (harm == "flip" and not whole.read_through):
                await until_next_look(began, within, max(LOOK_SECONDS, REST_PER_LOOK * look_seconds))
                asked = monotonic()
                whole.look(await client.cluster.status(), monotonic())
                look_seconds = monotonic() - asked
        finally:
            supervising.cancel()
        return Healed(harm, size_bytes, whole.since - began, monotonic() - began, settings)


async def _supervise(cluster: DevCluster, node_id: int) -> None:
    """Restart the node if it exits. It does when compaction hits a damaged table, which its next start discards."""
    while True:
        await asyncio.sleep(LOOK_SECONDS)
        if cluster.has_ended(node_id):
            cluster.start_again(node_id)


def _scrub_at_full_rate(config: Path) -> None:
    """By default the node would take a day to find the damage."""
    config.write_text(f"scrub_period_seconds = 1\n{config.read_text()}")


def _harm(folder: Path, harm: str) -> None:
    if harm == "flip":
        for path in (*folder.rglob("*.sst"), *folder.rglob("*.blob")):
            if len(table := bytearray(path.read_bytes())) >= MEGABYTE:
                table[len(table) // 2] ^= 1
                path.write_bytes(table)
        return
    if harm == "truncate":
        for path in folder.rglob("*"):
            if path.suffix in TABLE_SUFFIXES and path.name not in KEPT:
                os.truncate(path, path.stat().st_size // 2)
        return
    for path in folder.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        elif path.name not in KEPT:
            path.unlink()
