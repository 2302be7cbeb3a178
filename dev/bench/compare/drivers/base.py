"""The interface of a driver, and the steps of each workload."""

import json
import os
import signal
import sys
from abc import ABC, abstractmethod
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from statistics import median
from time import monotonic

from dev.bench.compare import procfs
from dev.bench.compare.drivers.timing import CpuMeter, EndToEnd, Failover, Feed, Trips, rate
from dev.bench.compare.job import REPLICAS, Figures, Job


class Driver(ABC):
    """One system's client. Where a system has no partitions, a topic is that many streams or queues."""

    reads_again = True
    """Whether consumed records are still there."""

    def __init__(self, job: Job) -> None:
        self.job = job

    @abstractmethod
    def create(self) -> None:
        """Create the topic with three replicas."""

    @abstractmethod
    def delete(self) -> None:
        """Delete the topic."""

    @abstractmethod
    def leaders(self) -> list[int]:
        """Return the index of each partition's leader."""

    @abstractmethod
    def stored(self) -> int:
        """Return how many records the topic has."""

    @abstractmethod
    def produce(self, feed: Feed) -> None:
        """Send one record to each partition and wait. Then send the feed, and tell it when all is acknowledged."""

    @abstractmethod
    def trips(self, trips: Trips, nodes: list[int]) -> None:
        """Run the job's clients, each on one partition. One that connects to a single node uses `nodes[partition]`."""

    @abstractmethod
    def handlers(self, trips: Trips) -> None:
        """Run the job's clients on its shared producers. Each record has a random key, or goes to a random queue."""

    @abstractmethod
    def end_to_end(self, trips: EndToEnd) -> None:
        """Time single records from the send until a consumer on another connection has them."""

    @abstractmethod
    def consume(self, records: int) -> float:
        """Read that many values, with an ack each in a queue job. Return the seconds from subscribing to the last."""

    def fill(self, seconds: float) -> Figures:
        """Produce, and check that every record is stored."""
        feed, before = Feed(replace(self.job, seconds=seconds)), self.stored()
        self.produce(feed)
        if (stored := self.stored() - before) != (sent := feed.records + self.job.partitions):
            raise RuntimeError(f"{sent} records were sent, {stored} are stored")
        return feed.figures

    def throughput(self) -> list[Figures]:
        return [self.fill(self.job.seconds) for _ in range(self.job.repeats)]


def _disk(driver: Driver) -> list[Figures]:
    """Write once, for the time of all measurements, and return the figures of each node."""
    job = driver.job
    before = {pid: procfs.written_bytes(pid) for pid in job.pids}
    figures = driver.fill(job.seconds * job.repeats)
    figures["settled"] = procfs.settle(job.pids, quiet_seconds=1, seconds_max=15)
    shares = {pid: (procfs.written_bytes(pid) - before[pid]) / (figures["records"] * job.size) for pid in job.pids}
    if (least := min(shares.values())) < 0.5:
        raise RuntimeError(f"a node wrote only {least:.2f} bytes per byte: is --data on a real disk?")
    return [
        figures | {"per_byte": shares[pid], "rss_peak_mb": procfs.rss_megabytes([pid], peak=True)} for pid in shares
    ]


def _trips(driver: Driver) -> list[Figures]:
    trips = Trips(driver.job)
    driver.trips(trips, driver.leaders())
    return trips.figures()


def _handlers(driver: Driver) -> list[Figures]:
    trips = Trips(driver.job)
    driver.handlers(trips)
    return trips.figures()


def _probe(driver: Driver) -> list[Figures]:
    """Fail unless every partition of a new topic takes records, and keeps its leader meanwhile."""
    leaders, trips = driver.leaders(), Trips(driver.job)
    driver.trips(trips, leaders)
    if driver.leaders() != leaders:
        driver.delete()
        raise RuntimeError("the leaders are still changing")
    return trips.figures()


def _end_to_end(driver: Driver) -> list[Figures]:
    if driver.job.partitions > 1:  # creating them must not overlap the measurement
        driver.leaders()
        procfs.settle(driver.job.pids, quiet_seconds=0.5, seconds_max=8)
    trips = EndToEnd(driver.job)
    driver.end_to_end(trips)
    return trips.figures()


def _read(driver: Driver) -> list[Figures]:
    """Read the whole topic, as often as fits into each measurement, and count the median pass.

    A new confluent-kafka consumer sometimes waits for half a second, which would outweigh many short passes.
    """
    records, measurements = driver.stored(), []
    for _ in range(driver.job.repeats):
        until, passes = monotonic() + driver.job.seconds * 2 / 3, [driver.consume(records)]
        while monotonic() < until:
            passes.append(driver.consume(records))
        measurements.append(rate(records, median(passes)))
    return measurements


def _fill_and_drain(driver: Driver) -> Figures:
    job = driver.job
    procfs.settle(job.pids, quiet_seconds=0.25, seconds_max=2)  # the previous measurement's last acks
    filled = driver.fill(job.seconds)
    records = int(filled["records"]) + job.partitions
    cpu = CpuMeter(job.pids)
    sent = {f"sent_{name}": filled[name] for name in ("per_second", "client_cpu_us", "nodes_cpu_us")}
    return rate(records, driver.consume(records)) | cpu.per_record(records) | sent


def _consume(driver: Driver) -> list[Figures]:
    job = driver.job
    if job.acks or not driver.reads_again:
        return [_fill_and_drain(driver) for _ in range(job.repeats)]
    driver.fill(job.seconds * job.repeats)
    return _read(driver)


def _singles(driver: Driver) -> list[Figures]:
    """Each partition has one waiting sender, so neither client nor server can put two records into a batch."""
    driver.trips(Trips(replace(driver.job, seconds=30 * driver.job.seconds, repeats=1)), driver.leaders())
    return _read(driver)


def _failover(driver: Driver) -> list[Figures]:
    job, leader = driver.job, driver.leaders()[0]

    def fault() -> None:
        with ThreadPoolExecutor(1) as thread:  # this thread may be running an event loop
            if thread.submit(driver.leaders).result() != [leader]:
                raise RuntimeError("the leader changed before the fault")
        os.kill(job.pids[leader], signal.SIGSTOP if job.freeze else signal.SIGKILL)

    failover = Failover(job, fault)
    driver.trips(failover, [(leader + 1) % REPLICAS])
    return failover.figures()


def main(kind: type[Driver]) -> None:
    """Run the job in the first argument, on a topic of its own."""
    driver = kind(Job(**json.loads(sys.argv[1])))
    driver.create()
    match driver.job.kind:
        case "probe":
            figures = _probe(driver)
        case "produce":
            figures = driver.throughput()
        case "disk":
            figures = _disk(driver)
        case "trips":
            figures = _trips(driver)
        case "handlers":
            figures = _handlers(driver)
        case "end-to-end" | "job":
            figures = _end_to_end(driver)
        case "consume" | "queue":
            figures = _consume(driver)
        case "singles":
            figures = _singles(driver)
        case "failover":
            figures = _failover(driver)
    print(json.dumps(figures), flush=True)  # they hold even if the deletion fails
    if driver.job.kind != "failover":
        driver.delete()
