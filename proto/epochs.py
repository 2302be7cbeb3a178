"""What a leader epoch tells of unsafe recoveries. A partition's leader epoch is the term of its Raft group."""

from typing import Final

RECOVERED_TERMS: Final = 1 << 20
"""The minimum number of terms that an unsafe recovery skips. A gap of half this size already counts as a recovery,
because other replicas may have narrowed it by holding elections. Elections alone never cause a gap that large.
"""


def recovery_epoch(leader_epoch: int) -> int:
    """A number that each unsafe recovery changes."""
    return leader_epoch // RECOVERED_TERMS
