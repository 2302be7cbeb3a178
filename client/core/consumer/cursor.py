"""A consumer's position in one partition, and the records fetched but not yet delivered.

For delivery, those records move into a `Chunk`. The partitions deliver their chunks in *turns*; see `turns.py`.
"""

import logging
import math
from collections import deque
from dataclasses import dataclass
from typing import Literal, NamedTuple

from quorumlog.core.consumer.decoded_batch import Batch
from quorumlog.errors import QuorumlogError
from quorumlog.futures import BatchCompletion
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Offset, Record, TopicPartition

type Start = Literal["earliest", "latest"] | int
"""Where to begin: "earliest", "latest", or milliseconds since 1970-01-01 UTC."""

_log = logging.getLogger("quorumlog")


class Mark(NamedTuple):
    """Stands in for a `Record` where only its position is needed, to commit it."""

    offset: int
    leader_epoch: int | None


class Hold:
    """Keeps consumed records from being committed until the sends made while handling them are stored.

    One `Hold` covers the sends that were made for one consumed partition and went into one produce batch.
    """

    __slots__ = ("_first", "sends")

    def __init__(self, first: Mark) -> None:
        self._first = first
        self.sends: dict[int, int] = {}
        """Maps a send's index in the batch to the last offset that had been processed at the time of the send."""

    def mark(self, offset: int) -> Mark:
        """Return a `Mark` for an offset in `sends`, with its leader epoch if that is known."""
        return self._first if offset == self._first.offset else Mark(offset, None)


class Chosen(NamedTuple):
    """The position that the program has named in a commit."""

    position: Offset
    last_processed: Record | Mark | None
    """`Reading.last_processed` at that time. Until that changes, `position` remains the one to commit."""


@dataclass(slots=True)
class Withheld:
    """Says that records are being collected for a list or table. None is committed until the program has them."""

    delivered_before: Record | Mark | None
    """The last record that the program got before the collecting began; None if it has got none since the last seek."""


class Reading:
    """The user's progress since the last seek: the records `last_taken` from a chunk, and `last_processed`.

    The user's thread writes each of them atomically. A seek creates a new `Reading`, so a late write by that thread
    goes to the old one and is ignored.

    `looked_up` means that the position depends on what the log held when it was looked up, as with "latest". Such a
    position must be committed, because a later lookup could give a higher offset and skip the records in between.
    That is true of "earliest" too: retention waits only for a group that has a commit or a member.
    """

    __slots__ = ("chosen", "last_processed", "last_taken", "looked_up", "position", "sought", "withheld")

    def __init__(self, position: Offset, *, looked_up: bool = False) -> None:
        self.position = position
        self.looked_up = looked_up
        self.sought = False
        """Whether `position` comes from a seek by the program."""
        self.chosen: Chosen | None = None
        """Set by a commit of a given position, and cleared by a commit of the current one."""
        self.last_taken: Record | Mark | None = None
        self.last_processed: Record | Mark | None = None
        self.withheld: Withheld | None = None
        """Set while `last_taken` and `last_processed` run ahead of what the program has got."""

    @property
    def last_delivered(self) -> Record | Mark | None:
        """The last record that has reached the program."""
        # Read `last_taken` before `withheld`, because the user's thread writes them in the opposite order.
        taken = self.last_taken
        withheld = self.withheld
        return taken if withheld is None else withheld.delivered_before

    @property
    def last_committable(self) -> Record | Mark | None:
        """Like `last_processed`, without the records that are withheld."""
        processed = self.last_processed
        withheld = self.withheld  # read second, as in `last_delivered`
        if withheld is None or processed is None:
            return processed
        delivered = withheld.delivered_before
        return delivered if delivered is None or delivered.offset <= processed.offset else processed

    def take_back(self) -> bool:
        """Mark the unprocessed records as undelivered. Return whether there were any."""
        taken = self.last_taken
        processed = self.last_processed
        if taken is None or (processed is not None and processed.offset >= taken.offset):
            return False
        self.last_taken = processed
        return True

    def next_offset(self) -> int:
        """Return the offset of the next record to deliver."""
        taken = self.last_taken
        return taken.offset + 1 if taken is not None else self.position.offset


class ParkedChunk:
    """The base of `Chunk`, which imports this module. A cursor only stores a chunk, and never looks into it."""

    __slots__ = ()


