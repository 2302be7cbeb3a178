"""Histories of the mixed workload, with and without each anomaly.

Each case is (the expected anomaly code, or "" for none; the events). chaos/checkers/accounting.py has the codes.
Messages are named by single letters. They go to topic "t", whose queue "q" has the dead-letter targets "x" and "y".
One event begins each second. It succeeds at once, unless its "e" gives another outcome, or "seconds" a duration.
"""

from quorumlog.chaos.checkers.accounting import COPIES_MAX, LEADERLESS_SECONDS


def row(name, **changes):
    """A message. It is `at` [partition, offset]: "a", "b" and "c" have the offsets 0, 1 and 2."""
    return {"id": name, "key": "k", "crc": 1, "topic": "t", "at": [0, "abc".index(name)]} | changes


def event(action, **details):
    return {"action": action, **details}


def send(names, **changes):
    """One write of these messages. `commit` is False if its transaction is aborted, and None if a checker decides."""
    return event("send", kind="plain", commit=True, size=10, rows=[row(name) for name in names]) | changes


def read(name, **changes):
    return event("read", by="grpc", queue="q", rows=[row(name, **changes)])


def log(*rows, start=0, compacted=False):
    """The contents of a topic with one partition, for `holds`."""
    return {"rows": rows, "starts": [start], "compacted": compacted}


def holds(backup=None, logs=None, dropped=0, stuck="", **queues):
    """An inventory: what the cluster holds in the end, or after a restore of backup number `backup`.

    `queues` has the messages that wait in each queue, and `dropped` is how many "q" reports as dropped.
    """
    rows = {queue: [row(name) for name in names] for queue, names in queues.items()}
    return event("inventory", backup=backup, stuck=stuck, logs=logs or {}, queues=rows, dropped={"q": dropped})


def copies(count):
    """An inventory with so many dead letters of "a" in "x". Each is listed twice, as an inventory reads twice."""
    return holds() | {"queues": {"x": [row("a", at=[0, at]) for at in range(count)] * 2, "y": [row("a")]}}


def kafka_pass(names):
    """The Kafka reader goes through the partition once, and gets these messages in this order."""
    return event("read", by="kafka", topic="t", rows=[row(name) for name in names])


UNKNOWN = {"e": "info"}
FAILED = {"e": "fail"}

A = send("a")
B = send("b")
ACK = event("ack", queue="q", id="a")
ACK_WITH_RESULT = ACK | {"result_in": "results"}
"""The worker has committed a result to the topic "results" before this ack."""
REJECT = event("reject", queue="q", ids=["a"])
CANCEL = event("cancel", id="a", cancelled=True)
DELETE = event("delete_queue", queue="q")
BACKUP = event("backup", backup=1)
LONG_BACKUP = BACKUP | {"seconds": 3.5}
"""The next three events happen while it runs."""
SHARE = event("share", queue="s", topic="t")
"""A share group reads the topic, through the queue "s"."""

RESULT = row("c", key="a", topic="results")
WITH_A = {"t": log(row("a"))}
KEPT_A = {"t": log(row("a")) | {"kept": ["a", "b"]}}
"""`kept` has the messages that a later read still finds in the log."""

