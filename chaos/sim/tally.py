"""What many runs add up to, and whether that is enough to mean anything."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from quorumlog.chaos.sim.cluster import options
from quorumlog.chaos.sim.cluster.failures import Verdict
from quorumlog.chaos.sim.faults.catalogue import KINDS

ENOUGH_SEEDS: Final = 200
"""With this many seeds, every kind of fault must have occurred, and the mean rates below must be met."""

OPERATIONS_PER_SECOND_MIN: Final = 50.0
STROKES_PER_SECOND_MIN: Final = 0.5
"""Mean rates during the fault phase, counting only faults that took effect. One seed may be lower if its cluster
stalls.
"""

ACKS_PER_SECOND_MIN: Final = 2.0
"""Records acknowledged per simulated second, over all; less would mean that the clusters mostly stood still."""

STROKES: Final = tuple(f"fault {name}" for name, kind in KINDS.items() if kind.weight > 0)

ALWAYS: Final = ("packets_lost", "packets_doubled", "packets_held_back", "packets_cut", "packets_dropped", "exits")
"""Counters of background faults, which are not scheduled."""

OPTIONS: Final = tuple(f"option {name}" for name in options.NAMES)
OPTION_WORK: Final = (
    "kafka_records_acked",
    "kafka_commits",
    "share_acks",
    "stream_acks",
    "results_acked",
    "amqp_confirms",
    "amqp_acks",
    "amqp_dead_letters",
    "requests_denied",
    "metadata_changes",
    "upgrades_under_faults",
)

MUST_HAPPEN: Final = (
    *OPTIONS,
    *OPTION_WORK,
    "elections",
    "configuration_changes",
    "fault lying_plane",
    "snapshot_installs",
    "cuts_between_snapshots",
    "repair_entered",
    "repair_exits",
    "damage_scrubbed",
    "nodes_removed",
    "older_copies_refused",
    "records_given_up",
    "healed_without_some",
    "segments_compacted",
    "lookups_checked",
    "transactions_committed",
    "transactions_aborted",
    "copiers_fenced",
    "jobs_acked",
    "leases_lost",
    "jobs_from_transactions",
    "jobs_read_compacted",
    "held_jobs_copied",
    "dead_letters",
    "timers_fired",
    "timers_cancelled",
    "schedules_fired",
    "ids_repeated",
    "jobs_cancelled",
    "prefetched_jobs_cancelled",
    "cancelled_jobs_acked",
    "jobs_forgotten",
    "keys_at_their_limit",
    "deliveries_beside_a_pause",
    "turns_awaited",
    "fairness_switched",
    "fair_jobs_purged",
)


@dataclass(slots=True)
class Outcome:
    """The result of one seed."""

    seed: int
    verdict: Verdict
    trace: str
    simulated_seconds: float
    cpu_seconds: float
    acked: int
    counts: dict[str, int]
    message: str = ""
    story: str = ""
    command: str = ""


@dataclass(slots=True)
class Tally:
    """The sum of outcomes."""

    seeds: int = 0
    simulated_seconds: float = 0.0
    cpu_seconds: float = 0.0
    acked: int = 0
    counts: Counter[str] = field(default_factory=Counter)
    failures: list[Outcome] = field(default_factory=list)

    def add(self, outcome: Outcome) -> None:
        """Count one run."""
        self.seeds += 1
        self.simulated_seconds += outcome.simulated_seconds
        self.cpu_seconds += outcome.cpu_seconds
        self.acked += outcome.acked
        self.counts.update(outcome.counts)
        if outcome.verdict is not Verdict.GREEN:
            self.failures.append(outcome)

    @property
    def violations(self) -> int:
        """Runs that failed, of whatever class."""
        return len(self.failures)

    @property
    def missing(self) -> list[str]:
        """What should have happened, and did not."""
        missing = []
        only_bystanders = self.counts["bystander_checks"] and not self.counts["seconds_under_faults"]
        if self.seeds >= ENOUGH_SEEDS and not only_bystanders:
            missing = [name for name in (*STROKES, *ALWAYS, *MUST_HAPPEN) if not self.counts[name]]
            operations, strokes = self._rates()
            if operations < OPERATIONS_PER_SECOND_MIN:
                missing.append("operations")
            if strokes < STROKES_PER_SECOND_MIN:
                missing.append("strokes")
        if self.acked < ACKS_PER_SECOND_MIN * self.simulated_seconds:
            missing.append(f"acks ({self.acked} in {self.simulated_seconds:.0f} s)")
        return missing

    def _rates(self) -> tuple[float, float]:
        """Operations and faults per second during the fault phase."""
        counts = self.counts
        seconds = max(1, self.counts["seconds_under_faults"])
        return counts["operations_under_faults"] / seconds, sum(counts[name] for name in STROKES) / seconds

    @property
    def verdict(self) -> Verdict:
        """The most severe result of all runs."""
        verdicts = {failure.verdict for failure in self.failures}
        for verdict in (Verdict.CORRECTNESS, Verdict.CRASH, Verdict.LIVENESS):
            if verdict in verdicts:
                return verdict
        return Verdict.INVALID if self.missing else Verdict.GREEN

    def last_line(self) -> str:
        """A one-line summary of all counts."""
        counts = self.counts
        strokes = _listed(counts, (name for name in sorted(counts) if name.startswith("fault ")))
        packets = _listed(counts, (name for name in ALWAYS if counts[name]))
        operations_rate, strokes_rate = self._rates()
        line = (
            f"seeds {self.seeds}, simulated hours {self.simulated_seconds / 3600:.2f}, operations "
            f"{counts['operations']}, acks {self.acked}, elections {counts['elections']}, snapshot installs "
            f"{counts['snapshot_installs']}, configuration changes {counts['configuration_changes']}, REPAIR entries "
            f"{counts['repair_entered']} and exits {counts['repair_exits']}, damaged entries found by scrubbing "
            f"{counts['damage_scrubbed']}, older copies turned away {counts['older_copies_refused']}, "
            f"nodes removed {counts['nodes_removed']}, records given up {counts['records_given_up']}, "
            f"bystander checks {counts['bystander_checks']}, "
            f"seeds in which nodes stayed dead {counts['healed_without_some']}, "
            f"under faults {operations_rate:.1f} operations and {strokes_rate:.2f} strokes a second; "
            f"seeds with: {_listed(counts, OPTIONS)}; {_listed(counts, OPTION_WORK)}; "
            f"faults: {strokes}, {packets}; violations {self.violations}"
        )
        return line + (f"; INVALID, for lack of {', '.join(self.missing)}" if self.missing else "")


def _listed(counts: Counter[str], names: Iterable[str]) -> str:
    return ", ".join(f"{name.split()[-1]} {counts[name]}" for name in names)
