"""Decides whether one follower is in sync.

Under load no follower has the very last entry. So the leader notes its commit index, and times how long the follower
takes to store it. A restarted follower does the same with the commit indexes that it is sent.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Final

LEAVE_SECONDS: Final = 2.0
JOIN_SECONDS: Final = 0.5
"""Shorter than LEAVE_SECONDS, so that a follower near a limit does not join and leave all the time."""
STEADY_SECONDS: Final = 10.0
"""Under sustained load a follower may never be as quick as JOIN_SECONDS. It joins after this long within
LEAVE_SECONDS."""


@dataclass(slots=True)
class FollowerLag:
    """`goal` was the commit index at the time `since`."""

    in_sync: bool
    goal: int
    since: float
    stored: int = 0
    missed: bool = False
    """It was seen short of the goal. Otherwise a late look by the leader is not held against it."""
    steady_since: float = inf
    """It has reached every goal in time since then."""

    def leave(self) -> None:
        """Count the follower as out of sync, until it proves otherwise."""
        self.in_sync, self.steady_since = False, inf

    def update(self, stored: int, commit_index: int, now: float) -> None:
        """Take the index up to which the follower's log is durable."""
        if stored < self.stored:  # it has restarted, or lost entries
            self.leave()
        self.stored = stored
        if stored >= self.goal:
            self.steady_since = min(self.steady_since, now)
            quick = stored >= commit_index or not self.missed or now - self.since <= JOIN_SECONDS
            self.in_sync |= quick or now - self.steady_since >= STEADY_SECONDS
            self.goal, self.since, self.missed = commit_index, now, False
        else:
            self.missed = True
            if now - self.since > LEAVE_SECONDS:
                self.leave()
