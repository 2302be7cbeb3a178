"""Every input of the pipeline needs an output, and a pass needs kills."""

import pytest

from quorumlog.chaos.checkers.all import CHECKERS
from quorumlog.chaos.checkers.evidence import Evidence
from quorumlog.chaos.checkers.validity import gates
from quorumlog.chaos.history.reading import gather
from tests.chaos.histories.pipeline import CASES, end


def evidence_of(events):
    lines = [{"t": n, "p": "p", "s": n, "e": "ok", "f": "pipeline"} | one for n, one in enumerate(events)]
    return Evidence(gather({"workloads": ["pipeline"]}, [], lines))


@pytest.mark.parametrize(("codes", "events"), CASES)
def test_a_history_has_exactly_its_anomaly(codes, events):
    evidence = evidence_of(events)
    assert [one.code for checker in CHECKERS.values() for one in checker(evidence)] == codes.split()


def test_a_run_is_invalid_unless_both_programs_were_killed_and_inputs_were_compared():
    def closed(events):
        return [gate.name for gate in gates(evidence_of(events)) if "pipeline" in gate.name and not gate.open]

    kills = [{"action": "signal", "role": role, "signal": "SIGKILL"} for role in ("consumer", "worker")]
    assert closed([*kills, end("a", "a")]) == []
    assert closed([kills[0], kills[1] | {"signal": "SIGTERM"}]) == ["pipeline worker", "pipeline"]
