"""Fits the owners of restored timers to the cluster that takes them.

A timer stores when a user of its owner's name was last deleted, and a later deletion disowns it; see
`node/scheduling/owners.py`. Another cluster has deleted that name at other times, or never. Left as it is, a present
user's schedule could stop there, and a deleted user's could run again.
"""

from typing import Final

from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.backup_pb2 import Contents, LogEntry
from quorumlog.proto.internal_pb2 import ClusterSnapshot, HalfMessageState, RecordOwner

DISOWNED: Final = -1
"""As `owner_since_ms`: the owner counts as deleted in any cluster, because a name that was never deleted has 0."""

type Owned = pb.Schedule | HalfMessageState | RecordOwner


class Owners:
    """`saved` is the backup before it is narrowed. `whole` says whether its users are restored too."""

    def __init__(self, saved: Contents, target: ClusterSnapshot, *, whole: bool) -> None:
        self._saved_ms = {one.name: one.deleted_ms for one in saved.cluster.security.disowned}
        # A deletion after the backup must still stop the timers, unless the restore brings the users back.
        self._ignored_ms = {
            one.name: one.deleted_ms
            for one in target.security.disowned
            if whole or one.deleted_ms <= saved.created_at_ms
        }

    def fitted(self, entry: LogEntry) -> LogEntry:
        """Change the timers of an entry, and return it."""
        if not (entry.HasField("timers") and (self._saved_ms or self._ignored_ms)):
            return entry
        timers = entry.timers
        for index, timer_id in enumerate(timers.ids):
            if (owned := timers.schedules.get(timer_id) or timers.halves.get(timer_id)) is not None:
                owned.owner_since_ms = self._since_ms(owned)
                continue
            delayed = RecordOwner.FromString(timers.records[index])
            if (since_ms := self._since_ms(delayed)) != delayed.owner_since_ms:
                timers.records[index] += RecordOwner(owner_since_ms=since_ms).SerializeToString()  # the last one counts
        return entry

    def _since_ms(self, timer: Owned) -> int:
        if self._saved_ms.get(timer.owner, 0) > timer.owner_since_ms:
            return DISOWNED
        return max(timer.owner_since_ms, self._ignored_ms.get(timer.owner, 0))
