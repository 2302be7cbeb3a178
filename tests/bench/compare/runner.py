"""Runs workloads on one kind of cluster, and goes on when some fail."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from tests.bench.compare import ROOT, clusters, processes, procfs
from tests.bench.compare.install import java_command
from tests.bench.compare.job import TIMEOUT_SECONDS, Figures, Job
from tests.bench.compare.plan import SYSTEMS, WARM_UP, WORKLOADS, Cell, Setup, System

ATTEMPTS = 2


def log(text: str) -> None:
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


@dataclass(frozen=True, slots=True)
class Runner:
    """Measures the systems that share one kind of cluster."""

    setup: Setup
    peers: Path
    data: Path
    seconds: float
    repeats: int
    jvm_warm_up: float

    def run(self, cells: Sequence[Cell]) -> Iterator[tuple[Cell, Figures]]:
        """Yield each measurement, empty if it failed. If a node dies by itself, the rest get a new cluster."""
        left, failures = list(cells), 0
        while left and failures < ATTEMPTS:
            try:
                yield from self._on_new_cluster(left)
            except (OSError, RuntimeError) as error:
                log(f"{self.setup}: the start or warm-up failed: {error}")
                failures += 1
        yield from ((cell, {}) for cell in left)

    def _on_new_cluster(self, left: list[Cell]) -> Iterator[tuple[Cell, Figures]]:
        log(f"{self.setup}: starting")
        with clusters.running(self.setup.kind, self.peers, self.data, in_zones=self.setup.in_zones) as cluster:
            procfs.settle(cluster.pids, quiet_seconds=0.5, seconds_max=2)
            idle_mb = [procfs.rss_megabytes([pid]) for pid in cluster.pids]
            self._warm_up(cluster, list(dict.fromkeys(system for system, _ in left)))
            while left:
                system, name = cell = left.pop(0)
                for job in self._jobs(system, name):
                    for index, figures in enumerate(self._measure(cluster, SYSTEMS[system], job)):
                        if figures and job.kind == "disk":  # has one measurement per node
                            figures["rss_idle_mb"] = idle_mb[index]
                        yield cell, figures
                if not cluster.alive and WORKLOADS[name].job.kind != "failover":
                    return

    def _warm_up(self, cluster: clusters.Cluster, systems: list[str]) -> None:
        jvm = self.setup.kind is clusters.Kafka
        seconds, systems = (self.jvm_warm_up, systems) if jvm else (self.seconds, systems[:1])
        log(f"{self.setup}: warming up for {seconds:g} s")
        for system in systems:
            for step in WARM_UP:
                share = seconds * step.time_factor / len(systems)
                self._drive(
                    cluster, SYSTEMS[system], replace(step.job, topic=f"{system}-{step.job.kind}", seconds=share)
                )

    def _jobs(self, system: str, name: str) -> list[Job]:
        """Return one job for all measurements, or one for each fault."""
        workload = WORKLOADS[name]
        seconds = self.seconds * (SYSTEMS[system].disk_factor if name == "disk" else workload.time_factor)
        repeats = min(self.repeats, 2) if workload.slow else self.repeats
        job = replace(workload.job, topic=f"{system}-{name}", seconds=seconds)
        if job.kind == "failover":
            # RabbitMQ can take a minute to notice that a node which has just resumed is frozen again.
            return [
                replace(job, topic=f"{job.topic}-{number}", first_node=number, warm_up_seconds=1)
                for number in range(repeats)
            ]
        warm_up = 2 if job.scattered else job.warm_up_seconds  # until the partitions are idle after their first use
        if self.setup.kind is clusters.Kafka:  # a new kind of traffic makes the JVM compile again
            warm_up = max(warm_up, self.jvm_warm_up / 20)
        return [replace(job, repeats=repeats, warm_up_seconds=warm_up)]

    def _measure(self, cluster: clusters.Cluster, system: System, job: Job) -> list[Figures]:
        for attempt in range(1, ATTEMPTS + 1):
            try:
                if job.kind == "failover":
                    cluster.recover()
                    procfs.settle(cluster.pids, quiet_seconds=1, seconds_max=10)
                measurements = self._drive(cluster, system, replace(job, topic=f"{job.topic}-{attempt}"))
                return [figures | cluster.figures | {"attempts": attempt} for figures in measurements]
            except (OSError, RuntimeError) as error:
                log(f"{job.topic} failed: {error}\n{cluster.log_tails()}")
                if isinstance(error, TimeoutError) or not cluster.alive:
                    break
        return [{}]

    def _drive(self, cluster: clusters.Cluster, system: System, job: Job) -> list[Figures]:
        """Run a job in a driver process, once the nodes have finished deleting the previous topic."""
        job = replace(
            job,
            ports=cluster.ports_for(system.driver),
            pids=cluster.pids,
            grpc_address=cluster.grpc_address,
            tls=cluster.client_tls,
            topic_config=system.topic_config,
            java=java_command(self.peers),
            java_warm_up_seconds=self.jvm_warm_up / 6,
        )
        procfs.settle(job.pids, quiet_seconds=0.25, seconds_max=2)
        os.sync()
        program = "celery_workers" if job.kind == "celery" else system.driver
        command = [sys.executable, "-m", f"{__package__}.drivers.{program}", json.dumps(asdict(job))]
        env = {"PYTHONPATH": f"{ROOT}:{self.peers / 'nats-py'}"}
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
