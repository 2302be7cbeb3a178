"""Reads a partition's committed records: from memory at once, or from disk in a reader thread."""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import attrgetter
from typing import Final

from quorumlog.node.broker.core.archive.service import source_of
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.peers.routing import Found, Router
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.core.resources.request_memory import Reservation, no_room
from quorumlog.node.broker.fetch.archived import ArchivedLog, end_of
from quorumlog.node.broker.fetch.down_conversion import down_convert, needs_conversion
from quorumlog.node.broker.fetch.gaps import SEARCH_BYTES, GapRead, only_gaps
from quorumlog.node.broker.fetch.merging import merged_batches
from quorumlog.node.errors import EntryDamaged, StorageCorrupt
from quorumlog.node.replica.records import cached_records, plan_read
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.kv.interface import Storage
from quorumlog.node.storage.log.entry import decode_header, payload_of
from quorumlog.node.storage.log.reads import SLICE_BYTES, ReadPlan, read_records
from quorumlog.node.transactions.markers import fills_gap, placeholder_for
from quorumlog.node.transactions.partition import AbortedRanges
from quorumlog.proto import client_pb2, internal_pb2
from quorumlog.proto.amqp_headers import set_plain_headers
from quorumlog.proto.batch import CONTROL
from quorumlog.proto.epochs import RECOVERED_TERMS
from quorumlog.proto.errors import make_error
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.rows import batch_to_rows
from quorumlog.raft import Entry, EntryKind, LogIndex

READ_SIZE_BYTES_MAX: Final = 8 << 20
"""Bytes of one read of one partition, whatever the client asks for."""

ITEMS_MAX: Final = 4096
"""The most batches or rows to build in one event-loop iteration. Each costs CPU time, however small it is."""

MERGED_PER_ITEM: Final = 4
"""Merging so many records counts as one item."""
COMPRESSED_BYTES_PER_ITEM: Final = 256

ROWS_SIZE_BYTES_MAX: Final = 16 << 20
"""Limit for a single row, which may be a thousand times larger than its compressed batch."""

_ROW_FRAMING_BYTES: Final = 5
"""Upper bound of the protobuf tag and length before a row."""

_NONE_ABORTED: Final = AbortedRanges()

Done = Callable[[client_pb2.FetchedPartition], None]


