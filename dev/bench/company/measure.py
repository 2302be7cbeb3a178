"""Takes a company's cluster through creation, ageing, rest, traffic and the loss of a node."""

import asyncio
import math
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from time import monotonic
from typing import cast, override

from dev.bench.company.history import history_of
from dev.bench.company.stalls import longest_stall
from dev.bench.company.workload import ABANDONED_GROUPS, DELETED_QUEUES, PARTITIONS, TIMEOUT_SECONDS, Company, traffic
from dev.bench.compare import FOLDER, clusters, procfs
from dev.bench.compare.job import HOST
from dev.bench.compare.processes import end
from dev.bench.compare.runner import log
from dev.bench.compare.tables import number
from quorumlog import aio
from quorumlog.descriptions import ReplicaDescription
from quorumlog.errors import QuorumlogError
from quorumlog.node.broker.cleanup.retention import QUEUE_TRIM_SECONDS_MAX
from quorumlog.node.broker.cleanup.snapshot_scheduler import PLAN_SECONDS, QUIET_SECONDS
from quorumlog.node.config.fields import FIELDS
from quorumlog.node.metadata.topics import CLUSTER_TOPIC

AGES = 1, 10
LAST = clusters.NODES[-1]
SCRAPES = 3
DELETIONS = 5
SNAPSHOTS_PER_SECOND = cast("float", FIELDS["background_snapshots_per_second"].default)

Table = list[list[str]]


def compare(data: Path, percents: Sequence[int], seconds: float, entries: int) -> tuple[Table, Table]:
    """Return a table with a column for each size at its greatest age, and one with each age of the last size."""
    runs = []
    for percent in percents:
        with clusters.running(clusters.QuorumlogAllPorts, FOLDER, data) as cluster:
            assert isinstance(cluster, clusters.QuorumlogAllPorts)
            log(f"a company's cluster at {percent}%")
            runs.append(run := _Run(cluster, percent, seconds, entries))
            try:
                asyncio.run(run.measure())
            except Exception:
                log(cluster.log_tails())
                raise
    by_size = [["A company's cluster, aged", *(f"{percent}%" for percent in percents), "Ratio"]]
    for name, first in runs[0].figures.items():
        by_size.append([name, *(number(one.figures[name]) for one in runs), _ratio(run.figures[name], first)])
    fresh, *aged = run.by_age
    titles = [f"{age * entries:,} entries" for age in AGES]
    by_age = [[f"At {percents[-1]}%, by history per partition", "Fresh", *titles, "Aged / fresh"]]
    for name in aged[0]:
        ratios = ", ".join(_ratio(one[name], fresh[name]) for one in aged) if fresh.get(name) else ""
        by_age.append([name, *(number(one[name]) if name in one else "" for one in run.by_age), ratios])
    return by_size if len(runs) > 1 else [row[:-1] for row in by_size], by_age


def _ratio(value: float, base: float) -> str:
    return f"{value / base:.2f}" if base else ""


class _Figures(dict[str, float]):
    @override
    def __setitem__(self, name: str, value: float) -> None:
        log(f"{name}: {number(value)}")
        super().__setitem__(name, value)


