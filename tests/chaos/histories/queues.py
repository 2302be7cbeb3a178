"""Histories of a queue, with and without each anomaly.

Each case is (the expected anomaly code, or "" for none; the events). chaos/checkers/queues.py has the codes.
An event succeeds, unless its "e" is "info", for an unknown outcome. It is about message "a", unless it names another.
"""


def event(action, value="a", **details):
    return {"action": action, "value": value, **details}


def deliver(value, token, **changes):
    """A worker gets a message. The fencing `token` orders the deliveries. The offset of "a" is below that of "b"."""
    details = {"partition": 0, "offset": ord(value), "attempt": 1, "redelivered": True, "timestamp": 5, "priority": 0}
    return event("deliver", value, token=token, worker="w", **details | changes)


A = event("send", "a")
B = event("send", "b")
ACK = event("ack", "a")
END = event("end", "", left=0, attempts=3)
"""The queue is empty at the end. It allows each message three attempts."""

CASES = [
    # Gone without an ack.
    ("Q1", [A, deliver("a", (1, 1)), END]),
    # The queue does not drain.
    ("Q1", [A, END | {"left": 1}]),
    # Gone, though it was not cancelled.
    ("Q1", [A, event("cancel", cancelled=False), END]),
    # A half message is committed, and then lost.
    ("Q1", [A | {"half": "commit"}, event("commit"), END]),
    # One may have been cancelled, and the other is a dead letter.
    ("", [A, B, event("cancel", e="info"), event("dead", "b"), END]),
    # One may never have arrived, and the other was never committed.
    ("", [A | {"e": "info"}, B | {"half": "commit"}, END]),
    # Never sent.
    ("Q2", [deliver("a", (1, 1))]),
    # Delivered, though it was cancelled.
    ("Q2", [A, event("cancel", cancelled=True), deliver("a", (1, 1))]),
    # A dead letter, though it was rolled back.
    ("Q2", [A | {"half": "rollback"}, event("dead")]),
    # Delivered after its ack: its token is above that of "b", which was sent after the ack.
    ("Q3", [A, deliver("a", (1, 1)), ACK, B, deliver("b", (2, 1)), deliver("a", (2, 2))]),
    # A deposed leader's delivery arrives after the ack, but its token shows that it was made before.
    ("", [A, deliver("a", (2, 1)), ACK, B, deliver("b", (2, 2)), deliver("a", (1, 1), redelivered=False)]),
    # One token is used twice.
    ("Q4", [A, B, deliver("a", (1, 1)), deliver("b", (1, 1))]),
    # A redelivery is not marked.
    ("Q4", [A, deliver("a", (1, 1)), deliver("a", (2, 1), redelivered=False)]),
    # The attempt count falls.
    ("Q4", [A, deliver("a", (1, 1), attempt=2), deliver("a", (2, 1))]),
    # More attempts than the queue allows.
    ("Q4", [A, deliver("a", (1, 1), attempt=4), ACK, END]),
    # Never sent. A "receive" is a delivery without a token.
    ("Q2", [event("receive", redelivered=False)]),
    # Two first deliveries.
    ("Q4", [A, event("receive", redelivered=False), event("receive", redelivered=False)]),
    # The first delivery may arrive after a redelivery.
    ("", [A, event("receive", redelivered=True), event("receive", redelivered=False), ACK | {"e": "info"}, END]),
    # Appended at time 5, before it is due.
    ("Q5", [A | {"due": 6}, deliver("a", (1, 1))]),
    # Appended twice.
    ("Q5", [A, deliver("a", (1, 1)), deliver("a", (1, 2), offset=200)]),
    # "b" overtakes "a", which has the same key.
    ("Q6", [A, B, deliver("b", (1, 1), key="k"), deliver("a", (1, 2), key="k")]),
    # "b" overtakes "a" on the way to one worker.
    ("Q6", [A, B, deliver("b", (1, 1), redelivered=False), deliver("a", (1, 2), redelivered=False)]),
    # With a higher priority, it may.
    ("", [A, B, deliver("b", (1, 1), redelivered=False, priority=1), deliver("a", (1, 2), redelivered=False)]),
]
