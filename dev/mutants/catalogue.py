"""The mutants: known bugs of known classes, each a patch with a header that says what it is.

    Class: R4
    Breaks: a leader commits entries of older terms by counting
    Seen: PySyncObj #169
    Detectors: sim:1274 random tests/raft/test_scripts.py

The first detector is exact: a pytest node id, or a seed of `random` (the core alone), `groups` (consumer groups alone),
`sim` (whole clusters) or `outages` (with the servers around them). The others are files or folders of tests, or one of
these four programs without a seed, which then draws seeds.
The programs look at general invariants and do not know which mutant they run; some were written for a class.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

PATCHES: Final = Path(__file__).parent / "patches"

CLUSTERS: Final = frozenset(("sim", "outages"))
"""Simulators of whole clusters."""

GENERAL: Final = CLUSTERS | {"random", "groups"}
"""Detectors that run seeds."""

SIMULATED: Final = (
    *("R1", "R2", "R3", "R4", "R5", "R6", "R9", "R10", "R11", "R12", "R13", "R15", "R16", "R17", "R18", "R21", "R23"),
    *("D1", "D3", "D5", "L1", "L10", "L12", "L15"),
    *("Q1", "Q2", "Q3", "Q4", "Q5", "Q8", "Q9", "Q10", "Q11", "Q13", "Q14", "Q15"),
    *("P1", "P2", "P3"),  # protocols: AMQP, Kafka, and their permissions
)
"""Classes whose mutants one of `CLUSTERS` has to kill, each one of them, whatever else kills it."""

OTHERS: Final = (
    "R7",
    "R8",
    "R22",
    "D2",
    "D4",
    "D8",
    "D9",
    "D10",
    "D11",
    "D12",
    "L2",
    "L4",
    "L6",
    "L7",
    "L8",
    "L11",
    "Q7",
    "Q12",
    "P4",
    "X1",
    "X2",
    "X5",
    "A1",
)
"""Classes that any test may kill."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """One patch. `name` is that of its file, which begins with the class."""

    name: str
    bug_class: str
    breaks: str
    detectors: tuple[str, ...]
    text: str

    @property
    def fallbacks(self) -> list[str]:
        """Where to search when the first detector is stale: its program or file, then the others that may kill."""
        wider = dict.fromkeys(one.partition(":")[0] for one in self.detectors)
        return [one for one in wider if self.bug_class not in SIMULATED or one in CLUSTERS]


def read_mutant(path: Path) -> Mutant:
    """The mutant of a patch file. Raises KeyError where its header lacks a line."""
    text = path.read_text()
    header, _, _ = text.partition("\n--- a/")
    fields = dict(line.split(": ", 1) for line in header.splitlines() if ": " in line)
    return Mutant(path.stem, fields["Class"], fields["Breaks"], tuple(fields["Detectors"].split()), text)


def all_mutants() -> list[Mutant]:
    """All of them, class by class."""
    order = {name: place for place, name in enumerate(one for letter in "RDLQPXA" for one in _sorted(letter))}
    return sorted(
        (read_mutant(path) for path in PATCHES.glob("*.patch")), key=lambda one: (order[one.bug_class], one.name)
    )


def _sorted(letter: str) -> list[str]:
    return sorted((one for one in (*SIMULATED, *OTHERS) if one[0] == letter), key=lambda one: int(one[1:]))
