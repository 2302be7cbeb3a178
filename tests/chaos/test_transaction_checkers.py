"""Each transaction checker finds its anomaly, and accepts the similar history that is allowed."""

import pytest

from quorumlog.chaos.checkers.all import CHECKERS
from quorumlog.chaos.checkers.evidence import Evidence
from quorumlog.chaos.history.reading import gather

pytestmark = pytest.mark.slow


def final(*output, offset=1):
    values = [one.split() for one in output]
    return {"action": "final", "output": values, "offsets": {"0": offset} if offset else {}, "open": False}


INIT = {"action": "init", "name": "first", "id": "copier"}
COMMIT = {"action": "commit", "instance": "first", "count": 2}
READ = {"action": "read", "values": ["a|0|0"]}
WHOLE, EMPTY = final("a|0|0", "a|0|0"), final(offset=0)
CASES = [
    ("", [COMMIT, READ, INIT | {"name": "second"}, WHOLE]),
    ("", [COMMIT | {"e": "info"}, EMPTY]),
    ("", [COMMIT | {"e": "info"}, WHOLE]),
    ("K20", [COMMIT, final("a|0|0", "")]),
    ("K20", [COMMIT, WHOLE | {"offsets": {}}]),
    ("K21", [COMMIT, EMPTY]),
    ("K21", [COMMIT | {"e": "fail"}, WHOLE]),
    ("K21", [WHOLE]),
    ("K22", [READ, COMMIT, WHOLE]),
    ("K22", [COMMIT | {"e": "info"}, READ, EMPTY]),
    ("K25", [COMMIT, final("a|0|0 a|0|0")]),
    ("K25", [COMMIT, final("a|0|0 a|0|2", offset=3)]),
    ("K26", [EMPTY | {"open": True}]),
    ("K27", [INIT | {"name": "second"}, COMMIT, WHOLE]),
    ("", [INIT | {"name": "second", "id": "other"}, COMMIT, WHOLE]),
]


@pytest.mark.parametrize(("code", "events"), CASES)
def test_a_history_has_exactly_its_anomaly(code, events):
    head = {"p": "p", "e": "ok", "f": "txn", "name": "a"}
    evidence = Evidence(gather({}, [], [head | {"t": n, "s": n} | one for n, one in enumerate([INIT, *events])]))
    assert [one.code for checker in CHECKERS.values() for one in checker(evidence)] == code.split()
