"""The order of a run: in each round, the clusters take short turns in a shuffled order.

A *cell* is a pair of names: a system and a workload. A *group* is the workloads of one turn, and a *setup* identifies
a cluster; see plan.py.
"""

import math
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from time import monotonic
from typing import NamedTuple

from dev.bench.compare.job import Figures
from dev.bench.compare.plan import DISK, FAULTS, SPEED, WORKLOADS, Cell, Group, Setup
from dev.bench.compare.runner import Runner, Settings, log

ROUNDS_MAX = 7
"""Unless their number is given."""
SLOW_ROUNDS = 2
"""Slow workloads run in only this many rounds, unless the number of rounds is given."""
FAILED_ROUNDS_MAX = 2
"""A cell that has failed so often is not tried again: its timeouts would use up the others' time."""
FAULTS_SHARE = 1 / 3
"""Of the time of a run."""
OVERTIME = 1.2
"""Times the planned duration. Even a first round starts no measurement after that."""


class Measurement(NamedTuple):
    cell: Cell
    round: int
    figures: Figures


class Rounds:
    """Measures cells in as many rounds as `rounds` says, or else as fit into `seconds`."""

    def __init__(
        self, cells: Sequence[Cell], settings: Settings, rounds: int | None, seconds: float = math.inf
    ) -> None:
        self._cells = cells
        self._settings = settings
        self._rounds = rounds
        self._seconds = seconds
        self._begin = monotonic()
        self._failures: Counter[Cell] = Counter()
        """By cell, in how many rounds it has failed."""

    def run(self) -> Iterator[Measurement]:
        """Yield each measurement, without figures if it failed."""
        # Faults get new clusters: a failure detector that has been frozen expects long silences.
        yield from self._repeat([FAULTS], self._on_new_clusters, FAULTS_SHARE)
        with ExitStack() as stack:
            runners = {}
            without_faults = [(system, workload) for system, workload in self._cells if workload not in FAULTS]
            for setup, cells in _by_cluster(without_faults).items():
                runner = Runner(setup, _systems(cells), self._settings)
                runners[setup] = runner
                stack.callback(runner.close)
                if not self._is_overtime():
                    with runner.turn():  # starts it and warms it up, outside any round
                        pass

            def take_turns(cells: list[Cell], round_: int) -> Iterator[Measurement]:
                for setup, own in _by_cluster(cells).items():
                    yield from self._turn(runners[setup], own, round_)

            # Only once: the peak of memory cannot be reset.
            yield from take_turns(self._cells_for(DISK, round_=1), round_=1)
            yield from self._repeat(SPEED, take_turns, share=1)

    def _repeat(
        self, groups: Sequence[Group], run: Callable[[list[Cell], int], Iterator[Measurement]], share: float
    ) -> Iterator[Measurement]:
        """Run the groups round after round. One is left out if it took longer last time than there is time left.

        The time ends when `share` of the whole run's seconds have passed.
        """
        took = [0.0] * len(groups)
        for round_ in range(1, (self._rounds or ROUNDS_MAX) + 1):
            for index, group in enumerate(groups):
                begin = monotonic()
                cells = self._cells_for(group, round_)
                fits = begin + took[index] - self._begin <= share * self._seconds
                if cells and (round_ == 1 or fits):
                    log(f"round {round_}: {', '.join(dict.fromkeys(name for _, name in cells))}")
                    yield from run(cells, round_)
                    took[index] = monotonic() - begin

    def _cells_for(self, group: Group, round_: int) -> list[Cell]:
        """Return the group's cells for a round, by workload, and within that in a shuffled order."""
        slow_too = self._rounds is not None or round_ <= SLOW_ROUNDS
        cells = [cell for cell in self._cells if self._failures[cell] < FAILED_ROUNDS_MAX]
        random.shuffle(cells)
        wanted = [name for name in group if slow_too or not WORKLOADS[name].slow]
        return [(system, workload) for name in wanted for system, workload in cells if workload == name]

    def _on_new_clusters(self, cells: list[Cell], round_: int) -> Iterator[Measurement]:
        for setup, own in _by_cluster(cells).items():
            runner = Runner(setup, _systems(own), self._settings, warm=False)
            try:
                yield from self._turn(runner, own, round_)
            finally:
                runner.close()

    def _turn(self, runner: Runner, cells: list[Cell], round_: int) -> Iterator[Measurement]:
        if self._is_overtime():
            return
        with runner.turn():
            for cell in cells:
                if self._is_overtime():
                    return
                measurements = runner.measure(cell)
                if not all(measurements):
                    self._failures[cell] += 1
                yield from (Measurement(cell, round_, figures) for figures in measurements)

    def _is_overtime(self) -> bool:
        return monotonic() - self._begin > OVERTIME * self._seconds


def _by_cluster(cells: Sequence[Cell]) -> dict[Setup, list[Cell]]:
    """Return the cells of each cluster, with the clusters in a shuffled order."""
    setups = list(dict.fromkeys(map(Setup.of, cells)))
    random.shuffle(setups)
    return {setup: [cell for cell in cells if Setup.of(cell) == setup] for setup in setups}


def _systems(cells: Sequence[Cell]) -> list[str]:
    return sorted({system for system, _ in cells})
