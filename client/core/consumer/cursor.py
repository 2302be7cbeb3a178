"""A consumer's position in one partition, and the records fetched but not yet delivered."""

import logging
import math
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import index
from typing import Any, Literal, NamedTuple, TypeAlias

from quorumlog.core.consumer.decoded_batch import Batch, DecodedBatch, memory_bytes
from quorumlog.core.consumer.opened import OpenedBatch
from quorumlog.errors import BatchCorrupt, Fatal, QuorumlogError
from quorumlog.futures import BatchCompletion
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_headers import with_plain_headers
from quorumlog.proto.batch import CONTROL, BatchInvalid, BatchLimits, RecordColumns, offsets_of, open_batch
from quorumlog.proto.compression import CodecUnavailable
from quorumlog.proto.errors import kind_of
from quorumlog.records import Offset, Record, TopicPartition

Start: TypeAlias = Literal["earliest", "latest"] | int
"""Where to begin: "earliest", "latest", or milliseconds since 1970-01-01 UTC."""

# These limits keep a broken or hostile node from filling the client's memory. A node's own limits are far lower.
LIMITS = BatchLimits(size_bytes_max=64 << 20, inflated_size_bytes_max=64 << 20, ratio_max=10_000.0)

# Batches are merged into one list until it has this many records, or this many uncompressed bytes.
LIST_RECORDS = 500
LIST_BYTES = 1 << 20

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


class Reading:
    """The user's progress since the last seek: the records `last_taken` from a chunk, and `last_processed`.

    The user's thread writes each of them atomically. A seek creates a new `Reading`, so a late write by that thread
    goes to the old one and is ignored.

    `looked_up` means that the position depends on what the log held when it was looked up, as with "latest". Such a
    position must be committed, because a later lookup could give a higher offset and skip the records in between.
    """

    __slots__ = ("chosen", "commit_limit", "last_processed", "last_taken", "looked_up", "position", "sought")

    def __init__(self, position: Offset, *, looked_up: bool = False) -> None:
        self.position = position
        self.looked_up = looked_up
        self.sought = False
        """Whether `position` comes from a seek by the program."""
        self.chosen: tuple[Offset, Record | Mark | None] | None = None
        """The position of an explicit commit, and the value of `last_processed` at that time.

        It remains the position to commit until `last_processed` changes.
        """
        self.last_taken: Record | Mark | None = None
        self.last_processed: Record | Mark | None = None
        self.commit_limit: tuple[Record | Mark | None] | None = None
        """While records are collected for a table or a list, a 1-tuple with the value that `last_taken` had before.

        Later records have not reached the program yet, so they must not be committed.
        """

    @property
    def last_delivered(self) -> Record | Mark | None:
        """The last record that has reached the program."""
        # Read `last_taken` before `commit_limit`, because the user's thread writes them in the opposite order.
        taken = self.last_taken
        limit = self.commit_limit
        return taken if limit is None else limit[0]

    @property
    def last_committable(self) -> Record | Mark | None:
        """Like `last_processed`, without the records that are withheld."""
        processed = self.last_processed
        limit = self.commit_limit  # read second, as in `last_delivered`
        if limit is None or processed is None:
            return processed
        (delivered,) = limit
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
        """Return the offset of the next record to hand out."""
        taken = self.last_taken
        return taken.offset + 1 if taken is not None else self.position.offset


class Cursor:
    """One partition of one consumer: where to fetch next, what is waiting for delivery, and what is committed.

    The event loop owns it. The user's thread only advances `reading`, and changes `holds`, `is_processing`, `stop` and
    `unreadable`. Times are monotonic seconds.

    Invariants:

    - Once it is `resolved`, `position <= next_offset() <= fetch_offset`.
    - The records from `next_offset()` up to `fetch_offset` are in the chunk that is being delivered or in `parked`,
      and then in `buffered`. If they are not, `unreadable` is set.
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
        "missed_tombstones",
        "own_commits",
        "parked",
        "parked_bytes",
        "reading",
        "retry_at",
        "start",
        "stop",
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
        self.in_doubt = False
        """True from a lookup that finds the position at or past `stop`, but of another leader epoch, until a fetch.

        A recovery may have replaced records before `stop`, and only a fetch can tell.
        """

        # What the nodes have said of the log.
        self.high_watermark = -1
        """The offset after the last committed record, as of the last response; -1 before any."""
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
        """The batches for the partition's next turn, in order. The last one ends at `fetch_offset`."""
        self.parked: Chunk | None = None
        """What was left when its turn ended. These records precede those in `buffered`."""
        self.parked_bytes = 0
        """The size of `parked`; meaningless while that is None."""
        self.buffered_bytes = 0
        """The size of `buffered` and `parked` together."""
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
        """Return the offset of the next record to hand out."""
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
        """Fetch again what was fetched but not handed out."""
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


