"""Looks after one cluster: starts it, runs workloads in its turns, and keeps it frozen between them."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from itertools import count
from pathlib import Path

from dev.bench.compare import ROOT, clusters, processes, procfs
from dev.bench.compare.install import java_command
from dev.bench.compare.job import TIMEOUT_SECONDS, Figures, Job
from dev.bench.compare.plan import PROBE, SYSTEMS, WARM_UP, WORKLOADS, Cell, Setup, System

ATTEMPTS = 2
PROBES = 4
FAILED_STARTS_MAX = 2
ERRORS = (OSError, RuntimeError, ValueError)
"""What a broken cluster or driver causes."""


def log(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


@dataclass(frozen=True, slots=True)
class Settings:
    """The options of a run that all runners share."""

    peers: Path
    data: Path
    seconds: float
    repeats: int
    jvm_warm_up: float
    baseline: Path | None = None
    """The folder with the earlier release."""


class Runner:
    """Measures the systems that share a cluster. It replaces a cluster that breaks, and raises nothing for that."""

    def __init__(self, setup: Setup, systems: list[str], settings: Settings, *, warm: bool = True) -> None:
        self._setup = setup
        self._systems = [SYSTEMS[name] for name in systems]
        self._settings = settings
        self._warm = warm
        self._jvm = setup.kind is clusters.Kafka
        self._stack = ExitStack()
        self._cluster: clusters.Cluster | None = None
        self._checked = False
        """Whether the cluster has passed a probe since it was thawed, and since a workload failed."""
        self._failed_starts = 0
        self._idle_mb: list[float] = []
        self._practiced: set[Cell] = set()
        self._numbers = count()

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Let the cluster run, and start it if there is none."""
        try:
            if self._cluster:
                self._cluster.thaw()
            self._ready()
            yield
        finally:
            self._checked = False
            if self._cluster:
                self._cluster.freeze()

    def close(self) -> None:
        """Stop the cluster and delete its data."""
        self._cluster = None
        self._stack.close()

    def measure(self, cell: Cell) -> list[Figures]:
        """Return the measurements of one round, during a turn. One that failed is empty."""
        job = self._job(cell)
        jobs = [replace(job, repeats=1)] * job.repeats if job.kind == "failover" else [job]
        return [figures for one in jobs for figures in self._measure(cell, one)]

    def _ready(self) -> clusters.Cluster | None:
        """Return a cluster that works, or None once it has failed to start too often."""
        if self._cluster and not self._checked:
            try:
                self._probe(self._cluster)
            except ERRORS as error:
                log(f"{self._setup}: replacing the cluster: {error}\n{self._cluster.log_tails()}")
                self.close()
        while not self._cluster and self._failed_starts < FAILED_STARTS_MAX:
            try:
                self._start()
            except ERRORS as error:
                log(f"{self._setup}: the start or warm-up failed: {error}")
                self._failed_starts += 1
                self.close()
        self._checked = True
        return self._cluster

    def _start(self) -> None:
        log(f"{self._setup}: starting")
        setup, settings = self._setup, self._settings
        build = settings.baseline if setup.baseline else None
        self._cluster = cluster = self._stack.enter_context(
            clusters.running(setup.kind, settings.peers, settings.data, in_zones=setup.in_zones, build=build)
        )
        self._practiced.clear()
        procfs.settle(cluster.pids, quiet_seconds=0.5, seconds_max=2)
        self._idle_mb = [procfs.rss_megabytes([pid]) for pid in cluster.pids]
        self._probe(cluster)
        if self._warm:
            self._warm_up(cluster)

    def _probe(self, cluster: clusters.Cluster) -> None:
        """Wait until a new topic gets steady leaders that take records."""
        for attempt in range(1, PROBES + 1):
            if not cluster.alive:
                raise RuntimeError("a node has exited")
            try:
                self._drive(cluster, self._systems[0], PROBE)
                return
            except RuntimeError as error:
                if attempt == PROBES:
                    raise
                log(f"{self._setup}: not settled yet: {str(error).strip()[-200:]}")
                time.sleep(attempt)

    def _warm_up(self, cluster: clusters.Cluster) -> None:
        seconds = self._settings.jvm_warm_up if self._jvm else self._settings.seconds
        systems = self._systems if self._jvm else self._systems[:1]
        log(f"{self._setup}: warming up for {seconds:g} s")
        for system in systems:
            for step in WARM_UP:
                self._drive(cluster, system, replace(step.job, seconds=seconds * step.time_factor / len(systems)))

    def _job(self, cell: Cell) -> Job:
        settings, workload = self._settings, WORKLOADS[cell[1]]
        job = workload.job
        if job.kind == "disk":
            return replace(job, seconds=settings.seconds * SYSTEMS[cell[0]].disk_factor)
        warm_up = 2 if job.scattered else job.warm_up_seconds  # until the partitions are idle after their first use
        if job.kind == "failover":
            warm_up = 1
        elif self._jvm:  # a new kind of traffic makes the JVM compile again
            warm_up = max(warm_up, settings.jvm_warm_up / (60 if cell in self._practiced else 20))
        self._practiced.add(cell)
        seconds = settings.seconds * workload.time_factor
        return replace(job, seconds=seconds, repeats=settings.repeats, warm_up_seconds=warm_up)

    def _measure(self, cell: Cell, job: Job) -> list[Figures]:
        for attempt in range(1, ATTEMPTS + 1):
            if not (cluster := self._ready()):
                break
            try:
                if job.kind == "failover":
                    cluster.recover()
                    procfs.settle(cluster.pids, quiet_seconds=1, seconds_max=10)
                measurements = self._drive(cluster, SYSTEMS[cell[0]], job)
            except ERRORS as error:
                log(f"{' '.join(cell)} failed: {error}\n{cluster.log_tails()}")
                self._checked = False
                if job.kind == "failover":  # a node may still be down
                    self.close()
                if isinstance(error, TimeoutError):
                    break
            else:
                if job.kind == "disk":  # has one measurement per node
                    for figures, idle_mb in zip(measurements, self._idle_mb, strict=True):
                        figures["rss_idle_mb"] = idle_mb
                return [figures | cluster.figures | {"attempts": attempt} for figures in measurements] or [{}]
        return [{}]

    def _drive(self, cluster: clusters.Cluster, system: System, job: Job) -> list[Figures]:
        """Run a job in a driver process, once the nodes have finished deleting the previous topic."""
        number = next(self._numbers)
        job = replace(
            job,
            topic=f"{job.kind}-{number}",
            first_node=number,  # RabbitMQ can take a minute to notice that a node which has just resumed is frozen
            ports=cluster.ports_for(system.driver),
            pids=cluster.pids,
            grpc_address=cluster.grpc_address,
            tls=cluster.client_tls,
            topic_config=system.topic_config,
            java=java_command(self._settings.peers),
            java_warm_up_seconds=self._settings.jvm_warm_up / 6,
        )
        procfs.settle(job.pids, quiet_seconds=0.25, seconds_max=2)
        os.sync()
        program = "celery_workers" if job.kind == "celery" else system.driver
        command = [sys.executable, "-m", f"{__package__}.drivers.{program}", json.dumps(asdict(job))]
        env = {
            "PYTHONPATH": ":".join(
                str(path) for path in (ROOT, self._settings.peers / "nats-py", cluster.build) if path
            )
        }
        setup = job.java_warm_up_seconds + 30 + job.partitions / 20 + job.clients
        limit = setup + 3 * job.seconds * job.repeats + TIMEOUT_SECONDS
        with tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
            driver = processes.spawn(command, cluster.folder, out, err, env)
            try:
                code = driver.wait(limit)
            except subprocess.TimeoutExpired:
                code = None
            finally:
                processes.end(driver)
            out.seek(0)
            err.seek(0)
            printed, errors = out.read(), err.read().decode(errors="replace")[-1500:]
        if not printed:
            raise TimeoutError(f"no result in {limit:g} s\n{errors}") if code is None else RuntimeError(errors)
        if code != 0:
            log(f"cleaning up after {job.topic} failed: {errors}")
        measurements: list[Figures] = json.loads(printed)
        return measurements
