"""Histories of transactions, with and without each anomaly."""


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
