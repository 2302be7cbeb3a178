"""What every fault has: exact parameters, a start and an end, and what shows that it bit."""

from __future__ import annotations

import asyncio
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar, Protocol

from quorumlog.chaos.cluster.clients import ClientProgram
from quorumlog.chaos.cluster.observer import ClusterObserver
from quorumlog.chaos.cluster.supervisor import Supervisor
from quorumlog.chaos.faults.proxy import Way
from quorumlog.util.clock import monotonic

LOOK_SECONDS = 0.05
UP_SECONDS = 20.0
"""How long a fault waits for a node that it can be aimed at."""

Parameters = Mapping[str, Any]
"""What JSON can hold, so that a schedule can be saved and replayed."""


@dataclass(frozen=True, slots=True)
class Layout:
    """What a schedule is drawn for: the number of nodes, how many of them have a replica of each partition, those whose
    disks may lose something, the partitions of the topic that faults are aimed at, and the workloads."""

    nodes: int
    replicas: int
    victims: tuple[int, ...]
    topic: str
    partitions: int
    workloads: tuple[str, ...]


class Network(Protocol):
    """What is between the nodes, and with a proxy between them and CLIENTS as well."""

    def way(self, source: int, target: int) -> Way:
        """The direction from one to another."""

    def reset(self, pairs: Iterable[tuple[int, int]]) -> int:
        """Reset the connections between these, if that can be done; returns how many."""


@dataclass(frozen=True, slots=True)
class Scene:
    """What faults have their hands on: `clients` by their workloads. `emptying` is locked while a node is emptied."""

    supervisor: Supervisor
    network: Network
    sight: ClusterObserver
    rng: random.Random
    clients: dict[str, ClientProgram] = field(default_factory=dict)
    emptying: asyncio.Lock = field(default_factory=asyncio.Lock)
    amqp_addresses: tuple[str, ...] = ()

    @property
    def numbers(self) -> tuple[int, ...]:
        """All node ids."""
        return tuple(node.number for node in self.supervisor.nodes)

    async def running(self) -> list[int]:
        """The nodes that run. While other faults keep all of them down it is waited until one is up again."""
        await wait(UP_SECONDS, lambda: any(node.pid is not None for node in self.supervisor.nodes))
        return [node.number for node in self.supervisor.nodes if node.pid is not None]


class Fault(ABC):
    """One fault, once.

    `start` returns when it is in force, `stop` when it is over as far as it can be undone; stopping twice, or before
    the start has succeeded, does no harm. `bit` has what was seen of its effect, and is empty as long as that is
    nothing.

    Args:
        scene: what it works on.
        parameters: as `draw` gives them, or as a schedule file has them.
    """

    kind: ClassVar[str]
    spares_disks: ClassVar[bool] = True
    """False: something may be lost from the disk of the node it is aimed at, which is a victim of the layout."""
    needs_room: ClassVar[bool] = False
    """True: replicas must have somewhere to go, so the run has more nodes than each partition has replicas."""
    nodes_min: ClassVar[int] = 1
    """What it does makes sense from so many nodes on."""
    needs_proxy: ClassVar[bool] = False
    """True: somebody must stand in between, which nobody does in namespaces."""
    needs_preload: ClassVar[bool] = False
    """True: the nodes of a run have to be started with the library of preload.py."""
    patience_seconds: ClassVar[float] = 0.0
    """How much longer than planned it goes on where it has not bitten, because other faults stood in its way."""

    def __init__(self, scene: Scene, parameters: Parameters) -> None:
        self.scene = scene
        self.parameters = parameters
        self.targets: list[str] = []
        self.bit: dict[str, Any] = {}
        self._meanwhile: asyncio.Task[None] | None = None

    @property
    def has_bitten(self) -> bool:
        """Whether something was seen of its effect already; some write down in `bit` only in the end what it was."""
        return bool(self.bit)

    @classmethod
    @abstractmethod
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw parameters."""

    @abstractmethod
    async def start(self) -> None:
        """Begin."""

    def meanwhile(self, work: Coroutine[Any, Any, None]) -> None:
        """Do something in the background until the end."""
        self._meanwhile = asyncio.create_task(work)

    async def stop(self) -> None:
        """End it, and first what it does in the background; what that failed with is raised."""
        task, self._meanwhile = self._meanwhile, None
        if task is None:
            return
        task.cancel()
        (ended,) = await asyncio.gather(task, return_exceptions=True)
        if isinstance(ended, Exception):
            raise ended


async def wait(seconds: float, until: Callable[[], bool]) -> None:
    """Wait until something is so, or time is up."""
    deadline = monotonic() + seconds
    while not until():
        if monotonic() >= deadline:
            return
        await asyncio.sleep(LOOK_SECONDS)
