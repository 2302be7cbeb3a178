"""The results file of a long simulator run, which lets it resume after an interruption.

Each line covers a range of green seeds, with their totals, or one failed seed:

    code hash, commit, first-last, GREEN, simulated seconds, acks, counts
    code hash, commit, seed, verdict, simulated seconds, acks, counts

The counts are JSON, and missing in early lines. Their sum decides if the run is valid, however often it was resumed.
"""

import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple, override

from quorumlog.chaos.record import code_hash, commit_of
from quorumlog.chaos.sim.cluster.failures import Verdict
from quorumlog.chaos.sim.tally import Outcome, Tally
from quorumlog.common.files import replace_file

GREEN = Verdict.GREEN.name


class Line(NamedTuple):
    """One line of the file; `last` is inclusive."""

    code: str
    commit: str
    first: int
    last: int
    verdict: str
    seconds: float
    acks: int
    counts: Counter[str]

    @override
    def __str__(self) -> str:
        seeds = f"{self.first}" if self.first == self.last else f"{self.first}-{self.last}"
        counts = json.dumps(self.counts, sort_keys=True, separators=(",", ":")) if self.counts else ""
        return f"{self.code} {self.commit} {seeds} {self.verdict} {self.seconds:.1f} {self.acks} {counts}".rstrip()

    def touches(self, other: Line) -> bool:
        """Whether both are adjacent green ranges of the same code, and so can be merged."""
        alike = (self.code, self.commit, self.verdict, GREEN) == (other.code, other.commit, GREEN, other.verdict)
        return alike and (self.last + 1 == other.first or other.last + 1 == self.first)

    def joined(self, other: Line) -> Line:
        """Both as one line."""
        return self._replace(
            first=min(self.first, other.first),
            last=max(self.last, other.last),
            seconds=self.seconds + other.seconds,
            acks=self.acks + other.acks,
            counts=self.counts + other.counts,
        )


class Record:
    """Reads and writes the results file.

    Args:
        path: the file, which need not exist yet.
        root: of the repository.
    """

    def __init__(self, path: Path, root: Path) -> None:
        self._path = path
        self._code = code_hash(root)
        self._commit = commit_of(root)

    def _lines(self) -> Iterator[Line]:
        if self._path.exists():
            for text in self._path.read_text().splitlines():
                code, commit, seeds, verdict, seconds, acks, *rest = text.split(maxsplit=6)
                first, _, last = seeds.partition("-")
                counts = Counter(json.loads(rest[0]) if rest else {})
                yield Line(code, commit, int(first), int(last or first), verdict, float(seconds), int(acks), counts)

    def _green(self) -> list[Line]:
        """The green lines for the current code. If lines overlap, as in merged files, the longest wins."""
        green = [line for line in self._lines() if (line.code, line.verdict) == (self._code, GREEN)]
        apart: list[Line] = []
        for line in sorted(green, key=lambda line: line.first - line.last):
            if all(line.last < other.first or other.last < line.first for other in apart):
                apart.append(line)
        return apart

    def green_seeds(self) -> set[int]:
        """Seeds that need not be run again."""
        return {seed for line in self._green() for seed in range(line.first, line.last + 1)}

    def tally(self) -> Tally:
        """The totals of the green lines that have counts."""
        green = [line for line in self._green() if line.counts]
        return Tally(
            seeds=sum(line.last - line.first + 1 for line in green),
            simulated_seconds=sum(line.seconds for line in green),
            acked=sum(line.acks for line in green),
            counts=sum((line.counts for line in green), Counter[str]()),
        )

    def add(self, outcome: Outcome) -> None:
        """Write down the outcome of a seed."""
        seed = outcome.seed
        sums = (outcome.simulated_seconds, outcome.acked, Counter(outcome.counts))
        new = Line(self._code, self._commit, seed, seed, outcome.verdict.name, *sums)
        kept = []
        for line in self._lines():
            if line.touches(new):
                new = new.joined(line)
            elif str(line) != str(new):
                kept.append(line)
        self._path.parent.mkdir(parents=True, exist_ok=True)
        replace_file(self._path, "".join(f"{line}\n" for line in (*kept, new)).encode(), mode=0o644)
