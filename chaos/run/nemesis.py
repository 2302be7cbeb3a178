"""Injects the faults of a schedule on time, and waits for each to take effect."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from pathlib import Path

from quorumlog.chaos.checkers.validity import IN_WINDOW_MIN, RECOVERY_SECONDS, share_tried, somebody_is_served
from quorumlog.chaos.cluster.observer import lacking
from quorumlog.chaos.faults.catalogue import FAULTS
from quorumlog.chaos.faults.fault import LOOK_SECONDS, Fault, Scene, wait
from quorumlog.chaos.history.progress import Progress
from quorumlog.chaos.history.writer import Recorder
from quorumlog.chaos.run.schedule import OF_CLIENTS, Planned, episodes
from quorumlog.util.clock import monotonic

SERVED_MIN = 2 * IN_WINDOW_MIN
"""Successful operations that show progress: twice the validity check's minimum, as it does not count them all."""
SERVE_SECONDS = 20.0
"""How much longer than planned a fault may last while clients make too little progress."""


class Nemesis:
    """Injects and records the faults of a run.

    Args:
        scene: the cluster and clients that the faults act on.
        folder: the run's folder, where the faults are recorded.
        seed: the schedule's random seed.
        say: called with each line of progress.
        rate: the operations per second that clients attempt; 0 without workloads.
        is_over: once this is true, the faults in force are healed and no more begin.
    """

    def __init__(
        self,
        scene: Scene,
        folder: Path,
        seed: int,
        say: Callable[[str], None],
        rate: float,
        is_over: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_over = is_over
        self._scene = scene
        self._seed = seed
        self._say = say
        self._served_min = SERVED_MIN * share_tried(rate)
        self._recorder = Recorder(folder, "nemesis")
        self._progress = Progress(folder)
        self._in_force: list[Fault] = []
        self._came: list[Planned] = []

    def close(self) -> None:
        self._recorder.close()

    async def inflict_all(
        self, plan: Iterable[Planned], began: float, seconds: float = math.inf, *, let_recover: bool = False
    ) -> list[Planned]:
        """Inject each fault at its planned time, or later if earlier faults or clients' recovery take longer. After
        `seconds`, an episode is skipped unless it has a new kind of fault. Returns the injected faults.

        `let_recover`: before each episode, wait for all nodes, so that one that is still starting costs no majority.

        Raises:
            QuorumlogError: a node did not do what a fault needs.
        """
        came = self._came
        for episode in episodes(plan):
            if monotonic() > began + seconds and {one.fault for one in episode} <= {one.fault for one in came}:
                continue
            planned_at = began + episode[0].at_seconds
            await self._wait(planned_at - monotonic())
            if let_recover:
                await self._until_recovered()
            late = monotonic() - planned_at
            try:
                async with asyncio.TaskGroup() as group:
                    for planned in episode:
                        group.create_task(self._inflict(planned, began + late))
            except ExceptionGroup as several:
                raise several.exceptions[0] from several
            await self._until_served()
        return came

    async def _wait(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        await wait(seconds, lambda: self._is_over() or until())

    async def _until_recovered(self) -> None:
        deadline = monotonic() + RECOVERY_SECONDS[1]
        nodes = len(self._scene.numbers)
        while monotonic() < deadline and not self._is_over():
            if not lacking(await self._scene.sight.statuses(), nodes, in_use=True):
                return
            await asyncio.sleep(LOOK_SECONDS)

    async def _until_served(self) -> None:
        before = self._progress.successes()
        await self._wait(RECOVERY_SECONDS[1], lambda: self._served_since(before))

    async def _inflict(self, planned: Planned, began: float) -> None:
        await self._wait(began + planned.at_seconds - monotonic())
        if self._is_over():
            return
        self._came.append(planned)
        fault = FAULTS[planned.fault](self._scene, planned.parameters)
        told = {"kind": fault.kind, "params": dict(fault.parameters), "seed": self._seed}
        operation = self._recorder.invoke("nemesis", phase="start", targets=[], **told)
        before = self._progress.successes()
        self._in_force.append(fault)
        try:
            await fault.start()
            self._say(f"{planned.at_seconds:6.1f} s  {fault.kind} {' '.join(fault.targets)}")
            await self._wait(began + planned.end_seconds - monotonic())
            # Another fault may delay this one's effect, and clients need a moment to find a new leader.
            if self._scene.clients or fault.kind not in OF_CLIENTS:  # a command may never talk to that node
                await self._wait(fault.patience_seconds, lambda: fault.has_bitten)
            await self._wait(SERVE_SECONDS, lambda: self._served_since(before) or not self._somebody_is_served())
        finally:
            await fault.stop()
            self._in_force.remove(fault)
            operation.ok(phase="stop", targets=fault.targets, bit=fault.bit, **told)
        if not fault.bit:
            self._say(f"          {fault.kind} {' '.join(fault.targets)} did not bite")

    def _served_since(self, before: int) -> bool:
        return self._progress.successes() - before >= self._served_min

    def _somebody_is_served(self) -> bool:
        targets = {target for fault in self._in_force for target in fault.targets}
        return somebody_is_served(len(self._scene.numbers), self._scene.clients, targets)
