"""A group's log as the Raft core sees it: an entry that is damaged, or must wait to be read, is not in memory yet."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from quorumlog.node.errors import EntryDamaged
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.raft import Entry, LogIndex

ALLOWANCE_BYTES: Final = 2 << 20
"""Small entries take 40 ms a MiB to read, and the node does nothing else meanwhile."""


class Allowance:
    """What all groups together may still read from storage, in one pump, for peers that are behind."""

    __slots__ = ("size_bytes", "size_bytes_max", "waiting")

    def __init__(self) -> None:
        self.size_bytes = self.size_bytes_max = ALLOWANCE_BYTES
        self.waiting: dict[int, None] = {}
        """Ids of the groups that came too late, in that order."""

    def renew(self) -> int:
        """Another pump begins. Returns the id of the group that is to read first; 0 where none waits."""
        self.size_bytes = self.size_bytes_max
        if not self.waiting:
            return 0
        del self.waiting[group_id := next(iter(self.waiting))]
        return group_id


class CoreLog:
    """Implements `quorumlog.raft.LogReader`. Damage that the core meets is noted in the log, for somebody to repair
    it.
    """

    __slots__ = ("_log", "allowance", "first_index", "last_index", "term")

    def __init__(self, log: StoredRaftLog) -> None:
        self._log = log
        self.allowance: Allowance | None = None
        """Set while the core makes messages; whatever else it reads cannot wait."""
        # The core asks for terms all the time, so these are the log's own methods.
        self.first_index = log.first_index
        self.last_index = log.last_index
        self.term = log.term

    def entries(self, first: LogIndex, last: LogIndex, size_bytes_max: int) -> Sequence[Entry] | None:
        """Entries as LogReader wants them; None until the first of them is repaired, or it is this group's turn."""
        allowance = None if self._log.is_cached(first) else self.allowance
        if allowance is not None and allowance.size_bytes <= 0:
            allowance.waiting[self._log.group_id] = None
            return None
        try:
            entries = self._log.entries(first, last, size_bytes_max)
        except EntryDamaged as damage:
            self._log.note_damage(LogIndex(damage.index))
            return None
        if allowance is not None:
            allowance.size_bytes -= sum(len(entry.data) for entry in entries)
        return entries
