"""Histories of a pipeline, with and without each anomaly."""

SEND = {"f": "produce", "tp": "purchases/0", "vals": ["b"], "acks": "all", "batch": True}


def end(inputs, outputs):
    return {"action": "end", "inputs": list(inputs), "outputs": list(outputs)}


CASES = [
    ("", [end("ab", "baab")]),
    ("P1", [end("ab", "aa")]),
    ("P2", [end("a", "ab")]),
    ("P2", [SEND | {"e": "fail"}, end("a", "ab")]),
    ("", [SEND | {"e": "info"}, end("a", "ab")]),
    ("", [SEND | {"e": "info"}, end("a", "a")]),
]
