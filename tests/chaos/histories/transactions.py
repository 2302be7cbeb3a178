"""Histories of transactions, with and without each anomaly.

Each case is (the expected anomaly code, or "" for none; the events after INIT). chaos/checkers/transactions.py has the
codes. An event succeeds, unless its "e" gives another outcome.
"""


def copy(transaction, input_partition, input_offset):
    """The value that a transaction writes to each output partition for one input record."""
    return f"{transaction}|{input_partition}|{input_offset}"


def final(*output_partitions, committed_offset=1):
    """The state at the end: the values in each output partition, and the committed input offset, if any."""
    offsets = {} if committed_offset is None else {"0": committed_offset}
    return {"action": "final", "output": list(output_partitions), "offsets": offsets, "open": False}


COPY = copy(transaction="a", input_partition=0, input_offset=0)
LATER_COPY = copy(transaction="a", input_partition=0, input_offset=2)

# The producer "first" starts with the transactional id "copier". Then it commits transaction "a", of two records.
INIT = {"action": "init", "name": "first", "id": "copier"}
COMMIT = {"action": "commit", "name": "a", "instance": "first", "count": 2}
COMMIT_UNKNOWN = COMMIT | {"e": "info"}
COMMIT_FAILED = COMMIT | {"e": "fail"}
SECOND_INIT = INIT | {"name": "second"}
READ = {"action": "read", "values": [COPY]}
WHOLE = final([COPY], [COPY])
EMPTY = final(committed_offset=None)

CASES = [
    ("", [COMMIT, READ, SECOND_INIT, WHOLE]),  # read and fenced only after the commit
    ("", [COMMIT_UNKNOWN, EMPTY]),  # a commit without an answer may have failed
    ("", [COMMIT_UNKNOWN, WHOLE]),  # or succeeded
    ("K20", [COMMIT, final([COPY], [])]),  # torn: one of two copies is missing
    ("K20", [COMMIT, WHOLE | {"offsets": {}}]),  # torn: the input offset is missing
    ("K21", [COMMIT, EMPTY]),  # committed, but lost
    ("K21", [COMMIT_FAILED, WHOLE]),  # visible, though the commit failed
    ("K21", [WHOLE]),  # visible without any commit
    ("K22", [READ, COMMIT, WHOLE]),  # dirty read: before the commit
    ("K22", [COMMIT_UNKNOWN, READ, EMPTY]),  # dirty read: not committed in the end
    ("K25", [COMMIT, final([COPY, COPY])]),  # an input record is copied twice to one partition
    ("K25", [COMMIT, final([COPY, LATER_COPY], committed_offset=3)]),  # input offset 1 is skipped
    ("K26", [EMPTY | {"open": True}]),  # a transaction stays open
    ("K27", [SECOND_INIT, COMMIT, WHOLE]),  # zombie: commits after it was fenced
    ("", [SECOND_INIT | {"id": "other"}, COMMIT, WHOLE]),  # another transactional id fences nobody
]
