"""Payloads and timing, the same for every driver."""

import json
import math
import os
import random
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import pairwise
from time import monotonic
from typing import Any, override

from dev.bench.compare import procfs
from dev.bench.compare.job import SCATTERED_PER_SECOND, Figures, Job

POOL_BYTES = 16_000_000
EVENTS = 20_000
EVENT_KEY = slice(14, 22)
"""Where an event has its customer."""
EVENT_HEADERS: list[tuple[str, Any]] = [("content-type", b"application/json"), ("source", b"shop"), ("version", b"3")]


def rate(records: float, seconds: float) -> Figures:
    return {"records": records, "seconds": seconds, "per_second": records / seconds}


def random_key() -> bytes:
    return random.randbytes(8)


class CpuMeter:
    """The CPU time of all threads of the nodes and of a client, by default this process, from now on."""

    def __init__(self, nodes: Sequence[int], client: int | None = None) -> None:
        self._pids = {"client_cpu_us": [client or os.getpid()], "nodes_cpu_us": nodes}
        self._before = {name: procfs.cpu_seconds(pids) for name, pids in self._pids.items()}

    def per_record(self, records: int) -> Figures:
        return {
            name: 1e6 * (procfs.cpu_seconds(pids) - self._before[name]) / records for name, pids in self._pids.items()
        }


def _event(rng: random.Random) -> bytes:
    items = [
        {"sku": f"sku-{rng.randrange(5000)}", "count": rng.randint(1, 5), "cents": rng.randrange(9999)}
        for _ in range(3)
    ]
    order = {"id": rng.randbytes(16).hex(), "status": rng.choice(["new", "paid", "shipped"]), "items": items}
    return json.dumps({"customer": f"{rng.randrange(100_000):08}", **order}).encode()


@cache
def _values(events: bool, size: int, count: int) -> list[bytes]:
    rng = random.Random(0)
    return [_event(rng) if events else rng.randbytes(size) for _ in range(count)]


class Feed:
    """Random bytes or events to send, until the job's time or count is up. Its clock starts with the first."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._pool = _values(
            job.events, job.size, EVENTS if job.events else min(job.records_max, POOL_BYTES // job.size)
        )
        self.records = 0
        self.figures: Figures = {}

    def lists(self, length: int) -> Iterator[list[bytes]]:
        """Iterate over lists of about this length."""
        self._cpu, self._begin = CpuMeter(self._job.pids), monotonic()
        while (left := self._job.records_max - self.records) and monotonic() - self._begin < self._job.seconds:
            start = self.records % len(self._pool)
            values = self._pool[start : start + min(length, left)]
            self.records += len(values)
            yield values

    def acknowledged(self) -> None:
        """Stop the clock: all that was handed out is acknowledged."""
        self.figures = rate(self.records, monotonic() - self._begin) | self._cpu.per_record(self.records)


class Trips:
    """Times clients that each wait for one record before the next, starting shortly after all have had an ack.

    The job's measurements follow each other without a break.
    """

    def __init__(self, job: Job) -> None:
        self.value = random.Random(0).randbytes(job.size)
        self._job = job
        self._lock = threading.Lock()
        self._records = 0
        self._starting = set(range(job.clients))
        self._warm_at = math.inf
        self._latencies: list[float] = []
        self._bounds: list[tuple[float, int, float]] = []
        """The time, the count of latencies and the servers' CPU time, wherever a measurement begins or ends."""

    def again(self, client: int, sent_at: float) -> bool:
        """Record an acknowledgement; return whether the client should send another record."""
        now = monotonic()
        with self._lock:
            self._records += 1
            if self._warm_at == math.inf:
                self._starting.discard(client)
                if self._started():
                    self._warm_at = now + self._job.warm_up_seconds
            return self._records < self._job.records_max and (now < self._warm_at or self._add(sent_at, now))

    def _started(self) -> bool:
        return not self._starting

    def _add(self, sent_at: float, now: float) -> bool:
        self._latencies.append(now - sent_at)
        if not self._bounds or now - self._bounds[-1][0] >= self._job.seconds:
            self._bounds.append((now, len(self._latencies), procfs.cpu_seconds(self._job.pids)))
        return len(self._bounds) <= self._job.repeats

    def figures(self) -> list[Figures]:
        """Return the rate, the latencies and the servers' CPU time per record of each measurement."""
        measurements = []
        for (begin, first, cpu_before), (end, last, cpu) in pairwise(self._bounds[: self._job.repeats + 1]):
            ordered, count = sorted(self._latencies[first:last]), last - first
            latencies = {f"p{rank}_ms": 1000 * ordered[math.ceil(count * rank / 100) - 1] for rank in (50, 99)}
            measurements.append(rate(count, end - begin) | latencies | {"cpu_ms": 1000 * (cpu - cpu_before) / count})
        return measurements


class EndToEnd(Trips):
    """Also tells one sender where and when to send. Scattered traffic first uses each partition once, untimed."""

    @property
    def partition(self) -> int:
        return self._records % self._job.partitions if self._job.scattered else 0

    def pause(self, sent_at: float) -> float:
        """Return the seconds until the next record is due."""
        if self._job.scattered and self._started():
            return max(0, sent_at + 1 / SCATTERED_PER_SECOND - monotonic())
        return self._job.pause

    @override
    def _started(self) -> bool:
        return not self._job.scattered or self._records >= self._job.partitions


class Failover(Trips):
    """Causes a fault between two records of one client, and ends a second after records are taken again."""

    def __init__(self, job: Job, fault: Callable[[], None]) -> None:
        super().__init__(job)
        self._fault = fault
        self._moments: list[float] = []
        """Of the fault, and of each acknowledgement since."""

    @override
    def _add(self, sent_at: float, now: float) -> bool:
        if self._moments:
            self._moments.append(now)
            return now - self._moments[1] < 1
        self._fault()
        self._moments.append(monotonic())
        return True

    @override
    def figures(self) -> list[Figures]:
        """Return the longest time without an acknowledgement since the fault."""
        return [{"stall_ms": 1000 * max(later - earlier for earlier, later in pairwise(self._moments))}]
