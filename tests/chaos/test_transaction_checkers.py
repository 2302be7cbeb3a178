"""Each transaction checker finds its anomaly, and accepts the similar history that is allowed."""

import pytest

from quorumlog.chaos.checkers.all import CHECKERS
from quorumlog.chaos.checkers.evidence import Evidence
from quorumlog.chaos.history.reading import gather
from tests.chaos.histories.transactions import CASES, INIT

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("code", "events"), CASES)
def test_a_history_has_exactly_its_anomaly(code, events):
    head = {"p": "p", "e": "ok", "f": "txn", "name": "a"}
    evidence = Evidence(gather({}, [], [head | {"t": n, "s": n} | one for n, one in enumerate([INIT, *events])]))
    assert [one.code for checker in CHECKERS.values() for one in checker(evidence)] == code.split()
