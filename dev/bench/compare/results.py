"""The JSON file of results. A new run replaces only the workloads that it repeats."""

import json
import statistics
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import NamedTuple, Self

from dev.bench.compare.job import Figures
from dev.bench.compare.plan import Cell


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement of a workload on a system. It has no figures if it failed."""

    system: str
    workload: str
    round: int
    """Counts the measurements of this system and workload, from 1."""
    figures: Figures
    conditions: str
    """Machine, versions and durations, so that merged runs that differ in them can be told apart."""
    pairing: str = ""
    """Names the run and its round. Only samples that agree in it were measured beside each other."""


class Spread(NamedTuple):
    """One figure over all its measurements."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Self:
        return cls(statistics.median(values), min(values), max(values))


@dataclass(slots=True)
class Results:
    """All samples, and the reason for each system that was skipped."""

    samples: list[Sample] = field(default_factory=list)
    skipped: dict[str, str] = field(default_factory=dict)

    @classmethod
    def load(cls, path: Path) -> Self:
        try:
            saved = json.loads(path.read_bytes())
            return cls([Sample(**sample) for sample in saved["samples"]], saved["skipped"])
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise SystemExit(f"cannot read results of make compare from {path}: {error}") from error

    def save(self, path: Path) -> None:
        temporary = path.with_suffix(".tmp")
        temporary.write_text(json.dumps(asdict(self), indent=1) + "\n")
        temporary.replace(path)

    def add(self, sample: Sample) -> None:
        """Add a sample. It replaces those of its system and workload from its round on."""
        replaced = [one for one in self.of(sample.system, sample.workload) if one.round >= sample.round]
        self.samples = [*(one for one in self.samples if one not in replaced), sample]
        self.skipped.pop(sample.system, None)

    def of(self, system: str, workload: str) -> list[Sample]:
        return [one for one in self.samples if (one.system, one.workload) == (system, workload)]

    def spread(self, system: str, workload: str, figure: str) -> Spread | None:
        values = [one.figures[figure] for one in self.of(system, workload) if figure in one.figures]
        return Spread.of(values) if values else None

    def ratios(self, one: Cell, other: Cell, figure: str) -> list[float]:
        """Divide one cell's figure by another's in each round that has both."""
        above, below = self._by_round(one, figure), self._by_round(other, figure)
        return [value / below[pairing] for pairing, value in above.items() if below.get(pairing)]

    def _by_round(self, cell: Cell, figure: str) -> dict[str, float]:
        values: dict[str, list[float]] = {}
        for sample in self.of(*cell):
            if sample.pairing and figure in sample.figures:
                values.setdefault(sample.pairing, []).append(sample.figures[figure])
        return {pairing: statistics.median(some) for pairing, some in values.items()}
