"""Faults in a node's system calls: slow syncs, I/O errors, a full disk, a wrong clock."""

import asyncio
import random
import signal
from typing import Any, ClassVar, override

from quorumlog.chaos.cluster.preload import Preload
from quorumlog.chaos.faults.fault import Layout
from quorumlog.chaos.faults.processes import OneNode
from quorumlog.util.clock import monotonic

LOOK_SECONDS = 0.05
SECOND = 10**9
DELAY_SECONDS = (0.2, 5.0)
DISK_BYTES_PER_SECOND = (5_000, 20_000, 100_000, 2_000_000)
AHEAD_SECONDS = (1, 30, 3600, 5 * 86_400)
RATES = (0.0, 0.5, 0.99, 1.01, 2.0, 100.0)
ROOMS_BYTES = (0, 10_000, 300_000, 1_100_000)
"""Choices of free space. With the last the disk fills during the fault; with the others nodes refuse records at
once.
"""


class _Answers(OneNode):
    """A fault that the preload library injects into one node or all."""

    needs_preload = True
    patience_seconds = 20.0
    counter: ClassVar[str]
    """The library's counter that shows that the fault took effect."""
    aims_at_all: ClassVar[float] = 0.25
    """The probability of targeting all nodes."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._told: list[tuple[Preload, int]] = []

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the target and the fault's own parameters."""
        aim = {"all_nodes": True} if rng.random() < cls.aims_at_all else super().draw(rng, layout)
        return aim | cls.draw_more(rng)

    @classmethod
    def draw_more(cls, rng: random.Random) -> dict[str, Any]:
        raise NotImplementedError

    def orders(self) -> dict[str, int]:
        """The settings for `Preload.order`."""
        raise NotImplementedError

    @override
    async def start(self) -> None:
        """Apply the settings to the targets."""
        nodes = self.scene.supervisor.nodes if self.parameters.get("all_nodes") else [await self.find()]
        self.targets = [f"node {node.number}" for node in nodes]
        for node in nodes:
            assert node.preload is not None, "the run was started without the library"
            self._told.append((node.preload, node.preload.count(self.counter)))
            node.preload.order(**self.orders())
        self.meanwhile(self._look())

    async def _look(self) -> None:
        while True:
            self._note()
            await asyncio.sleep(LOOK_SECONDS)

    def _note(self) -> None:
        count = sum(preload.count(self.counter) - before for preload, before in self._told)
        if count:
            self.effect = {self.counter: count}

    @override
    async def stop(self) -> None:
        """Reset the settings."""
        await super().stop()
        if self._told:
            self._note()
        while self._told:
            self._told.pop()[0].leave(*self.orders())


class SlowSync(_Answers):
    """Each sync takes longer."""

    kind = "slow_sync"
    counter = "syncs_delayed"

    @classmethod
    @override
    def draw_more(cls, rng: random.Random) -> dict[str, Any]:
        """Draw how much longer."""
        return {"delay_seconds": round(rng.uniform(*DELAY_SECONDS), 2)}

    @override
    def orders(self) -> dict[str, int]:
        return {"sync_delay_ns": int(self.parameters["delay_seconds"] * SECOND)}


class SlowDisk(_Answers):
    """The disk's throughput is capped, as when a cloud volume's burst credits end."""

    kind = "slow_disk"
    counter = "syncs_throttled"

    @classmethod
    @override
    def draw_more(cls, rng: random.Random) -> dict[str, Any]:
        """Draw the cap."""
        return {"bytes_per_second": rng.choice(DISK_BYTES_PER_SECOND)}

    @override
    def orders(self) -> dict[str, int]:
        return {"disk_bytes_per_second": int(self.parameters["bytes_per_second"])}


class _Errors(_Answers):
    """A given number of calls of one kind fail."""

    order: ClassVar[str]
    """The library's setting for the number of failures."""
    choices: ClassVar[tuple[int, ...]] = (1, 10**9)

    @classmethod
    @override
    def draw_more(cls, rng: random.Random) -> dict[str, Any]:
        """Draw how often."""
        return {"times": rng.choice(cls.choices)}

    @override
    def orders(self) -> dict[str, int]:
        return {self.order: self.parameters["times"]}


class SyncError(_Errors):
    """Syncs fail, once or always. The node exits and is restarted."""

    kind = "sync_error"
    counter = "syncs_failed"
    order = "sync_errors"


class WriteError(_Errors):
    """Writes to files fail, once or always."""

    kind = "write_error"
    counter = "writes_failed"
    order = "write_errors"


class ReadError(_Errors):
    """A victim starts again while reads of its database's tables fail, once, a few times or always."""

    kind = "read_error"
    counter = "reads_failed"
    order = "read_errors"
    choices = (1, 20, 10**9)
    spares_disks = False
    nodes_min = 3

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the victim, because a node may give up a database that it cannot read."""
        return {"node": rng.choice(layout.victims), **cls.draw_more(rng)}

    @override
    async def start(self) -> None:
        """Inject the errors, and kill the node so that it reads its tables again when it restarts."""
        await super().start()
        for node in self.scene.supervisor.nodes:
            if f"node {node.number}" in self.targets:
                node.signal(signal.SIGKILL)


class DiskFull(_Answers):
    """The disk has little or no free space while the fault lasts."""

    kind = "disk_full"
    counter = "times_full"

    @classmethod
    @override
    def draw_more(cls, rng: random.Random) -> dict[str, Any]:
        """Draw how much is left."""
        return {"room_bytes": rng.choice(ROOMS_BYTES)}

    @override
    def orders(self) -> dict[str, int]:
        return {"room_bytes": self.parameters["room_bytes"]}


class Clock(_Answers):
    """The time of day leaps by seconds or days, either way, or runs at another rate; afterwards it is right again."""

    kind = "clock"
    counter = "clock_readings"
    aims_at_all = 0.0

    @classmethod
    @override
    def draw_more(cls, rng: random.Random) -> dict[str, Any]:
        """Draw the leap or the rate."""
        if rng.random() < 1 / 3:
            return {"ahead_seconds": 0, "rate": rng.choice(RATES)}
        return {"ahead_seconds": rng.choice((-1, 1)) * rng.choice(AHEAD_SECONDS), "rate": 1.0}

    @override
    def orders(self) -> dict[str, int]:
        return {
            "clock_drift_since_ns": int(monotonic() * SECOND),
            "clock_drift_ppb": int((self.parameters["rate"] - 1) * SECOND),
            "clock_ahead_ns": self.parameters["ahead_seconds"] * SECOND,
        }