class _Run:
    """The life of one cluster. Each partition gets `entries` for each unit of age."""

    def __init__(self, cluster: clusters.QuorumlogAllPorts, percent: int, seconds: float, entries: int) -> None:
        self._cluster, self._percent, self._seconds, self._entries = cluster, percent, seconds, entries
        self.figures = _Figures()
        self.by_age: list[_Figures] = []

    async def measure(self) -> None:
        async with self._connected() as (client, company):
            await self._create(company)
            await self._at_rest(client, company)
        for before, age in zip((0, *AGES), AGES, strict=False):
            await self._grow_older(company.topics, age - before)
            async with self._connected() as (client, company):
                await self._at_rest(client, company)
                if age == AGES[-1]:
                    await self._under_traffic(client, company)
            self._starts(self.by_age[-1])

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[tuple[aio.Client, Company]]:
        async with aio.connect(self._cluster.grpc_address) as client, AsyncExitStack() as stack:
            company = Company(self._cluster, client, stack, self._percent)
            await company.connect()
            yield client, company

    def _cpu_ms(self) -> float:
        return 1000 * procfs.cpu_seconds(self._cluster.pids)

    async def _create(self, company: Company) -> None:
        async with longest_stall(HOST, self._cluster.ports, self.figures, "Longest stall while creating topics, ms"):
            for topic in company.topics:
                await company.create_topic(topic)
        await _settle(self._cluster)
        before = self._cpu_ms()
        await company.create_queues(company.queues)
        await _settle(self._cluster)
        self.figures["CPU to create a queue, ms"] = (self._cpu_ms() - before) / len(company.queues)
        await company.fill_backlogs()
        await company.skip_history()
        await asyncio.sleep(_seconds_to_rest(company.topics))

    async def _grow_older(self, topics: list[str], units: int) -> None:
        groups, queues = (units * math.ceil(full * self._percent / 100) for full in (ABANDONED_GROUPS, DELETED_QUEUES))
        log(f"adding {units * self._entries} entries a partition, {groups} abandoned groups, {queues} deleted queues")
        with self._cluster.stopped() as folders, history_of(folders) as history:
            history.add_records(topics, units * self._entries)
            history.add_abandoned_groups(topics, groups)
        log("the nodes have replayed that")
        quiet_at = monotonic() + _seconds_to_rest(topics)
        async with self._connected() as (client, company):
            await _restore_preferred_leaders(client)
            await company.skip_history()
            await company.create_result_queues(names := [f"old-{units}-{one}" for one in range(queues)])
            for name in names:
                await company.delete_queue(name)
        await asyncio.sleep(quiet_at - monotonic())

    async def _at_rest(self, client: aio.Client, company: Company) -> None:
        self.by_age.append(figures := _Figures())
        await company.create_result_queues(names := [f"result-{one}" for one in range(DELETIONS)])
        await _restore_preferred_leaders(client)
        await _settle(self._cluster)
        figures["Idle CPU without clients, % of a core"] = await idle_percent(self._cluster, self._seconds)
        before = self._cpu_ms()
        for node in [*clusters.NODES] * SCRAPES:
            assert self._cluster.page(node, "/metrics"), "the scrape has failed"
        figures["CPU to scrape all nodes, ms"] = (self._cpu_ms() - before) / SCRAPES
        before, written = self._cpu_ms(), sum(map(procfs.written_bytes, self._cluster.pids))
        for name in names:
            await company.delete_queue(name)
        await _settle(self._cluster)
        figures["CPU to delete a queue, ms"] = (self._cpu_ms() - before) / DELETIONS
        written = sum(map(procfs.written_bytes, self._cluster.pids)) - written
        figures["Written to delete a queue, kB"] = written / DELETIONS / 1000

    def _starts(self, figures: _Figures) -> None:
        """The crash comes first, or it would profit from the snapshots of the clean stop."""
        costs = []
        for name, stop in ("crash", signal.SIGKILL), ("clean stop", signal.SIGTERM):
            self._cluster.nodes[LAST].send_signal(stop)
            self._cluster.nodes[LAST].wait(TIMEOUT_SECONDS)
            self._cluster.restart(LAST)
            self._cluster.await_ready(LAST)
            costs.append(procfs.cpu_seconds([self._cluster.pids[LAST]]))
            figures[f"CPU of a node's start after a {name}, s"] = costs[-1]
        figures["Start after a crash / after a clean stop"] = costs[0] / costs[1]

    async def _under_traffic(self, client: aio.Client, company: Company) -> None:
        cluster, figures, seconds = self._cluster, self.figures, self._seconds
        terms = await _terms(client)
        await company.start_clients()
        await _settle(cluster)
        figures["Idle CPU with clients, % of a core"] = await idle_percent(cluster, seconds / 2)
        for name, send in ("record", company.record), ("job", company.job):
            await traffic(send, asyncio.sleep(seconds / 5))
            before = procfs.cpu_seconds(cluster.pids)
            sent = len(await traffic(send, asyncio.sleep(seconds)))
            figures[f"CPU per {name}, ms"] = 1000 * (procfs.cpu_seconds(cluster.pids) - before) / sent
        async with longest_stall(HOST, cluster.ports, figures, "Longest stall under traffic, ms"):
            await traffic(company.either, asyncio.sleep(seconds))
        figures["Elections without a fault"] = await _terms(client) - terms

        async with longest_stall(HOST, cluster.ports[:-1], figures, "Longest stall of the other nodes meanwhile, ms"):
            end(cluster.nodes[-1])
            figures["Node killed: slowest message, s"] = max(await traffic(company.either, asyncio.sleep(seconds / 2)))
            await traffic(company.either, _restart(cluster, figures))
        figures["Peak memory of a node, MB"] = max(procfs.rss_megabytes([pid], peak=True) for pid in cluster.pids)


def _seconds_to_rest(topics: list[str]) -> float:
    """How long after the last write the nodes are still trimming queues and taking snapshots."""
    snapshots_seconds = len(topics) * PARTITIONS / SNAPSHOTS_PER_SECOND
    return max(QUEUE_TRIM_SECONDS_MAX, QUIET_SECONDS + PLAN_SECONDS) + snapshots_seconds


async def _settle(cluster: clusters.Cluster) -> None:
    await asyncio.to_thread(procfs.settle, cluster.pids, quiet_seconds=1, seconds_max=6)


async def idle_percent(cluster: clusters.Cluster, seconds: float) -> float:
    before = procfs.cpu_seconds(cluster.pids)
    await asyncio.sleep(seconds)
    return 100 * (procfs.cpu_seconds(cluster.pids) - before) / seconds


async def _restore_preferred_leaders(client: aio.Client) -> None:
    """After a start any replica may lead. The nodes would take minutes to hand over, and not be idle meanwhile."""

    async def transfer(share: list[ReplicaDescription]) -> None:
        for one in share:
            with suppress(QuorumlogError):  # the next round tries again
                await client.cluster.transfer(one.topic, one.partition, one.wanted[0], timeout=5)

    async with asyncio.timeout(clusters.READY_SECONDS):
        while True:
            replicas = (await client.cluster.status(timeout=TIMEOUT_SECONDS)).nodes[0].replicas
            placed = [one for one in replicas if one.topic != CLUSTER_TOPIC and one.wanted]
            if not (misplaced := [one for one in placed if one.leader != one.wanted[0]]):
                break
            log(f"moving {len(misplaced)} partitions to their preferred leader")
            await asyncio.gather(*(transfer(misplaced[first::20]) for first in range(20)))
            await asyncio.sleep(0.5)
    await asyncio.sleep(3)  # for the groups to quiesce


async def _terms(client: aio.Client) -> int:
    """The sum over all Raft groups, which every election and transfer raises."""
    node = (await client.cluster.status(timeout=TIMEOUT_SECONDS)).nodes[0]
    assert node.reachable, node.error
    return sum(replica.leader_epoch for replica in node.replicas)


async def _restart(cluster: clusters.QuorumlogAllPorts, figures: dict[str, float]) -> None:
    begin = monotonic()
    cluster.restart(LAST)
    await asyncio.to_thread(cluster.await_ready, LAST)
    figures["Node restarted: until it has caught up, s"] = monotonic() - begin