class PartitionReader:
    """Reads for fetches and subscriptions alike. `with_overdue` is for MQTT; see `Replica.visible_start_offset`."""

    def __init__(self, context: BrokerContext, *, with_overdue: bool = False) -> None:
        start = "log_start_offset" if with_overdue else "visible_start_offset"
        self._start_of: Callable[[Replica], int] = attrgetter(start)
        self._router = context.router
        self._cold = context.cold
        self._leaders = context.leaders
        self._conversions = context.conversions
        self._archive = context.archive

    def read(
        self,
        wanted: client_pb2.FetchPartition,
        *,
        size_bytes_max: int,
        any_replica: bool,
        fetch_format: int,
        reservation: Reservation,
        done: Done,
        kafka_batches: bool = False,
    ) -> None:
        """Call `done`, perhaps at once, with the records from the wanted offset on, with none when there is none yet,
        or with an error. With `size_bytes_max` 0 no records are read; without room on `reservation` they are THROTTLED.
        """
        if not kafka_batches:
            done = partial(self._as_columns, wanted, size_bytes_max, reservation, done)
        if wanted.gaps:
            done = partial(self._past_gaps, wanted, any_replica, reservation, done)
        self._router.look_up(
            wanted.topic_id,
            wanted.topic,
            wanted.partition,
            lambda found: self._read(found, wanted, size_bytes_max, any_replica, fetch_format, reservation, done),
        )

    def _past_gaps(
        self,
        wanted: client_pb2.FetchPartition,
        any_replica: bool,
        reservation: Reservation,
        done: Done,
        result: client_pb2.FetchedPartition,
    ) -> None:
        def read(further: client_pb2.FetchPartition, on_read: Done) -> None:
            found = self._router.find(further.topic_id, "", further.partition)
            self._read(found, further, SEARCH_BYTES, any_replica, client_pb2.BATCHES, reservation, on_read)

        if only_gaps(result):
            GapRead(self._router, wanted, read, done).complete(result)
        else:
            done(result)

    def _as_columns(
        self,
        wanted: client_pb2.FetchPartition,
        size_bytes_max: int,
        reservation: Reservation,
        done: Done,
        result: client_pb2.FetchedPartition,
    ) -> None:
        """Convert batches in a reader thread: that takes microseconds per record."""
        topic = self._router.catalogue.topic_by_id(result.topic_id)
        if not needs_conversion(result, leader_compressed=topic is not None and topic.leader_compressed):
            done(result)
            return
        limit = min(size_bytes_max, wanted.max_bytes or size_bytes_max)
        held_bytes = result.ByteSize()
        reservation.hold(held_bytes)

        def finish(converted: client_pb2.FetchedPartition) -> None:
            reservation.release(held_bytes)
            done(converted)

        convert = partial(down_convert, result, wanted.offset, limit, self._conversions)
        self._cold.submit(lambda _: convert(), finish, reservation, lambda: finish(_failed(wanted, no_room())))

    def _read(
        self,
        found: Found | client_pb2.Error,
        wanted: client_pb2.FetchPartition,
        size_bytes_max: int,
        any_replica: bool,
        fetch_format: int,
        reservation: Reservation,
        done: Done,
    ) -> None:
        if isinstance(found, client_pb2.Error):
            done(_failed(wanted, found))
            return
        replica = found.replica
        # A replica whose log is lost is removed in the next event-loop iteration, and then refilled by its peers.
        if replica is None or replica.log_lost or replica.partition is None or not (replica.leads or any_replica):
            done(_failed(wanted, self._router.not_leader(found)))
            return
        if replica.failed:  # its data is intact, and another replica may work
            done(_failed(wanted, self._router.not_leader(found)))
            return
        if replica.stopped is not None:
            done(_failed(wanted, make_error(client_pb2.STORAGE_CORRUPT, replica.stopped)))
            return
        # A new leader learns the commit index only when its first entry commits. Until then it would report a log end
        # below what readers have seen.
        begins_to_lead = replica.leads and not replica.ready_to_decide
        source = None if wanted.local_only else source_of(found.topic, replica)
        is_archived = source is not None and wanted.offset < self._start_of(replica)
        if begins_to_lead or not (is_archived or self._in_bounds(replica, wanted)):
            again = partial(
                self.read,
                wanted,
                size_bytes_max=size_bytes_max,
                any_replica=any_replica,
                fetch_format=fetch_format,
                reservation=reservation,
                done=done,
                kafka_batches=True,  # `done` already converts them, if needed
            )
            answer = self._confirm_range if begins_to_lead else self._answer_outside
            answer(found, replica, wanted, done, again)
            return
        limit = min(size_bytes_max, wanted.max_bytes or size_bytes_max, READ_SIZE_BYTES_MAX)
        told = _log_as_told(found, replica, self._start_of(replica))
        if source is not None:
            told.log_start_offset = min(self._archive.lookups.known_start(source), told.log_start_offset, wanted.offset)
        if wanted.offset < told.compacted_offset - 1:  # the last record of a pass stays
            told.skips_settled = any(queue.owns_topic for queue in self._router.catalogue.queues_of(told.topic_id))
        end = readable_end(told, wanted)
        if wanted.offset >= end or limit == 0:
            done(told)
            return
        if not reservation.has_room:
            done(_failed(wanted, no_room()))
            return
        offset: int | None = wanted.offset
        if source is not None and is_archived:
            offset = _add_archived(told, ArchivedLog(self._archive, source, replica), wanted, fetch_format, limit)
        elif (entries := cached_records(replica, wanted.offset, end, limit)) is not None:
            offset = _add(told, entries, wanted, fetch_format, limit, _aborted(replica, wanted), checked=False)
        if offset is None:
            done(told)
        else:
            self._read_cold(found, replica, wanted, offset, told, limit, fetch_format, reservation, done)

    def _read_cold(
        self,
        found: Found,
        replica: Replica,
        wanted: client_pb2.FetchPartition,
        offset: int,
        told: client_pb2.FetchedPartition,
        limit: int,
        fetch_format: int,
        reservation: Reservation,
        done: Done,
    ) -> None:
        log = replica.log
        aborted = _aborted(replica, wanted)
        # Entries beyond ITEMS_MAX would be read in vain.
        entry_bytes = log.size_bytes // max(1, log.last_index() - log.first_index() + 1)
        useful_bytes = max(SLICE_BYTES, entry_bytes * ITEMS_MAX)
        size_bytes = min(limit, useful_bytes) if offset == wanted.offset else SLICE_BYTES
        plan = plan_read(replica, offset, readable_end(told, wanted), size_bytes)

        def on_read(result: Sequence[Entry] | StorageCorrupt) -> None:
            if isinstance(result, StorageCorrupt):
                done(_failed(wanted, why_unread(self._router, found, replica, plan, result)))
                return
            further = _add(told, result, wanted, fetch_format, limit, aborted, checked=True)
            if further is None or further < self._start_of(replica):
                done(told)
            else:
                self._read_cold(found, replica, wanted, further, told, limit, fetch_format, reservation, done)

        self._cold.submit(
            partial(try_read_records, plan=plan), on_read, reservation, lambda: done(_failed(wanted, no_room()))
        )

    def _in_bounds(self, replica: Replica, wanted: client_pb2.FetchPartition) -> bool:
        """Whether the offset may be read or awaited now."""
        if wanted.offset == replica.high_watermark and not replica.raft.leader_id:
            return False  # a replica without a leader gets no new records, while others may
        return (
            self._start_of(replica) <= wanted.offset <= replica.high_watermark and _divergence(replica, wanted) is None
        )

    def _answer_outside(
        self,
        found: Found,
        replica: Replica,
        wanted: client_pb2.FetchPartition,
        done: Done,
        again: Callable[[], None],
    ) -> None:
        """Report why the offset cannot be read. The reader's position is called invalid only on the basis of committed
        entries, or by a leader that has just confirmed its leadership.
        """
        if self._start_of(replica) <= wanted.offset:
            # Check for divergence before the range: in a diverged log, comparing offsets means nothing.
            certain = _divergence(replica, wanted, committed_only=True)
            if certain is not None:
                done(_failed(wanted, certain))
                return
        if replica.leads:
            self._confirm_range(found, replica, wanted, done, again)
            return
        behind = make_error(
            client_pb2.NOT_YET_AVAILABLE,
            f"offset {wanted.offset} is not in this replica of {found.topic.name!r} partition {wanted.partition}: it "
            f"has {self._start_of(replica)} up to {replica.high_watermark} (exclusive), and others may have more",
            log_start_offset=self._start_of(replica),
            log_end_offset=replica.high_watermark,
        )
        done(_failed(wanted, behind))

    def _confirm_range(
        self,
        found: Found,
        replica: Replica,
        wanted: client_pb2.FetchPartition,
        done: Done,
        again: Callable[[], None],
    ) -> None:
        """Run a read-index before reporting OUT_OF_RANGE, or a divergence that only the log's uncommitted end shows."""

        def on_confirmed(leads: bool) -> None:
            if not leads:
                done(_failed(wanted, self._router.not_leader(found)))
                return
            if self._start_of(replica) <= wanted.offset:
                diverged = _divergence(replica, wanted)
                if diverged is not None:
                    done(_failed(wanted, diverged))
                    return
            topic = self._router.catalogue.topic_by_id(found.topic.topic_id) or found.topic
            is_served = not wanted.local_only and source_of(topic, replica) is not None
            if (0 if is_served else self._start_of(replica)) <= wanted.offset <= replica.high_watermark:
                # The offset came into range during the read-index, so its records may be there already.
                again()
            elif self._start_of(replica) <= wanted.offset <= replica.log_end_offset:
                uncommitted = f"offset {wanted.offset} is appended but not committed yet"
                done(_failed(wanted, make_error(client_pb2.NOT_YET_AVAILABLE, uncommitted)))
            else:
                error = _out_of_range(found, replica, wanted, self._start_of(replica))
                if error.below_log_start and not wanted.local_only:
                    error = self._archive.reason_to_wait(topic, replica, wanted.offset) or error
                done(_failed(wanted, error))

        if (leader := self._leaders.of(replica)) is None:
            on_confirmed(False)
        else:
            leader.confirm(on_confirmed)


