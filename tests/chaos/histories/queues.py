"""Histories of a queue, with and without each anomaly."""


def event(action, value="a", **details):
    return {"action": action, "value": value, **details}


def deliver(value, *token, **changes):
    details = {"partition": 0, "offset": ord(value), "attempt": 1, "redelivered": True, "timestamp": 5, "priority": 0}
    return event("deliver", value, token=token, worker="w", **details | changes)


A, B, ACK, END = event("send"), event("send", "b"), event("ack"), event("end", "", left=0, attempts=3)
CASES = [
    ("Q1", [A, deliver("a", 1, 1), END]),
    ("Q1", [A, END | {"left": 1}]),
    ("Q1", [A, event("cancel", cancelled=False), END]),
    ("Q1", [A | {"half": "commit"}, event("commit"), END]),
    ("", [A, B, event("cancel", e="info"), event("dead", "b"), END]),
    ("", [A | {"e": "info"}, B | {"half": "commit"}, END]),
    ("Q2", [deliver("a", 1, 1)]),
    ("Q2", [A, event("cancel", cancelled=True), deliver("a", 1, 1)]),
    ("Q2", [A | {"half": "rollback"}, event("dead")]),
    ("Q3", [A, deliver("a", 1, 1), ACK, B, deliver("b", 2, 1), deliver("a", 2, 2)]),
    ("", [A, deliver("a", 2, 1), ACK, B, deliver("b", 2, 2), deliver("a", 1, 1, redelivered=False)]),
    ("Q4", [A, B, deliver("a", 1, 1), deliver("b", 1, 1)]),
    ("Q4", [A, deliver("a", 1, 1), deliver("a", 2, 1, redelivered=False)]),
    ("Q4", [A, deliver("a", 1, 1, attempt=2), deliver("a", 2, 1)]),
    ("Q4", [A, deliver("a", 1, 1, attempt=4), ACK, END]),
    ("Q2", [event("receive", redelivered=False)]),
    ("Q4", [A, event("receive", redelivered=False), event("receive", redelivered=False)]),
    ("", [A, event("receive", redelivered=True), event("receive", redelivered=False), ACK | {"e": "info"}, END]),
    ("Q5", [A | {"due": 6}, deliver("a", 1, 1)]),
    ("Q5", [A, deliver("a", 1, 1), deliver("a", 1, 2, offset=200)]),
    ("Q6", [A, B, deliver("b", 1, 1, key="k"), deliver("a", 1, 2, key="k")]),
    ("Q6", [A, B, deliver("b", 1, 1, redelivered=False), deliver("a", 1, 2, redelivered=False)]),
    ("", [A, B, deliver("b", 1, 1, redelivered=False, priority=1), deliver("a", 1, 2, redelivered=False)]),
]
