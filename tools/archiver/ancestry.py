"""Finds the archived history that a restored, promoted or recovered log continues, and the offset up to which it does.

The offsets that the log has are compared. Those before its start cannot be, so a history needs a proof that this log
once had its records: the cluster's own word (a `Witness`), or a shared record. Without one, the operator must choose.
A history is given by its *stages*: its chains of files, newest first.
"""

from collections.abc import Sequence
from typing import NamedTuple

from quorumlog.archive.history import History
from quorumlog.archive.links import Stage
from quorumlog.archive.store import Store
from quorumlog.tools.archiver.comparison import Comparison, compare, has_marker
from quorumlog.tools.archiver.source import Log, Source
from quorumlog.util.threads import in_thread

Stages = tuple[Stage, ...]


class Witness(NamedTuple):
    """The cluster's word that the log had the records of `stages` up to `end`.

    It is the archiver's commit, which backups and mirrors carry along, or the offset at which a recovery cut the log.
    """

    stages: Stages
    end: int


class Match(NamedTuple):
    """An archived history, which ends at `archived_end`, compared with the log."""

    stages: Stages
    archived_end: int
    comparison: Comparison


class Ancestry:
    """Judges the histories that a log may continue. `offsets` are those that it has, up to any open transaction."""

    def __init__(self, source: Source, store: Store, log: Log, offsets: range) -> None:
        self._source = source
        self._store = store
        self._log = log
        self._offsets = offsets
        self._matches: dict[Stages, Match] = {}

    async def match(self, stages: Stages) -> Match:
        """Compare the log with a history."""
        if stages not in self._matches:
            history = History(self._store, stages, self._log.partition)
            archived_end = await in_thread(history.end_offset)
            end = min(archived_end, self._offsets.stop)
            comparison = await compare(self._source, self._log, history, range(self._offsets.start, end))
            self._matches[stages] = Match(stages, archived_end, comparison)
        return self._matches[stages]

    async def proven(self, candidates: Sequence[Stages], witness: Witness | None) -> Match | None:
        """The candidate that is known to hold what the log had before its start. The newest comes first."""
        witnessed = await self._witnessed(witness) if witness and witness.stages in candidates else None
        if witness and witnessed and witness.end >= self._offsets.start:
            return witnessed
        matches = [await self.match(stages) for stages in candidates]
        matches.sort(key=_closeness, reverse=True)
        best = matches[0]
        nothing_to_inherit = self._offsets.start == 0 or not any(match.archived_end for match in matches)
        if nothing_to_inherit or await self._shares_a_record(best):
            return best
        if witness and witnessed and witness.end >= witnessed.archived_end:
            return witnessed  # all of it is this log's, and a gap follows
        return None

    async def _witnessed(self, witness: Witness) -> Match | None:
        """None if the log contradicts the witness, as it does a commit from before a recovery."""
        match = await self.match(witness.stages)
        conflict = match.comparison.conflict
        return match if conflict is None or conflict >= witness.end else None

    async def _shares_a_record(self, match: Match) -> bool:
        """Two logs with the same record were one log up to it. Only transactions that ended later can differ."""
        shared = match.comparison.last_shared
        if shared is None:
            return False
        return not await has_marker(self._source, self._log, range(shared + 1, self._offsets.stop))


def _closeness(match: Match) -> tuple[int, int]:
    shared = match.comparison.last_shared
    return -1 if shared is None else shared, match.comparison.equal_end
