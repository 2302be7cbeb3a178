"""Histories of a compacted topic, with and without each anomaly."""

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
