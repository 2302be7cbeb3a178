"""Histories of a pipeline, with and without each anomaly.

Each case is (the expected anomaly code, or "" for none; the events). chaos/checkers/pipeline.py has the codes.
"""

SEND_B = {"f": "produce", "tp": "purchases/0", "vals": ["b"], "acks": "all", "batch": True}
SEND_B_FAILED = SEND_B | {"e": "fail"}
SEND_B_UNKNOWN = SEND_B | {"e": "info"}


def end(inputs, outputs):
    """The pipeline's input and output at the end. Each letter is a record."""
    return {"action": "end", "inputs": list(inputs), "outputs": list(outputs)}


CASES = [
    ("", [end(inputs="ab", outputs="baab")]),  # outputs may be repeated, and in any order
    ("P1", [end(inputs="ab", outputs="aa")]),  # b has no output
    ("P2", [end(inputs="a", outputs="ab")]),  # b was never sent
    ("P2", [SEND_B_FAILED, end(inputs="a", outputs="ab")]),  # b was refused
    ("", [SEND_B_UNKNOWN, end(inputs="a", outputs="ab")]),  # b may have arrived after the inputs were read
    ("", [SEND_B_UNKNOWN, end(inputs="a", outputs="a")]),  # or never
]
