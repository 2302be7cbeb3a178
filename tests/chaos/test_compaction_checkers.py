"""Each compaction checker finds its anomaly, and accepts the similar history that is allowed."""

import pytest

from quorumlog.chaos.checkers.all import CHECKERS
from quorumlog.chaos.checkers.evidence import Evidence
from quorumlog.chaos.history.reading import gather

pytestmark = pytest.mark.slow

A, B, NO_A, C = (0, "a", "1"), (1, "b", "1"), (2, "a", None), (3, "c", "1")


def append(row, **more):
    return {"action": "append", "offset": row[0], "at": row[0], "key": row[1], "value": row[2]} | more


def read(*rows, compacted=4, tombstones=0):
    return {"action": "read", "from": 0, "rows": rows, "compacted": compacted, "tombstones": tombstones, "end": 4}


ALL = [append(row) for row in (A, B, NO_A, C)]
CASES = [
    ("", [*ALL, read(A, B, NO_A, compacted=2), read(B, NO_A, C), read(B, C, tombstones=3)]),
    ("", [append(A), append(B), append(NO_A, e="info"), read(B), read(A, B)]),
    ("C1", [*ALL, read(NO_A, C)]),
    ("C1", [*ALL, read(B, C)]),
    ("C1", [*ALL, read(A, B, C, tombstones=3)]),
    ("C1", [*ALL, read()]),
    ("C1", [append(A, e="fail"), read(A)]),
    ("C1", [*ALL, {"action": "end", "reached": 3}]),
    ("C2", [append(A, at=1)]),
    ("C2", [append(A), append(A, value="2")]),
]


@pytest.mark.parametrize(("code", "events"), CASES)
def test_a_history_has_exactly_its_anomaly(code, events):
    lines = [{"t": n, "p": "p", "s": n, "e": "ok", "f": "keyed", "topic": "t"} | one for n, one in enumerate(events)]
    evidence = Evidence(gather({}, [], lines))
    assert [one.code for checker in CHECKERS.values() for one in checker(evidence)] == code.split()
