"""What follows the copying: trimming the cluster (`--local`), and expiring files (`--keep`).

A chain is the sequence of files that holds one partition's records.

`PartitionWork.trimming` and `.expiring` are each a `Duty`: it records the outcome of an attempt instead of raising its
error, and sets the time of the next attempt.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from quorumlog.archive.store import Store
from quorumlog.errors import QuorumlogError
from quorumlog.tools.archiver.duty import for_a_round
from quorumlog.tools.archiver.permissions import check_sees_all_readers
from quorumlog.tools.archiver.source import Source
from quorumlog.tools.archiver.topic import PartitionWork, TopicWork, expire_other_chains
from quorumlog.tools.archiver.trimming import Readers, find_readers
from quorumlog.util.clock import wall_ms
from quorumlog.util.threads import in_thread

CHECKS_PER_PERIOD: Final = 20
"""How often to look for something to delete within the time that `--local` or `--keep` gives.

The limits below bound the pause between two checks.
"""
CHECK_SECONDS_MIN: Final = 5.0
TRIM_SECONDS_MAX: Final = 300.0
EXPIRY_SECONDS_MAX: Final = 3600.0

_OPEN_ONLY: Final = "a run passes only partitions whose chain it has opened"


class Trimmer:
    """Deletes the records from the cluster that are archived, older than `local_ms`, and not needed by a reader.

    `own_group` is the consumer group to which this archiver commits its progress; it does not count as a reader.
    `note` shows a message to the user.
    """

    def __init__(self, source: Source, own_group: str, local_ms: int, note: Callable[[str], None]) -> None:
        self._source = source
        self._own_group = own_group
        self._local_ms = local_ms
        self._note = note
        self._interval_seconds = _interval_seconds(local_ms, TRIM_SECONDS_MAX)
        self._told: set[str] = set()
        """The messages that were already passed to `note`."""

    async def trim(self, due: Sequence[PartitionWork]) -> None:
        """Trim these partitions, or as many as `for_a_round` reaches within its time limit."""
        trimmable = []
        for work in due:
            assert work.archiver is not None, _OPEN_ONLY
            newest_file = work.archiver.newest
            cluster_has_archived_records = newest_file is not None and work.archiver.log_start < newest_file.end
            if cluster_has_archived_records:
                trimmable.append(work)
            else:
                work.trimming.succeed(self._interval_seconds)
        if not trimmable:
            return
        try:
            await check_sees_all_readers(self._source)  # permissions may have changed since the start
            readers = await find_readers(self._source, self._own_group)
        except QuorumlogError as error:
            for work in trimmable:
                work.trimming.fail(error)
            return
        await for_a_round(trimmable, partial(self._trim, readers))

    async def _trim(self, readers: Readers, work: PartitionWork) -> None:
        assert work.archiver is not None, _OPEN_ONLY
        with work.trimming.attempt(self._interval_seconds):
            # With `--local 0`, compare no times: if our clock is behind the cluster's, that would hold records back.
            appended_before_ms = None if self._local_ms == 0 else wall_ms() - self._local_ms
            end = await work.archiver.trimmable_end(appended_before_ms)
            hold = await readers.hold(work.log)  # the lowest offset that a queue or group still needs
            if hold is not None and hold.offset < end:
                end = hold.offset
                self._tell_once(f"{work.log.topic}: archived records stay in the cluster, because {hold.reason}")
            await work.archiver.trim(end)

    def _tell_once(self, text: str) -> None:
        if text not in self._told:
            self._told.add(text)
            self._note(text)


class Expirer:
    """Deletes the files whose records are all older than `keep_ms`. Each chain keeps its newest."""

    def __init__(self, store: Store, keep_ms: int) -> None:
        self._store = store
        self._keep_ms = keep_ms
        self._interval_seconds = _interval_seconds(keep_ms, EXPIRY_SECONDS_MAX)

    async def expire(self, work: PartitionWork) -> None:
        """Expire the chain that a partition extends."""
        assert work.archiver is not None, _OPEN_ONLY
        with work.expiring.attempt(self._interval_seconds):
            await in_thread(partial(work.archiver.chain.expire, wall_ms() - self._keep_ms))

    async def expire_older_chains(self, topic: TopicWork) -> None:
        """Expire the chains from before a restore, a promotion or a recovery."""
        current = {(archiver.chain.id, archiver.log.partition) for archiver in topic.archivers()}
        with topic.expiring.attempt(self._interval_seconds):
            await in_thread(partial(expire_other_chains, self._store, topic.name, current, wall_ms() - self._keep_ms))


def _interval_seconds(period_ms: int, seconds_max: float) -> float:
    return min(seconds_max, max(CHECK_SECONDS_MIN, period_ms / 1000 / CHECKS_PER_PERIOD))
