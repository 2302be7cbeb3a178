"""Each checker of the mixed workload finds its anomaly, and accepts the similar history that is allowed."""

import pytest

from quorumlog.chaos.checkers.accounting import LEADERLESS_SECONDS
from quorumlog.chaos.checkers.all import CHECKERS
from quorumlog.chaos.checkers.evidence import Evidence
from quorumlog.chaos.checkers.stalls import SECOND
from quorumlog.chaos.checkers.validity import gates
from quorumlog.chaos.history.reading import gather
from quorumlog.node.broker.queues.deletion import STALL_SECONDS
from tests.chaos.histories.accounting import BACKUP, CASES, A, event, holds

pytestmark = pytest.mark.slow


def evidence_of(events):
    """One event begins each second."""
    lines = []
    for number, one in enumerate([event("queue", queue="q", topic="t", targets=["x", "y"]), *events]):
        line = {"t": (number + one.get("seconds", 0)) * SECOND, "p": "p", "s": number, "e": "ok", "f": "mixed"} | one
        lines += [line | {"t": number * SECOND, "e": "invoke"}, line]
    return Evidence(gather({"workloads": ["mixed"]}, [], lines))


@pytest.mark.parametrize(("code", "events"), CASES)
def test_a_history_has_exactly_its_anomaly(code, events):
    evidence = evidence_of(events)
    assert {one.code for checker in CHECKERS.values() for one in checker(evidence)} == set(code.split())


def test_a_run_is_invalid_until_a_backup_is_restored():
    def is_open(*events):
        return next(gate.open for gate in gates(evidence_of(events)) if gate.name == "mixed backups")

    assert not is_open(A, BACKUP, holds(q="a"))
    assert is_open(A, BACKUP, holds(1, q="a"))


def test_the_checker_knows_when_a_deletion_stops_waiting():
    assert LEADERLESS_SECONDS == STALL_SECONDS