class Chunk:
    """Fetched batches of one partition, which are opened (decompressed and parsed) one by one for delivery.

    It is delivered in turns. Once a turn's time is up, the chunk acts as if it were empty until the next one begins.
    """

    __slots__ = ("_clock", "_generation", "_opened", "_reading", "_taken_before", "batches", "cursor", "turn_ends")

    def __init__(self, cursor: Cursor) -> None:
        self.cursor = cursor
        self.batches: deque[Batch] = deque()
        self._generation = cursor.generation
        self._reading = cursor.reading
        self._opened: deque[OpenedBatch] = deque()
        self._clock: Callable[[], float] = float
        self._taken_before = self._reading.last_taken
        self.turn_ends = math.inf

    def begin_turn(self, clock: Callable[[], float], seconds: float) -> None:
        """Deliver for this long, and at least one record or list."""
        self.turn_ends = clock() + seconds
        self._clock = clock
        self._taken_before = self._reading.last_taken

    @property
    def turn_is_over(self) -> bool:
        """Whether other partitions come first now."""
        return self._reading.last_taken is not self._taken_before and self._clock() > self.turn_ends

    @property
    def size_bytes(self) -> int:
        """About how large the undelivered batches are."""
        closed = sum(map(memory_bytes, self.batches))
        return closed + sum([opened.size_bytes(0) for opened in self._opened])

    @property
    def reading(self) -> Reading:
        """The `Reading` in which this chunk records its deliveries."""
        return self._reading

    @property
    def valid(self) -> bool:
        """Whether the chunk may still be delivered. A seek, a rewind or the loss of the partition invalidates it."""
        return self._generation == self.cursor.generation

    @property
    def unfinished(self) -> bool:
        """Whether there is more to hand out."""
        return self.valid and (bool(self.batches) or self._unhanded())

    def records(self) -> Iterator[Record]:
        """Deliver records one at a time. Asking for the next record marks the previous one as processed."""
        cursor = self.cursor
        reading = self._reading
        generation = self._generation
        clock = self._clock
        turn_ends = self.turn_ends
        while self._fill():
            for record in self._pending():
                if cursor.generation != generation:
                    return
                reading.last_taken = record
                yield record
                reading.last_processed = record
                if clock() > turn_ends:
                    return

    def next_list(self, max_records: int | None = None) -> list[Record[Any, Any]]:
        """Deliver the next records, or an empty list if none are left. Call `mark_done` once they are processed."""
        if not self.turn_is_over and (records := self._peek(max_records)):
            self._reading.last_taken = records[-1]
            return records
        return []

    def next_values(self) -> list[Any]:
        """Like `next_list`, but return only the values, without creating `Record` objects."""
        if self.turn_is_over or not self._fill():
            return []
        values: list[Any] = []
        for opened, first, last in self._merge(None):
            part = opened.columns.values[first:last]
            if values:
                values += part
            else:
                values = part
        # Call no function between this assignment and the return. A signal handler could raise during the call, and the
        # values would count as delivered without having reached the user.
        self._reading.last_taken = Mark(opened.offsets[last - 1], opened.leader_epoch)
        return values

    def mark_done(self) -> None:
        """Mark all delivered records as processed."""
        self._reading.last_processed = self._reading.last_taken

    def take_back(self) -> None:
        """Mark the unprocessed records as undelivered, because they never reached the user."""
        self._reading.last_taken = self._reading.last_processed

    def redeliver(self) -> None:
        """Fetch and deliver again the records that were delivered but not processed."""
        reading = self._reading
        if reading is self.cursor.reading and (taken := reading.last_taken) is not None:
            if reading.last_processed is not None and reading.last_processed.offset >= taken.offset:
                return
            self._give_up()
            self.take_back()

    def _unhanded(self) -> bool:
        """Whether the opened batches have records that were not handed out. Drops the batches that have none."""
        opened = self._opened
        while opened and opened[0].offsets[-1] < self._reading.next_offset():
            del opened[0]
        return bool(opened) and self.valid

    def _pending(self) -> Iterable[Record]:
        """Return the rest of the first opened batch."""
        return self._opened[0].records(self._reading.next_offset())

    def _fill(self) -> bool:
        """Open batches until there is a record to hand out; False at the end."""
        if self._unhanded():
            return True
        while self.valid and self.batches:
            if self.batches[0].flags & CONTROL:
                self._skip(self.batches[0])
                del self.batches[0]
                continue
            try:
                if self._open_next(self._reading.next_offset()):
                    return True
            except QuorumlogError:
                self._give_up()
                raise
        return False

    def _peek(self, max_records: int | None) -> list[Record]:
        """Return the next records without marking them as delivered, so that an exception in this call skips none."""
        records: list[Record] = []
        if self._fill():
            for opened, first, last in self._merge(max_records):
                records += opened.records(opened.offsets[first], last - first)
        return records

    def _merge(self, max_records: int | None) -> Iterator[tuple[OpenedBatch, int, int]]:
        """Yield the batches that make up the next list of records, each with the index range to take from it.

        Without `max_records`, all the rest of the first batch is taken, even if that is more than LIST_RECORDS.
        """
        opened = self._opened[0]
        number = 0
        size_bytes = 0
        first = bisect_left(opened.offsets, self._reading.next_offset())
        left = max(LIST_RECORDS, len(opened.offsets) - first) if max_records is None else index(max_records)
        while True:
            last = min(len(opened.offsets), first + left)
            yield opened, first, last
            left -= last - first
            number += 1
            is_open = number < len(self._opened)
            if not left or not (is_open or self.batches):
                return
            size_bytes += opened.size_bytes(first)
            if size_bytes >= LIST_BYTES or not (is_open or self._open_ahead(opened.offsets[-1] + 1)):
                return
            position = opened.offsets[-1] + 1
            opened = self._opened[number]
            first = bisect_left(opened.offsets, position)  # compaction may have made this batch overlap the last

    def _open_ahead(self, position: int) -> bool:
        """Open one more batch for the list being built; return whether that added records from `position` on.

        The list's earlier records have not been handed out yet, so this does not advance the consumer's position.
        """
        while self.valid and self.batches:
            if self.batches[0].flags & CONTROL:
                stop = self.cursor.stop
                if len(self.batches) == 1 or (stop is not None and self.batches[1].base_offset >= stop):
                    # No record to deliver follows this transaction marker. Leave it for `_fill` to move past.
                    return False
                del self.batches[0]
                continue
            try:
                if self._open_next(position):
                    return True
            except QuorumlogError:
                return False  # `_fill` raises this error again once the earlier records are delivered
        return False

    def _open_next(self, position: int) -> bool:
        """Open the next batch, and return whether it has records between `position` and the stop offset."""
        batch = self.batches[0]
        columns, offsets, first, last = self._open(batch, position)
        if first < last:
            if isinstance(batch, DecodedBatch):
                size: int | None = batch.size_bytes
            else:
                size = None if batch.compression else len(batch.payload)
            self._opened.append(OpenedBatch(self.cursor.tp, batch.leader_epoch, columns, offsets[:last], size))
        # Remove the batch last. Otherwise an exception from a signal handler would make the next read skip it.
        del self.batches[0]
        return first < last

    def _open(self, batch: Batch, position: int) -> tuple[RecordColumns, Sequence[int], int, int]:
        """Decode a batch. Return its columns, its offsets, and the start and end index of the records to deliver.

        Those are the records from offset `position` up to the cursor's stop offset.
        """
        cursor = self.cursor
        if isinstance(batch, DecodedBatch):
            columns = batch.columns
            offsets = batch.offsets
        else:
            columns, offsets = read_batch(cursor.tp, batch)
        columns = with_plain_headers(columns)
        if not self.valid:  # opening takes long enough for another thread to seek
            return columns, offsets, 0, 0
        first = bisect_left(offsets, position)
        last = len(offsets)
        if cursor.stop is not None and offsets[-1] >= cursor.stop:
            last = bisect_left(offsets, cursor.stop)
            # Compaction may have removed the records just before the stop offset, and the position would then never
            # reach it. So move the stop to just after the last record to deliver.
            cursor.stop = offsets[last - 1] + 1 if first < last else min(cursor.stop, position)
        return columns, offsets, first, last

    def _skip(self, batch: Batch) -> None:
        """Move past a batch that has nothing to deliver, such as a transaction marker."""
        reading = self._reading
        stop = self.cursor.stop
        end = batch.base_offset + batch.last_offset_delta + 1
        mark = Mark((end if stop is None else min(end, stop)) - 1, batch.leader_epoch)
        if mark.offset >= reading.next_offset():
            if reading.last_processed is reading.last_taken:
                reading.last_processed = mark
            reading.last_taken = mark

    def _give_up(self) -> None:
        self._opened.clear()
        self.batches.clear()
        self.cursor.unreadable = True


def read_batch(tp: TopicPartition, batch: pb.RecordBatch) -> tuple[RecordColumns, Sequence[int]]:
    """Verify a fetched batch, and return its records and their offsets. Raises QuorumlogError."""
    try:
        return open_batch(batch, LIMITS), offsets_of(batch, LIMITS)
    except BatchInvalid as error:
        cls = BatchCorrupt if kind_of(error.code).retriable else Fatal
        raise cls(
            f"{tp}: the batch at offset {batch.base_offset} cannot be read: {error.message}",
            hint=error.hint or "read it from another replica; run quorumlog doctor on the node that leads",
            code=kind_of(error.code).name,
        ) from error
    except CodecUnavailable as error:
        raise Fatal(f"{tp}: {error}", hint=error.hint) from error
