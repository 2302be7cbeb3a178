"""Histories of the mixed workload, with and without each anomaly."""

from quorumlog.chaos.checkers.accounting import COPIES_MAX, LEADERLESS_SECONDS


def row(name, **changes):
    return {"id": name, "key": "k", "crc": 1, "topic": "t", "at": [0, "abc".index(name)]} | changes


def event(action, **details):
    return {"action": action, **details}


def send(names, **changes):
    return event("send", kind="plain", commit=True, size=10, rows=[row(name) for name in names]) | changes


def read(name, **changes):
    return event("read", by="grpc", queue="q", rows=[row(name, **changes)])


def log(*rows, start=0, compacted=False):
    return {"rows": rows, "starts": [start], "compacted": compacted}


def holds(backup=None, logs=None, dropped=0, stuck="", **queues):
    rows = {queue: [row(name) for name in names] for queue, names in queues.items()}
    return event("inventory", backup=backup, stuck=stuck, logs=logs or {}, queues=rows, dropped={"q": dropped})


def copies(count):
    return holds() | {"queues": {"x": [row("a", at=[0, at]) for at in range(count)] * 2, "y": [row("a")]}}


def kafka_pass(names):
    return event("read", by="kafka", topic="t", rows=[row(name) for name in names])


UNKNOWN = {"e": "info"}
A, B, ACK = send("a"), send("b"), event("ack", queue="q", id="a")
REJECT, DELETE = event("reject", queue="q", ids=["a"]), event("delete_queue", queue="q")
CANCEL, BACKUP = event("cancel", id="a", cancelled=True), event("backup", backup=1)
DONE, LONG_BACKUP = ACK | {"result_in": "results"}, BACKUP | {"seconds": 3.5}
WITH_A = {"t": log(row("a"))}
RESULT = row("c", key="a", topic="results")
SHARE, KEPT_A = event("share", queue="s", topic="t"), {"t": log(row("a")) | {"kept": ["a", "b"]}}
CASES = [
    # Queues, and a dead letter's two targets.
    ("M1", [A, holds()]),
    ("", [A, B, ACK, holds(q="b")]),
    ("M1", [A, holds(x="a")]),
    ("", [A, holds(x="a", y="a")]),
    ("", [A, ACK | {"queue": "y"}, holds(x="a")]),
    ("", [A, B, holds(dropped=2)]),
    ("M1", [A, B, holds(dropped=1)]),
    # Unknown outcomes.
    ("", [A | UNKNOWN, send("b", commit=None), send("c", commit=False), holds()]),
    ("", [A | UNKNOWN, send("b", commit=None), holds(q="ab", logs={"t": log()})]),
    ("M1", [A | UNKNOWN, read("a"), holds()]),
    ("M1", [send("ab") | UNKNOWN, read("a"), holds(q="a")]),
    ("", [A, event("cancel", id="a") | UNKNOWN, holds()]),
    ("M1", [A, CANCEL | {"cancelled": False}, holds()]),
    # A deleted queue.
    ("", [A, DELETE, holds()]),
    ("M1", [A, REJECT, DELETE, holds(x="a")]),
    ("", [A, REJECT | UNKNOWN, DELETE, holds()]),
    ("", [A, REJECT, DELETE | UNKNOWN, holds()]),
    ("", [A, REJECT, DELETE | {"seconds": LEADERLESS_SECONDS}, *[BACKUP] * LEADERLESS_SECONDS, holds()]),
    ("M1", [A, B, DELETE | UNKNOWN, holds(q="b")]),
    ("M1", [A, B, REJECT, DELETE | {"e": "fail"}, holds(q="b", x="a")]),
    ("", [A, B, REJECT, DELETE | UNKNOWN, holds(q="b", x="a", y="a")]),
    ("", [A, DELETE | UNKNOWN, holds(q="")]),
    ("", [A, B, DELETE | UNKNOWN, BACKUP, holds(1, q="b")]),
    # Logs.
    ("M2", [A, ACK, holds(logs={"t": log()})]),
    ("", [A, ACK, holds(logs={"t": log(start=1)})]),
    ("M2", [B, holds(q="b", logs={"t": log(start=1)})]),
    ("", [A, B, holds(q="ab", logs={"t": log(row("b"), compacted=True)})]),
    ("M2", [A, B, holds(q="ab", logs={"t": log(row("a"), compacted=True)})]),
    ("M2", [A, B, holds(q="ab", logs={"t": log(row("b"))})]),
    # Backups.
    ("M1", [A, BACKUP, ACK, holds(1)]),
    ("M1", [BACKUP | UNKNOWN, A, BACKUP, holds(1)]),
    ("M1", [A, BACKUP, DELETE, holds(1)]),
    ("", [LONG_BACKUP, A, read("a"), DONE, holds(1)]),
    ("M3", [LONG_BACKUP, A, read("a"), DONE, holds(1, {"t": log(start=1)})]),
    ("M3", [LONG_BACKUP, A, DONE, holds(1, WITH_A)]),
    ("", [LONG_BACKUP, A, DONE, holds(1, WITH_A, q="a")]),
    ("", [LONG_BACKUP, A, send("", rows=[RESULT]), DONE, holds(1, WITH_A | {"results": log(RESULT)})]),
    ("", [A, LONG_BACKUP, CANCEL, holds(1, q="a")]),
    ("M4", [A, CANCEL, BACKUP, holds(1, q="a")]),
    # What readers get.
    ("M4", [read("a")]),
    ("M4", [A | {"e": "fail"}, read("a")]),
    ("M4", [send("a", commit=False) | UNKNOWN, read("a")]),
    ("M4", [A, read("a"), CANCEL]),
    ("M4", [A, read("a", crc=2)]),
    ("M4", [A, read("a"), read("a", at=[0, 7])]),
    ("", [A, read("a"), read("a"), read("a", at=[0, 7]) | {"queue": "x"}]),
    ("M5", [A, holds(stuck="q does not drain")]),
    ("M6", [A, copies(COPIES_MAX + 1)]),
    ("", [A, copies(COPIES_MAX)]),
    ("", [A, event("redrive") | UNKNOWN, copies(COPIES_MAX + 1)]),
    ("M8", [SHARE, A, ACK, holds(logs=KEPT_A)]),
    ("M8", [SHARE, A, ACK, BACKUP, ACK | {"queue": "s"}, holds(1, KEPT_A)]),
    ("", [SHARE, A, ACK, holds(logs=KEPT_A, s="a")]),
    ("", [SHARE, A, ACK, ACK | {"queue": "s"}, holds(logs=KEPT_A)]),
    ("", [SHARE, event("ttl", id="a"), A, ACK, holds(logs=KEPT_A)]),
    ("", [SHARE, A, ACK, holds(logs={"t": log(row("a")) | {"kept": []}})]),
    ("M7", [A, B, kafka_pass("ba")]),
    ("M7", [A, kafka_pass("aa")]),
    ("", [send("abc"), kafka_pass("ac"), kafka_pass("abc"), kafka_pass("ba") | {"by": "grpc"}]),
]
