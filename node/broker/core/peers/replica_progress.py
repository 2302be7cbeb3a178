"""Tracks follower progress, to distinguish a slow replica from a stalled one."""

from __future__ import annotations

from typing import NamedTuple


class ReplicaProgress(NamedTuple):
    """How far a replica that is behind has come, in the log and in a snapshot, and since when it is known there."""

    held_index: int
    snapshot_position: int
    since: float

    def after(self, before: ReplicaProgress | None) -> ReplicaProgress:
        """This one, or the one `before` it where the replica has not moved since. A snapshot that starts over is no
        progress."""
        if before is None or self.held_index != before.held_index or self.snapshot_position > before.snapshot_position:
            return self
        return before
