"""The result of checking a chaos run: its outcome, anomalies and totals."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from enum import Enum
from typing import Any

from quorumlog.chaos.checkers.anomaly import Anomaly
from quorumlog.chaos.checkers.validity import Gate


class Finding(Enum):
    """The outcome of a run. An invalid run proves nothing and may be repeated; a run that shows a bug has failed."""

    PASSED = "passed"
    ANOMALY = "anomaly"
    INVALID = "invalid"
    BUG = "bug"

    @property
    def exit_code(self) -> int:
        return {Finding.PASSED: 0, Finding.ANOMALY: 3, Finding.INVALID: 4, Finding.BUG: 5}[self]


@dataclass(frozen=True, slots=True)
class Totals:
    """What a run amounted to: records acknowledged, records read, faults of each kind."""

    acks: int
    reads: int
    faults: dict[str, int]


@dataclass(frozen=True, slots=True)
class Verdict:
    """The judgement of a run.

    `counts` has the number of anomalies per rule code, and `anomalies` the first few for each code. `gates` has every
    condition for passing, whether met or not.
    """

    finding: Finding
    counts: dict[str, int]
    anomalies: tuple[Anomaly, ...]
    gates: tuple[Gate, ...]
    totals: Totals

    def to_json(self) -> dict[str, Any]:
        """Return the contents of verdict.json."""
        return {
            "verdict": self.finding.value,
            "counts": self.counts,
            "anomalies": [asdict(one) for one in self.anomalies],
            "gates": [{**asdict(gate), "open": gate.open} for gate in self.gates],
            "totals": asdict(self.totals),
        }

    def to_text(self) -> str:
        """Return a readable report, with the anomalies first."""
        lines = [f"verdict: {self.finding.value}"]
        for one in self.anomalies:
            lines += [f"{one.code} {one.subject}: {one.explanation}", *(f"    {name}" for name in one.operations)]
        for code, count in self.counts.items():
            lines.append(f"{code}: {count} in all")
        for gate in self.gates:
            if not gate.open:
                lines.append(f"gate {gate.name}: {gate.measured:g} of {gate.required:g}: {gate.explanation}")
        return "\n".join(lines)
