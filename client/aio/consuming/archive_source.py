"""Answers a consumer's questions from an archive. Everything here blocks, and runs in threads.

A topic that is restored, promoted or created again has several *lives* in the archive, and *links* say which continues
which. A `ChainId` names one life. An *accepted gap* is a range of offsets that an operator has confirmed as lost.
A `History` reads one partition's archived records as one log, across those lives.
"""

import logging
import threading
from bisect import bisect_right
from collections.abc import Callable
from typing import NamedTuple

from quorumlog.archive.history import ALL_TIMES, Absence, History, Stretch
from quorumlog.archive.lives import Lives, read_lives
from quorumlog.archive.names import ChainId, list_topics
from quorumlog.archive.reading import ArchiveFile
from quorumlog.archive.rows import slice_columns
from quorumlog.archive.store import Store
from quorumlog.core.consumer.chunk import LIST_RECORDS
from quorumlog.core.consumer.decoded_batch import DecodedBatch
from quorumlog.errors import ArchiveError
from quorumlog.records import Offset
from quorumlog.util.clock import monotonic

LIVES_SECONDS = 10.0
"""How long a topic's links are remembered. An operator may add one at any time."""

_log = logging.getLogger("quorumlog")


class ArchivedRecords(NamedTuple):
    """The records of a read, the position after it, and the file to give to the next read."""

    batches: list[DecodedBatch]
    end: Offset
    file: ArchiveFile


class ArchiveSource:
    """An archive as one consumer sees it. `is_consumed` says whether the consumer reads a topic of some name."""

    def __init__(self, store: Store, is_consumed: Callable[[str], bool]) -> None:
        self._store = store
        self._is_consumed = is_consumed
        self._lock = threading.Lock()
        """Guards `_lives` and `_reported_absent`."""
        self._lives: dict[str, tuple[Lives, float]] = {}
        """By topic name, each with the monotonic time at which it was read."""
        self._reported_absent: set[str] = set()
        """The topics of which a warning has said that they are not archived."""

    def first_offset(self, cluster_topic: ChainId, partition: int, offsets: range) -> int:
        """Return where "earliest" is. `offsets` are those before the log's start that were not deleted."""
        log_start = offsets.stop
        history = self._history(cluster_topic, partition, deleted_below=offsets.start)
        if history is None:
            return log_start
        first = history.first_offset()
        if first is None:  # the partition has no file, so the offsets below `log_start` are missing
            raise history.ends_early(log_start)
        return min(first, log_start)

    def offset_at(
        self,
        cluster_topic: ChainId,
        partition: int,
        offsets: range,
        timestamp_ms: int,
        local_offset: int,
        *,
        is_start: bool,
    ) -> int:
        """Return the first offset at or after a time. `offsets` are as for `first_offset`, and `local_offset` is the
        answer of the log alone.

        `is_start` says whether the reader will start at this offset, or stop there. If the time may lie in an accepted
        gap, a start is put before the gap and a stop after it, so that the reader runs into the gap and learns of it.
        """
        log_start = offsets.stop
        history = self._history(cluster_topic, partition, deleted_below=offsets.start)
        if history is None:
            return local_offset
        match = history.search(timestamp_ms, below=log_start)
        # All archived records are too early. So is the log's first record, if the log's own answer is a later one.
        if match.offset is None and local_offset > log_start:
            return local_offset
        if is_start and match.gap_start is not None:
            return match.gap_start
        if match.offset is not None:
            return min(match.offset, local_offset)
        if history.end_offset() < log_start:  # the answer may be among the offsets that neither has
            raise history.ends_early(log_start)
        return local_offset

    def read(
        self,
        cluster_topic: ChainId,
        partition: int,
        offsets: range,
        last_file: ArchiveFile | None,
        times_ms: range | None,
    ) -> ArchivedRecords | Absence:
        """Read the first records of `offsets`, which the log no longer has. Those outside `times_ms` may be left out.

        Returns an `Absence` if the archive lacks them too: they have expired, were never archived, or lie in a gap.
        """
        history = self._history(cluster_topic, partition)
        if history is None:
            return Absence(offsets.stop, is_gap=False)
        result = history.read(offsets.start, offsets.stop, last_file, ALL_TIMES if times_ms is None else times_ms)
        if isinstance(result, Absence):
            return result
        # An epoch of 0 means that none applies, as for the records of an earlier life.
        return ArchivedRecords(_batches(result), Offset(result.end, result.leader_epoch or None), result.file)

    def _history(self, cluster_topic: ChainId, partition: int, deleted_below: int = 0) -> History | None:
        """None for a topic that is not archived, if the consumer has others that are."""
        lives = self._lives_of(cluster_topic.topic)
        if not lives.chains:
            return None
        life = lives.life_of(cluster_topic)
        if lives.is_undecided(life):
            raise ArchiveError(
                f"{self._store.location} has only another topic named {cluster_topic.topic}, "
                "from before a restore, a promotion or a deletion",
                hint="say how the two relate, with quorumlog archive continue",
            )
        return History(self._store, lives.stages(life, partition), partition, deleted_below)

    def _lives_of(self, name: str) -> Lives:
        with self._lock:
            if name in self._lives:
                lives, read_at = self._lives[name]
                if monotonic() < read_at + LIVES_SECONDS:
                    return lives
            lives = read_lives(self._store, name)
            if not lives.chains:
                self._report_absent(name)
            lives.check_links(self._store)
            self._lives[name] = (lives, monotonic())
            return lives

    def _report_absent(self, name: str) -> None:
        """Warn once of a topic that is not archived. Raise if none of the consumer's topics is: the place is wrong."""
        message = f"the archive {self._store.location} has no topic {name}"
        if not any(self._is_consumed(other) for other in list_topics(self._store) if other != name):
            raise ArchiveError(message, hint="check the location, and that quorumlog archive run has written there")
        if name not in self._reported_absent:
            self._reported_absent.add(name)
            _log.warning("%s, so only what the cluster has of it is read", message)


def _batches(stretch: Stretch) -> list[DecodedBatch]:
    """Cut the records of one read into batches of one leader epoch and at most LIST_RECORDS records each."""
    offsets, epochs, columns = stretch.rows
    batches = []
    first = 0
    while first < len(offsets):
        end_max = min(first + LIST_RECORDS, len(offsets))
        end = bisect_right(epochs, epochs[first], lo=first, hi=end_max)  # epochs never fall
        part = slice(first, end)
        size_bytes = stretch.size_bytes * (end - first) // len(offsets)
        batches.append(DecodedBatch(slice_columns(columns, part), offsets[part], epochs[first], size_bytes))
        first = end
    return batches