class Cursor:
    """One partition of one consumer: where to fetch next, what is waiting for delivery, and what is committed.

    The event loop owns it. The user's thread only advances `reading`, and changes `holds`, `is_processing`, `stop` and
    `unreadable`. Times are monotonic seconds.

    Invariants (the simulator checks them, but its consumers have no `stop`, and read no archive):

    - Once it is `resolved`, `position <= next_offset() <= fetch_offset`.
    - The records from `next_offset()` up to `fetch_offset` are in the chunk that is being delivered or in `parked`,
      and then in `buffered`. If they are not, `unreadable` is set.
    - The batches in `buffered` are in the order of their offsets, and the last one ends at `fetch_offset`.
    - `buffered_bytes` is the size of `buffered` and `parked` together.
    - At most one lookup, fetch or read of the archive is in flight for the current `generation`.
    - A response or a chunk of an earlier `generation` is ignored.
    - No record at or after `stop` is delivered.
    - The program gets `error` only after all buffered records.
    """

    __slots__ = (
        "active",
        "archived_below",
        "asked_at",
        "backlogged",
        "buffered",
        "buffered_bytes",
        "committed",
        "committed_epoch",
        "compacted_offset",
        "error",
        "failures",
        "fetch_bytes",
        "fetch_epoch",
        "fetch_offset",
        "fetching",
        "generation",
        "grows_until",
        "high_watermark",
        "holds",
        "in_doubt",
        "is_processing",
        "log_start_offset",
        "missed_tombstones",
        "own_commits",
        "parked",
        "parked_bytes",
        "reader",
        "reading",
        "retry_at",
        "start",
        "stop",
        "times_ms",
        "told",
        "tombstones_removed_below",
        "topic_id",
        "tp",
        "unreadable",
    )

    def __init__(self, tp: TopicPartition, topic_id: bytes, position: Offset | None, start: Start) -> None:
        self.tp = tp
        self.topic_id = topic_id
        """Tells the topic from a later one of the same name."""
        self.reader = ""
        """See `ReceivedId.reader`."""
        self.active = True
        """False while the consumer does not have the partition."""
        self.generation = 0
        """Rises when the position moves or the partition is given up. Only the event loop changes it."""

        # What to read.
        self.start: Start | None = start
        """What the first offset is looked up by; None if an offset was given, and after a seek.

        It is kept after the lookup, to repeat that if retention deletes the offset before the first read.
        """
        self.stop: int | None = None
        """The offset at which reading ends, exclusive; None without a stop, and until it is looked up."""
        self.times_ms: range | None = None
        """If set, only the records whose timestamps are in it are delivered."""
        self.in_doubt = False
        """True from a lookup that finds the position at or past `stop`, but of another leader epoch, until a fetch.

        A recovery may have replaced records before `stop`, and only a fetch can tell.
        """

        # What the nodes have said of the log.
        self.high_watermark = -1
        """The offset after the last committed record, as of the last response; -1 before any."""
        self.log_start_offset = 0
        """The offset below which records were deleted, as of the last response."""
        self.archived_below = 0
        """Offsets below this one are read from the consumer's archive: the log's start, as a node last told it."""
        self.compacted_offset = 0
        """The offset below which compaction may have removed records."""
        self.tombstones_removed_below: int | None = None
        """The offset below which compaction may have removed tombstones; None before the first response."""
        self.missed_tombstones = False
        """True for good once compaction may have removed tombstones that were not fetched. A table then reloads."""

        # Fetching.
        self.fetch_offset = -1
        """The next offset to fetch; -1 until it is looked up."""
        self.fetch_epoch: int | None = None
        """The leader epoch of the offset before `fetch_offset`, if known. A node checks it for divergence."""
        self.fetching = False
        """Whether a request of this generation is in flight."""
        self.asked_at = -math.inf
        """When the latest fetch began. The partition that has waited longest gets prefetch budget first."""
        self.fetch_bytes = 0
        """The size that the latest fetch asked for."""
        self.grows_until = -math.inf
        """A fetch that begins by this time asks for more, because the program is waiting for the network."""
        self.failures = 0
        """How many requests in a row have failed with a retriable error. It sets the backoff."""
        self.retry_at = 0.0
        """No request begins before this time."""
        self.error: QuorumlogError | None = None
        """A failure that is not retried. Nothing is fetched until a move clears it."""

        # Fetched, and not yet delivered.
        self.buffered: deque[Batch] = deque()
        """The batches for the partition's next turn."""
        self.parked: ParkedChunk | None = None
        """The `Chunk` that was unfinished when its turn ended, or None. Its records precede those in `buffered`."""
        self.parked_bytes = 0
        """The size of `parked`; meaningless while that is None."""
        self.buffered_bytes = 0
        """How much of the prefetch budget it takes."""
        self.backlogged = False
        """Whether it used all the time of its last turn, and had more to read."""

        # Delivery.
        self.reading = Reading(Offset(-1))
        """The program's progress since the last seek."""
        self.is_processing = False
        """True from a delivery until the program asks for other records. A rebalance waits for that."""
        self.unreadable = False
        """Set if fetched records were discarded, as after a failure to decode. The event loop rewinds and clears it."""

        # Commits, in a consumer group.
        self.committed = -1
        """The group's committed offset, as far as known; -1 if there is none, or while a commit is unconfirmed."""
        self.committed_epoch: int | None = None
        """The leader epoch that was committed with it."""
        self.own_commits: set[int] = set()
        """The last offset known to be committed, and the offsets of this consumer's unconfirmed commits.

        If the consumer group's committed offset is none of these, someone else has committed meanwhile.
        """
        self.told: Record | Mark | None = None
        """The last record that an explicit commit covers."""
        self.holds: dict[BatchCompletion, Hold] = {}
        """Maps each produce batch to its `Hold`. Any thread may change the dict, so iterate over a copy."""

        if position is not None:
            self.start = None
            self.reading = Reading(position)
            self.fetch_offset = position.offset
            self.fetch_epoch = position.leader_epoch

    @property
    def position(self) -> int:
        """The offset at which reading began, or the target of the last seek; -1 until that offset is looked up."""
        return self.reading.position.offset

    @property
    def last_taken(self) -> Record | Mark | None:
        """The last record delivered since the position was moved."""
        return self.reading.last_taken

    @property
    def last_processed(self) -> Record | Mark | None:
        """The last record processed since the position was moved."""
        return self.reading.last_processed

    @last_processed.setter
    def last_processed(self, record: Record | Mark | None) -> None:
        self.reading.last_processed = record

    @property
    def resolved(self) -> bool:
        """Whether it is known where to fetch from."""
        return self.fetch_offset >= 0

    @property
    def at_stop(self) -> bool:
        """Whether every record before the stop offset was delivered."""
        return self.stop is not None and self.resolved and not self.in_doubt and self.next_offset() >= self.stop

    def next_offset(self) -> int:
        """Return the offset of the next record to deliver."""
        return self.reading.next_offset()

    @property
    def waits_for_sends(self) -> bool:
        """Whether a send made while handling a record of this partition has no outcome yet."""
        return any(hold.sends and not batch.done for batch, hold in self.holds.copy().items())

    def commit_limit(self) -> Mark | None:
        """Return the last record that may be committed, or None if no send limits the commit.

        A commit must stop before the first record whose handler made a send that is pending or has failed.
        """
        holds = (hold for batch, hold in self.holds.copy().items() if not batch.done or batch.error is not None)
        marks = (hold.mark(min(sends.values())) for hold in holds if (sends := hold.sends.copy()))
        return min(marks, key=lambda mark: mark.offset, default=None)

    def move(self, position: Offset, *, looked_up: bool = False) -> None:
        """Seek to a position, discarding buffered records and fetches in flight."""
        self.generation += 1
        self.reading = Reading(position, looked_up=looked_up)
        if looked_up:
            self.told = None
        self.fetch_offset = position.offset
        self.fetch_epoch = position.leader_epoch
        self.archived_below = 0  # only a node knows whether these records were deleted
        self.start = None
        self.error = None
        self.failures = 0
        self.retry_at = 0.0
        self.fetching = False
        self.unreadable = False
        self.buffered.clear()
        self.parked = None
        self.buffered_bytes = 0

    def rewind(self) -> None:
        """Fetch again what was fetched but not delivered."""
        reading = self.reading
        start = self.start
        taken = reading.last_taken
        self.move(reading.position if taken is None else Offset(taken.offset + 1, taken.leader_epoch))
        self.reading = reading
        self.start = start

    def note_compaction(self, part: pb.FetchedPartition) -> None:
        """Record a response's compaction state. Call it before adding the response's batches."""
        has_begun = self.start is None or self.fetch_offset > self.position
        if part.skips_settled and has_begun and part.compacted_offset > self.compacted_offset:
            _log.warning(
                "%s: skipping the records between offsets %d and %d that its queue has settled and dropped; "
                "to keep them all, create a topic and attach the queue to it",
                self.tp,
                self.fetch_offset,
                part.compacted_offset,
            )
        self.compacted_offset = part.compacted_offset
        if (before := self.tombstones_removed_below) is not None:
            self.missed_tombstones |= part.tombstones_removed_below > max(before, self.fetch_offset)
        self.tombstones_removed_below = part.tombstones_removed_below

    def drop(self) -> None:
        """Deactivate the cursor and discard its buffered records."""
        self.active = False
        self.generation += 1
        self.buffered.clear()
        self.parked = None
        self.buffered_bytes = 0
