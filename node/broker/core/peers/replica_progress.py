"""Tracks follower progress, to distinguish a slow replica from a stalled one."""

from __future__ import annotations

from typing import NamedTuple


class ReplicaProgress(NamedTuple):
    """A lagging replica's position in the log and in a snapshot transfer, and since when it has been there."""

    held_index: int
    snapshot_position: int
    since: float

    def after(self, before: ReplicaProgress | None) -> ReplicaProgress:
        """Return `before` if the replica has not advanced, or else this. Restarting a snapshot is no progress."""
        if before is None or self.held_index != before.held_index or self.snapshot_position > before.snapshot_position:
            return self
        return before
