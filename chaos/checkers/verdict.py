"""The result of checking a chaos run: its outcome, anomalies and totals."""

from __future__ import annotations

import shlex
from dataclasses import asdict, dataclass
from enum import Enum
from typing import Any

from quorumlog.chaos.checkers.anomaly import Anomaly
from quorumlog.chaos.checkers.validity import Gate
from quorumlog.proto.text import printable

APPLICATION_FAILED = 6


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
class ApplicationVerdict:
    """How the user's command ended. A negative `exit_code` is a signal. `overdue`: the run had to stop it."""

    command: list[str]
    exit_code: int
    overdue: bool

    @property
    def word(self) -> str:
        return "failed" if self.exit_code else "passed"

    @property
    def explanation(self) -> str:
        how = f"signal {-self.exit_code}" if self.exit_code < 0 else f"exit code {self.exit_code}"
        late = " had to be stopped, and" if self.overdue else ""
        return f"`{printable(shlex.join(map(str, self.command)))}`{late} ended with {how}"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The judgement of a run.

    `counts` has the number of anomalies per rule code, and `anomalies` the first few for each code. `gates` has every
    condition for passing, whether met or not. `finding` is about the cluster, apart from the `application`.
    """

    finding: Finding
    counts: dict[str, int]
    anomalies: tuple[Anomaly, ...]
    gates: tuple[Gate, ...]
    totals: Totals
    application: ApplicationVerdict | None = None

    @property
    def exit_code(self) -> int:
        """An anomaly or a bug of the cluster comes first, because it may be why the application failed."""
        if self.application and self.application.exit_code and self.finding in (Finding.PASSED, Finding.INVALID):
            return APPLICATION_FAILED
        return self.finding.exit_code

    def to_json(self) -> dict[str, Any]:
        """Return the contents of verdict.json."""
        theirs = self.application
        return {
            "verdict": self.finding.value,
            **({"application": {"verdict": theirs.word, **asdict(theirs)}} if theirs else {}),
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
        if self.application:
            lines[0] += " (of the cluster)"
            faults = sum(self.totals.faults.values())
            under = f"after {faults} fault{'s' * (faults > 1)}" if faults else "before any fault began"
            lines.append(f"application: {self.application.word}: {self.application.explanation} {under}")
        return "\n".join(lines)