CASES = [
    # --- Queues, and a dead letter's two targets ---
    ("M1", [A, holds()]),  # gone
    ("", [A, B, ACK, holds(q="b")]),  # one is acked, and the other waits
    ("M1", [A, holds(x="a")]),  # in only one dead-letter target
    ("", [A, holds(x="a", y="a")]),  # in both
    ("", [A, ACK | {"queue": "y"}, holds(x="a")]),  # in one, and acked in the other
    ("", [A, B, holds(dropped=2)]),  # both are reported as dropped
    ("M1", [A, B, holds(dropped=1)]),  # only one is
    # --- Unknown outcomes ---
    ("", [A | UNKNOWN, send("b", commit=None), send("c", commit=False), holds()]),  # none of them need be there
    ("", [A | UNKNOWN, send("b", commit=None), holds(q="ab", logs={"t": log()})]),  # but these two may
    ("M1", [A | UNKNOWN, read("a"), holds()]),  # it was read, so it has arrived
    ("M1", [send("ab") | UNKNOWN, read("a"), holds(q="a")]),  # one write arrives whole
    ("", [A, event("cancel", id="a") | UNKNOWN, holds()]),  # it may have been cancelled
    ("M1", [A, CANCEL | {"cancelled": False}, holds()]),  # it was not
    # --- A deleted queue ---
    ("", [A, DELETE, holds()]),  # deleted with its queue
    ("M1", [A, REJECT, DELETE, holds(x="a")]),  # a deletion must first finish the dead letters
    ("", [A, REJECT | UNKNOWN, DELETE, holds()]),  # it may never have been rejected
    ("", [A, REJECT, DELETE | UNKNOWN, holds()]),  # the deletion may not have finished
    # a deletion this long may give up on dead letters; the backups only pass the time:
    ("", [A, REJECT, DELETE | {"seconds": LEADERLESS_SECONDS}, *[BACKUP] * LEADERLESS_SECONDS, holds()]),
    ("M1", [A, B, DELETE | UNKNOWN, holds(q="b")]),  # "b" still waits, so the queue was not deleted
    ("M1", [A, B, REJECT, DELETE | FAILED, holds(q="b", x="a")]),  # the deletion failed, and "y" lacks the dead letter
    # the queue was not deleted, and nothing is missing:
    ("", [A, B, REJECT, DELETE | UNKNOWN, holds(q="b", x="a", y="a")]),
    ("", [A, DELETE | UNKNOWN, holds(q="")]),  # the queue may have been deleted and declared again
    ("", [A, B, DELETE | UNKNOWN, BACKUP, holds(backup=1, q="b")]),  # a backup may hold part of a deleted queue
    # --- Logs ---
    ("M2", [A, ACK, holds(logs={"t": log()})]),  # missing from the log
    ("", [A, ACK, holds(logs={"t": log(start=1)})]),  # trimmed
    ("M2", [B, holds(q="b", logs={"t": log(start=1)})]),  # "b" is at offset 1, which was not trimmed
    # compaction has replaced "a" by "b", which has the same key:
    ("", [A, B, holds(q="ab", logs={"t": log(row("b"), compacted=True)})]),
    ("M2", [A, B, holds(q="ab", logs={"t": log(row("a"), compacted=True)})]),  # compaction has kept the older one
    ("M2", [A, B, holds(q="ab", logs={"t": log(row("b"))})]),  # replaced, though the topic is not compacted
    # --- Backups ---
    ("M1", [A, BACKUP, ACK, holds(backup=1)]),  # acked only after the backup
    ("M1", [BACKUP | UNKNOWN, A, BACKUP, holds(backup=1)]),  # the second backup reuses the number, and must have "a"
    ("M1", [A, BACKUP, DELETE, holds(backup=1)]),  # deleted only after the backup
    ("", [LONG_BACKUP, A, read("a"), ACK_WITH_RESULT, holds(backup=1)]),  # sent during the backup, which may lack it
    # the backup has trimmed the job, and lacks its result:
    ("M3", [LONG_BACKUP, A, read("a"), ACK_WITH_RESULT, holds(backup=1, logs={"t": log(start=1)})]),
    # the backup has the job as acked, and lacks its result:
    ("M3", [LONG_BACKUP, A, ACK_WITH_RESULT, holds(backup=1, logs=WITH_A)]),
    # the job still waits, so it needs no result:
    ("", [LONG_BACKUP, A, ACK_WITH_RESULT, holds(backup=1, logs=WITH_A, q="a")]),
    # the result is there:
    (
        "",
        [
            LONG_BACKUP,
            A,
            send("", rows=[RESULT]),
            ACK_WITH_RESULT,
            holds(backup=1, logs=WITH_A | {"results": log(RESULT)}),
        ],
    ),
    ("", [A, LONG_BACKUP, CANCEL, holds(backup=1, q="a")]),  # cancelled during the backup
    ("M4", [A, CANCEL, BACKUP, holds(backup=1, q="a")]),  # cancelled before the backup
    # --- What readers get ---
    ("M4", [read("a")]),  # never sent
    ("M4", [A | FAILED, read("a")]),  # refused
    ("M4", [send("a", commit=False) | UNKNOWN, read("a")]),  # aborted
    ("M4", [A, read("a"), CANCEL]),  # read, and yet cancelled
    ("M4", [A, read("a", crc=2)]),  # altered
    ("M4", [A, read("a"), read("a", at=[0, 7])]),  # at two offsets
    # a redelivery, and a dead letter with an offset of its own:
    ("", [A, read("a"), read("a"), read("a", at=[0, 7]) | {"queue": "x"}]),
    ("M5", [A, holds(stuck="q does not drain")]),  # stuck
    ("M6", [A, copies(COPIES_MAX + 1)]),  # too many copies
    ("", [A, copies(COPIES_MAX)]),  # just within the limit
    ("", [A, event("redrive") | UNKNOWN, copies(COPIES_MAX + 1)]),  # a redrive allows more
    ("M8", [SHARE, A, ACK, holds(logs=KEPT_A)]),  # the share group has skipped "a"
    # it acks "a" only after the backup:
    ("M8", [SHARE, A, ACK, BACKUP, ACK | {"queue": "s"}, holds(backup=1, logs=KEPT_A)]),
    ("", [SHARE, A, ACK, holds(logs=KEPT_A, s="a")]),  # "a" waits for it
    ("", [SHARE, A, ACK, ACK | {"queue": "s"}, holds(logs=KEPT_A)]),  # it has acked "a"
    ("", [SHARE, event("ttl", id="a"), A, ACK, holds(logs=KEPT_A)]),  # "a" may have expired
    ("", [SHARE, A, ACK, holds(logs={"t": log(row("a")) | {"kept": []}})]),  # "a" was trimmed
    ("M7", [A, B, kafka_pass("ba")]),  # the offsets go back
    ("M7", [A, kafka_pass("aa")]),  # an offset repeats
    # gaps and new passes are fine, and only Kafka's order is checked:
    ("", [send("abc"), kafka_pass("ac"), kafka_pass("abc"), kafka_pass("ba") | {"by": "grpc"}]),
]