def advance(wanted: client_pb2.FetchPartition, result: client_pb2.FetchedPartition) -> bool:
    """Move `wanted` past the records of `result`. Returns whether there are any."""
    wanted.topic_id = result.topic_id  # its offset means nothing in a later topic of the same name
    if result.batches:
        wanted.gaps = client_pb2.GAP_MARKERS  # or it could get the last batch twice
        last = result.batches[-1]
        wanted.offset = last.base_offset + last.last_offset_delta + 1
        wanted.last_leader_epoch = last.leader_epoch
    elif rows := result.rows.records:
        wanted.offset = rows[-1].offset + 1
        wanted.last_leader_epoch = rows[-1].leader_epoch
    else:
        return False
    return True


def turn_share(result: client_pb2.FetchedPartition) -> float:
    """The fraction of one event-loop iteration's work limit that this result has used."""
    return (sum(map(_items, result.batches)) + len(result.rows.records)) / ITEMS_MAX


def _items(batch: client_pb2.RecordBatch) -> int:
    if batch.merged_from and batch.compression:  # its parts were inflated, and the whole was compressed
        return max(batch.merged_from, len(batch.payload) // COMPRESSED_BYTES_PER_ITEM)
    # The placeholder of an aborted batch has one record, however many were merged.
    return 1 + max(batch.count, batch.merged_from) // MERGED_PER_ITEM if batch.merged_from else 1


def parsed_bytes(result: client_pb2.FetchedPartition) -> int:
    """About what the records of an answer take in memory beside their bytes."""
    rows = result.rows.records
    return 128 * (len(result.batches) + len(rows)) + 64 * sum(len(row.headers) for row in rows)


def try_read_records(storage: Storage, plan: ReadPlan) -> Sequence[Entry] | StorageCorrupt:
    """For a reader thread: corruption is returned, not raised."""
    try:
        return read_records(storage, plan)
    except StorageCorrupt as error:
        return error


def why_unread(
    router: Router, found: Found, replica: Replica, plan: ReadPlan, error: StorageCorrupt
) -> client_pb2.Error:
    """Return the client's error for a failed disk read, and record any damage."""
    again = router.find(found.topic.topic_id, found.topic.name, found.partition.partition)
    if isinstance(again, client_pb2.Error):
        return again  # the topic was deleted during the read, its rows with it
    if not replica.log.still_holds(plan):
        return make_error(client_pb2.NOT_YET_AVAILABLE, "the log was trimmed during the read")
    # A salvaged replica may know no members until its configuration entries are repaired.
    if isinstance(error, EntryDamaged) and replica.members != (replica.node_id,):
        replica.note_damage(error.index)
        router.touch(replica)
        return make_error(client_pb2.NOT_YET_AVAILABLE, str(error))
    return make_error(client_pb2.STORAGE_CORRUPT, str(error))


def epoch_end(replica: Replica, epoch: int) -> tuple[int, int]:
    """Return the highest known epoch up to `epoch` (0: none), and the offset up to which its readers match the log."""
    beyond = client_pb2.FetchPartition(offset=replica.log_end_offset + 1, last_leader_epoch=max(epoch, 1))
    diverged = _divergence(replica, beyond)
    return (0, replica.log_end_offset) if diverged is None else (diverged.leader_epoch, diverged.end_offset)


def _divergence(
    replica: Replica, wanted: client_pb2.FetchPartition, *, committed_only: bool = False
) -> client_pb2.Error | None:
    """DIVERGED where the log contradicts what the reader has read: the highest epoch known at or below the reader's
    ends before the reader's position, or the log was recovered without the reader's epoch and is in doubt before that.

    With `committed_only` the end of that epoch must be committed here. Otherwise it may be the end of a log that is
    merely behind, or of a tail that will be replaced: a deposed leader and a follower have both.
    """
    if wanted.offset == 0 or not wanted.HasField("last_leader_epoch"):
        return None
    known = replica.log.epoch_end_offset(wanted.last_leader_epoch)
    if known is None and (wanted.last_leader_epoch < 1 or replica.log.last_index() < replica.log.first_index()):
        return None  # no epoch, or no entry to compare it with
    # If all entries have later epochs, as after a recovery to an empty log, the reader has read none of them. Compacted
    # records keep their epochs, which a replica that began with a snapshot does not know.
    epoch, end_offset = known or (0, max(replica.log_start_offset, replica.log.first_offset))
    here = f"epoch {epoch} ends at offset {end_offset}" if known else "the log has only later epochs"
    if known and wanted.last_leader_epoch - epoch >= RECOVERED_TERMS // 2:
        # The reader's epoch comes from a recovery that this log does not know, so their common prefix is unknown.
        if committed_only and end_offset >= replica.high_watermark:
            return None  # this replica may yet receive that recovery
        end_offset = replica.log_start_offset
        here = f"that recovery epoch is unknown, so records may differ from offset {end_offset} on"
    elif known and epoch < wanted.last_leader_epoch:
        # The end of the earlier epoch may be what a deposed leader alone had appended, and the reader has never seen.
        in_doubt = _first_offset_in_doubt(replica, epoch)
        if in_doubt is not None and in_doubt < end_offset:
            end_offset = in_doubt
            here = f"that epoch is unknown, so records may differ from offset {in_doubt} on"
    if end_offset >= wanted.offset or (committed_only and end_offset >= replica.high_watermark):
        return None
    return make_error(
        client_pb2.DIVERGED,
        f"log diverged: the client read a record of leader epoch {wanted.last_leader_epoch} before offset "
        f"{wanted.offset} of topic {replica.descriptor.topic!r} partition {wanted.partition}, but on this replica "
        f"{here}",
        end_offset=end_offset,
        leader_epoch=epoch,
    )


def _first_offset_in_doubt(replica: Replica, epoch: int) -> int | None:
    """The first offset in doubt, as logged by the recovery that ended `epoch`; None without such a recovery, or if the
    log has nothing before it.
    """
    log = replica.log
    indexes = range(log.first_index(), log.last_index() + 1)
    before = bisect_right(indexes, epoch, key=lambda index: log.term(LogIndex(index)) or 0)
    note = LogIndex(log.first_index() + before + 1)  # after the configuration entry
    if not before or (log.term(note) or 0) - epoch < RECOVERED_TERMS:
        return None
    try:
        (entry,) = log.entries(note, note, 0)
    except EntryDamaged:
        replica.note_damage(note)
        return replica.log_start_offset
    if entry.kind is not EntryKind.CONTROL:
        return None
    control = internal_pb2.ControlRecord.FromString(payload_of(entry.data))
    return control.recovered.first_offset_in_doubt if control.HasField("recovered") else None


def _out_of_range(found: Found, replica: Replica, wanted: client_pb2.FetchPartition, start: int) -> client_pb2.Error:
    end = replica.high_watermark
    error = make_error(
        client_pb2.OUT_OF_RANGE,
        f"offset {wanted.offset} of topic {found.topic.name!r} partition {wanted.partition} is not between {start} and "
        f"{end}",
        log_start_offset=start,
        log_end_offset=end,
        leader_epoch=replica.log.term(replica.applied) or 0,
    )
    error.below_log_start = wanted.offset < start
    error.deleted_below = replica.deleted_below
    return error


def _failed(wanted: client_pb2.FetchPartition, error: client_pb2.Error) -> client_pb2.FetchedPartition:
    return client_pb2.FetchedPartition(
        topic_id=wanted.topic_id, topic=wanted.topic, partition=wanted.partition, error=error
    )


def _log_as_told(found: Found, replica: Replica, start: int) -> client_pb2.FetchedPartition:
    """Build a result without records. Call it before the disk read, during which the replica may be deposed, learn of a
    later term with more records, or be trimmed.
    """
    assert replica.partition is not None
    return client_pb2.FetchedPartition(
        topic_id=found.topic.topic_id,
        topic=found.topic.name,
        partition=found.partition.partition,
        high_watermark=replica.high_watermark,
        log_start_offset=start,
        deleted_below=replica.deleted_below,
        last_stable_offset=replica.last_stable_offset,
        leader_epoch=replica.raft.term,
        compacted_offset=replica.partition.compaction.offset,
        tombstones_removed_below=replica.partition.compaction.tombstones_removed_below,
    )


def readable_end(told: client_pb2.FetchedPartition, wanted: client_pb2.FetchPartition) -> int:
    """Where the log ends for this reader (exclusive)."""
    return told.high_watermark if wanted.read_uncommitted else told.last_stable_offset


def _aborted(replica: Replica, wanted: client_pb2.FetchPartition) -> AbortedRanges:
    assert replica.partition is not None
    return _NONE_ABORTED if wanted.read_uncommitted else replica.partition.transactions.aborted


def _add(
    answer: client_pb2.FetchedPartition,
    entries: Sequence[Entry],
    wanted: client_pb2.FetchPartition,
    fetch_format: int,
    size_bytes_max: int,
    aborted: AbortedRanges,
    *,
    checked: bool,
) -> int | None:
    """Returns the offset to read on from, if all rows were hidden: the client could not get past them."""
    if fetch_format == client_pb2.ROWS:
        batches = merged_batches(entries, client_pb2.MERGE_SMALL, checked=checked, records_max=ITEMS_MAX)
        _add_rows(answer, (batch for batch, _ in batches), wanted.offset, size_bytes_max, aborted)
        if answer.rows.records or answer.HasField("error") or not entries:
            return None
        further = decode_header(entries[-1].data).next_offset
        return further if further < readable_end(answer, wanted) else None
    # In place, unless it may be hidden: protobuf keeps a replaced payload in memory.
    make = client_pb2.RecordBatch if aborted.bounds else answer.batches.add
    items = 0
    try:
        for batch, _ in merged_batches(entries, wanted.merging, checked=checked, make=make):
            if aborted.bounds:
                hidden = not batch.flags & CONTROL and aborted.hides(batch, batch.base_offset)
                added = answer.batches.add()
                added.CopyFrom(placeholder_for(batch) if hidden else batch)  # `append` would serialize and parse it
                added.merged_from = batch.merged_from
            if (items := items + _items(batch)) >= ITEMS_MAX:
                break
    except BatchInvalid as invalid:
        if not answer.batches:
            answer.error.CopyFrom(make_error(invalid.code, invalid.message))
    return None


def _add_archived(
    answer: client_pb2.FetchedPartition,
    log: ArchivedLog,
    wanted: client_pb2.FetchPartition,
    fetch_format: int,
    size_bytes_max: int,
) -> int | None:
    """Like `_add`, for an offset below the log's start. An offset to read on from is in the log."""
    offset = wanted.offset
    while offset < log.replica.visible_start_offset:
        batches = log.read(wanted, offset, size_bytes_max)
        if isinstance(batches, client_pb2.Error):
            answer.error.CopyFrom(batches)
        elif fetch_format != client_pb2.ROWS:
            for batch in batches:
                answer.batches.add().CopyFrom(batch)  # `extend` would serialize and parse it
        elif batches and fills_gap(batches[0]):
            offset = end_of(batches[0])
            continue
        else:
            _add_rows(answer, iter(batches), offset, size_bytes_max, _NONE_ABORTED)
        return None
    return offset if offset < readable_end(answer, wanted) else None


def _add_rows(
    answer: client_pb2.FetchedPartition,
    batches: Iterator[client_pb2.RecordBatch],
    offset: int,
    size_bytes_max: int,
    aborted: AbortedRanges,
) -> None:
    """Unpack batches, from `offset` on, until the rows have reached `size_bytes_max` or `ITEMS_MAX`. What cannot be
    unpacked is an error where it would be the first.
    """
    where = f"a batch of topic {answer.topic!r} partition {answer.partition} "
    size_bytes = 0
    while True:
        error = None
        rows: list[client_pb2.Record] = []
        try:
            if (batch := next(batches, None)) is None:
                return
            if aborted.hides(batch, batch.base_offset):
                continue
            rows = [row for row in batch_to_rows(batch, OPEN_LIMITS) if row.offset >= offset]
            for row in rows:
                set_plain_headers(row)
        except BatchInvalid as invalid:
            error = make_error(invalid.code, where + f"cannot be unpacked: {invalid.message}", hint=invalid.hint)
        if rows and (row_bytes := rows[0].ByteSize()) > ROWS_SIZE_BYTES_MAX:
            message = where + f"has a record of {row_bytes} bytes; the limit for a row is {ROWS_SIZE_BYTES_MAX}"
            error = make_error(client_pb2.RECORD_TOO_LARGE, message, hint="fetch it in the format BATCHES")
        if error is not None:
            if not size_bytes:
                answer.error.CopyFrom(error)
            return
        for row in rows:
            size_bytes += row.ByteSize() + _ROW_FRAMING_BYTES
            if size_bytes > size_bytes_max and answer.rows.records:
                return
            answer.rows.records.append(row)
        if size_bytes >= size_bytes_max or len(answer.rows.records) >= ITEMS_MAX:
            return
