"""A leader's decision whether one follower is in sync.

Under load no follower has the very last entry. So the leader notes its commit index, and times how long the follower
takes to store it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

LEAVE_SECONDS: Final = 2.0
JOIN_SECONDS: Final = 0.5
"""Shorter than LEAVE_SECONDS, so that a follower near a limit does not join and leave all the time."""


@dataclass(slots=True)
class FollowerLag:
    """`goal` was the commit index at the time `since`."""

    in_sync: bool
    goal: int
    since: float
    stored: int = 0
    missed: bool = False
    """It was seen short of the goal. Otherwise a late look by the leader is not held against it."""

    def update(self, stored: int, commit_index: int, now: float) -> None:
        """Take the index up to which the follower's log is durable."""
        if stored < self.stored:  # it has restarted, or lost entries
            self.in_sync = False
        self.stored = stored
        if stored >= self.goal:
            self.in_sync |= stored >= commit_index or not self.missed or now - self.since <= JOIN_SECONDS
            self.goal, self.since, self.missed = commit_index, now, False
        else:
            self.missed = True
            self.in_sync &= now - self.since <= LEAVE_SECONDS
