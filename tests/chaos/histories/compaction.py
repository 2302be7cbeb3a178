"""Histories of a compacted topic, with and without each anomaly.

Each case is (the expected anomaly code, or "" for none; the events). chaos/checkers/compaction.py has the codes.
An event succeeds, unless its "e" is "fail", or "info" for an unknown outcome.
"""

# Each row is (offset, key, value).
A = (0, "a", "1")
B = (1, "b", "1")
A_TOMBSTONE = (2, "a", None)
C = (3, "c", "1")


def append(row, **changes):
    """A conditional append, which asks for `offset` and is stored `at` an offset."""
    offset, key, value = row
    return {"action": "append", "offset": offset, "at": offset, "key": key, "value": value} | changes


def read(*rows, compacted_below=4, tombstones_expired_below=0):
    """A fetch from offset 0 that returns `rows`. By default, the whole log has been compacted."""
    return {
        "action": "read",
        "from": 0,
        "rows": rows,
        "compacted": compacted_below,
        "tombstones": tombstones_expired_below,
        "end": 4,
    }


ALL = [append(row) for row in (A, B, A_TOMBSTONE, C)]
CASES = [
    # Compaction removes A once it has passed the tombstone, and later the tombstone too.
    (
        "",
        [
            *ALL,
            read(A, B, A_TOMBSTONE, compacted_below=2),
            read(B, A_TOMBSTONE, C),
            read(B, C, tombstones_expired_below=3),
        ],
    ),
    ("", [append(A), append(B), append(A_TOMBSTONE, e="info"), read(B), read(A, B)]),  # A may or may not be replaced
    ("C1", [*ALL, read(A_TOMBSTONE, C)]),  # B is lost
    ("C1", [*ALL, read(B, C)]),  # the tombstone is gone too early
    ("C1", [*ALL, read(A, B, C, tombstones_expired_below=3)]),  # A outlives its tombstone
    ("C1", [*ALL, read()]),  # nothing is returned, though there are records
    ("C1", [append(A, e="fail"), read(A)]),  # a refused record is read
    ("C1", [*ALL, {"action": "end", "reached": 3}]),  # a replica cannot be read to its end
    ("C2", [append(A, at=1)]),  # stored at another offset than it asked for
    ("C2", [append(A), append(A, value="2")]),  # two appends win one offset
]
