"""Whom a node hangs up on for its memory. Decisions only."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from quorumlog.node.broker.core.resources.request_memory import Account, MemoryPool
from quorumlog.node.net.sockets import Accepted

# Shares of memory_bytes.
SHORT_SHARE: Final = 3 / 8
"""Beyond it, those who hold most."""
PAUSE_SHARE: Final = 1 / 2
"""Beyond it, their port takes nobody new for a while. What they held is freed only as the loop comes to their calls,
and they would be back with more before that."""
LAST_RESORT_SHARE: Final = 11 / 16
"""Beyond it, all but members: it grows by something that nobody counts."""
STEP_SHARE: Final = 1 / 32
SPARED_SHARE: Final = 1 / 64
"""What callers may keep however much the node needs for itself."""

UNDELIVERED_POOL_SHARE_MAX: Final = 7 / 8
"""Beyond it, credit has failed to bound undelivered messages."""


class Holder(NamedTuple):
    """A connection, and what it is taken to hold."""

    size_bytes: int
    connection: Accepted


def spared_bytes(memory_bytes: int, used_bytes: int) -> float:
    """What all callers may keep: the less, the nearer the last resort is."""
    return max(memory_bytes * SPARED_SHARE, (memory_bytes * LAST_RESORT_SHARE - used_bytes) / 2)


def largest(holders: Sequence[Holder], kept_bytes: float) -> list[Holder]:
    """The fewest without which the others hold no more than `kept_bytes`."""
    left_bytes = sum(holder.size_bytes for holder in holders)
    chosen = []
    for holder in sorted(holders, reverse=True):
        if left_bytes <= kept_bytes:
            break
        chosen.append(holder)
        left_bytes -= holder.size_bytes
    return chosen


def largest_in_pool(pool: MemoryPool, connections: Sequence[tuple[Accepted, Account]]) -> list[Holder]:
    """The fewest without which all others have room. A busy consumer is spared while its credit holds."""
    if pool.undelivered_bytes > pool.size_bytes_max * UNDELIVERED_POOL_SHARE_MAX:
        return largest([Holder(account.held_bytes, one) for one, account in connections], pool.size_bytes_max // 2 - 1)
    holders = [Holder(account.request_bytes, one) for one, account in connections]
    return largest(holders, (pool.size_bytes_max - pool.undelivered_bytes) // 2 - 1)


class Mark:
    """A share of the memory. It is passed again only by growing a further step: a node that needs more for itself than
    it was given does not get smaller by hanging up, and goes on serving. Nor is it passed again by falling and rising
    within `swing_share`, as memtables and legal traffic make it do."""

    def __init__(self, memory_bytes: int, share: float, swing_share: float = STEP_SHARE) -> None:
        self.size_bytes = self._next_bytes = memory_bytes * share
        self._step_bytes = memory_bytes * STEP_SHARE
        self._swing_bytes = memory_bytes * swing_share

    def is_passed(self, used_bytes: int) -> bool:
        """Take the latest measure."""
        passed = used_bytes > self._next_bytes
        beyond = max(self.size_bytes, used_bytes + (self._step_bytes if passed else self._swing_bytes))
        self._next_bytes = beyond if passed else min(self._next_bytes, beyond)
        return passed
