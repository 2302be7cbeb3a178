"""Counts the CPU time of clients and nodes."""

import os
import resource
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from dev.bench.compare.procfs import cpu_seconds, settle

QUIET_SECONDS = 0.15
IDLE_SECONDS = 1.0
IDLE_SAMPLES = 2


class Cost(NamedTuple):
    """Microseconds for one operation."""

    client: float
    nodes: float
    """CPU time of all nodes, above what they use when idle."""
    wall: float

    @property
    def cpu(self) -> float:
        return self.client + self.nodes


def _with_children(pid: int) -> list[int]:
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    return [pid, *(one for child in children for one in _with_children(int(child)))]


class Meter:
    """Measures blocks of code. The client is this process, with the commands that it has waited for."""

    def __init__(self, nodes: Sequence[int]) -> None:
        self._nodes = nodes
        self.cost: Cost | None = None
        """Of the latest block."""
        self.excused_seconds = 0.0
        """Client's CPU time that the present block is not charged for."""
        self._idle_cores = 0.0

    def learn_idle(self) -> None:
        """Find out what the nodes use when nobody calls them."""

        def cores() -> float:
            began = time.monotonic()
            before = cpu_seconds(self._nodes)
            time.sleep(IDLE_SECONDS)
            return (cpu_seconds(self._nodes) - before) / (time.monotonic() - began)

        self.settle()
        self._idle_cores = min(cores() for _ in range(IDLE_SAMPLES))  # the first may include earlier work

    def settle(self, quiet_seconds: float = QUIET_SECONDS) -> None:
        """Wait for the work that the nodes do in the background."""
        settle(self._nodes, quiet_seconds=quiet_seconds, seconds_max=60)

    @contextmanager
    def __call__(self, operations: int, *, helpers: Sequence[int] = ()) -> Iterator[None]:
        """Set `cost`. `helpers` are running processes that count as the client, with their children."""

        def client_seconds() -> float:
            ended = resource.getrusage(resource.RUSAGE_CHILDREN)
            living = [os.getpid(), *(one for helper in helpers for one in _with_children(helper))]
            return cpu_seconds(living) + ended.ru_utime + ended.ru_stime

        self.settle()
        self.excused_seconds = 0.0
        began = time.monotonic()
        client_before = client_seconds()
        nodes_before = cpu_seconds(self._nodes)
        yield
        wall = time.monotonic() - began
        client = client_seconds() - client_before - self.excused_seconds
        nodes = cpu_seconds(self._nodes) - nodes_before - self._idle_cores * wall
        self.cost = Cost(*(1e6 * max(0.0, seconds) / operations for seconds in (client, nodes, wall)))
