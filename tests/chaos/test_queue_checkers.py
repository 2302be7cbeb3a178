"""Each queue checker finds its anomaly, and accepts the similar history that is allowed."""

import pytest

from quorumlog.chaos.checkers.all import CHECKERS
from quorumlog.chaos.checkers.evidence import Evidence
from quorumlog.chaos.history.reading import gather
from tests.chaos.histories.queues import CASES

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("code", "events"), CASES)
def test_a_history_has_exactly_its_anomaly(code, events):
    lines = [{"t": n, "p": "p", "s": n, "e": "ok", "f": "queue", "queue": "q"} | one for n, one in enumerate(events)]
    evidence = Evidence(gather({}, [], lines))
    assert [one.code for checker in CHECKERS.values() for one in checker(evidence)] == code.split()
