"""One Lookup request, from the check of leadership to its answer."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from quorumlog.node.broker.core.cluster.current_metadata import no_leader
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.core.resources.request_memory import Reservation, no_room
from quorumlog.node.broker.fetch.partition_reader import ROWS_SIZE_BYTES_MAX
from quorumlog.node.broker.lookup.index import ANY_STEP, UNUSED_MS, KeyIndex, unreadable_error
from quorumlog.node.broker.lookup.indexer import Indexer
from quorumlog.node.compaction.key_index import Row, read_large, read_rows, row_key
from quorumlog.node.errors import EntryDamaged, StorageCorrupt
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.replica.records import plan_read
from quorumlog.node.storage.kv.interface import Storage
from quorumlog.node.storage.kv.keys import IndexRow, index_prefix
from quorumlog.node.storage.log.reads import ReadPlan
from quorumlog.node.timers import Timer
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2
from quorumlog.proto.amqp_headers import set_plain_headers
from quorumlog.proto.batch import BatchInvalid
from quorumlog.proto.errors import make_error
from quorumlog.proto.rows import NO_RECORD, TOO_MANY_HINT, why_too_many
from quorumlog.raft import EntryKind

RECORD_USE_MS: Final = UNUSED_MS // 7
"""How often the log records that the partition is looked up."""
INDEX_WAIT_SECONDS: Final = 0.8
"""After this wait for the index, the client is told how far it has come, and asks again."""
WAIT_MS_MAX: Final = 30_000
RESPONSE_BYTES: Final = 2 << 20
"""A response with this many bytes of large records leaves out the remaining keys."""


class Lookup:
    """Confirms leadership, waits for the index, reads it, and perhaps waits for a change and reads it again."""

    _leader: LeaderTerm
    _index: KeyIndex

    def __init__(
        self,
        context: BrokerContext,
        indexer: Indexer,
        request: pb.LookupRequest,
        reply: Callable[[pb.LookupResponse], None],
        reservation: Reservation,
    ) -> None:
        self._context = context
        self._indexer = indexer
        self._request = request
        self._reply = reply
        self._reservation = reservation
        self._wait_until = context.clock.now() + min(request.max_wait_ms, WAIT_MS_MAX) / 1000
        self._response = pb.LookupResponse()
        self._held_bytes = 0
        self._row_keys: Sequence[bytes] = ()
        self._watched: Sequence[bytes] = ()
        self._timer: Timer | None = None
        self._version: tuple[int, ...] = ()
        self._ended = False

    def start(self) -> None:
        """Begin to serve the request."""
        request = self._request
        if problem := why_too_many(request.keys):
            self._fail(make_error(pb.INVALID_REQUEST, problem, hint=TOO_MANY_HINT))
        elif not request.keys or (request.max_wait_ms and len(request.known_offsets) != len(request.keys)):
            self._fail(make_error(pb.INVALID_REQUEST, "a lookup needs keys and, to wait, a known offset for each"))
        else:
            self._context.router.look_up(request.topic_id, request.topic, request.partition, self._on_found)

    def cancel(self) -> None:
        """End the request without an answer."""
        self._ended = True
        self._stop_waiting()
        self._clear_records()

    def _fail(self, error: pb.Error) -> None:
        self.cancel()
        self._reply(pb.LookupResponse(error=error))

    def _on_found(self, found: Found | pb.Error, *, is_current: bool = False) -> None:
        context = self._context
        if isinstance(found, pb.Error):
            self._fail(found)
        elif (refusal := self._refusal(found)) is not None:
            if is_current:
                self._fail(refusal)
            else:  # the topic may just have changed through another node
                context.cluster.catch_up(self._on_caught_up)
        elif (leader := context.leaders.of(found.replica)) is None:
            self._fail(context.router.not_leader(found))
        else:
            self._response.partitions = len(found.topic.partitions)
            self._response.leader_epoch = leader.term
            prefix = index_prefix(leader.replica.group_id, IndexRow.KEY)
            self._leader = leader
            self._row_keys = [row_key(prefix, key) for key in self._request.keys]
            leader.confirm(self._on_confirmed)

    def _refusal(self, found: Found) -> pb.Error | None:
        if found.topic.internal or not is_compacted(found.topic.configs):
            message = f"topic {found.topic.name!r} is not compacted, so its keys cannot be looked up"
            hint = "use a topic with cleanup.policy=compact, which keeps only the latest record of each key"
            return make_error(pb.INVALID_REQUEST, message, hint=hint)
        return None

    def _on_caught_up(self, up_to_date: bool) -> None:
        request = self._request
        if up_to_date:
            found = self._context.router.find(request.topic_id, request.topic, request.partition)
            self._on_found(found, is_current=True)
        else:
            self._fail(no_leader())

    def _on_confirmed(self, leads: bool) -> None:
        partition = self._leader.replica.partition
        assert partition is not None
        now_ms = max(self._context.clock.wall_ms(), partition.last_append_time_ms)
        if not leads:
            self._fail(self._leader.not_leader())
        elif partition.looked_up_ms and now_ms - partition.looked_up_ms < RECORD_USE_MS:
            self._begin_read()
        else:
            control = internal_pb2.ControlRecord(looked_up_ms=now_ms).SerializeToString()
            # Without a time of its own: a mirrored partition keeps the append times of its source.
            appended = self._leader.propose(EntryKind.CONTROL, control, lambda _: self._begin_read(), wall_ms=0)
            if isinstance(appended, pb.Error):
                self._fail(appended)

    def _begin_read(self) -> None:
        """Read the keys as of the present last stable offset, or a later one."""
        self._clear_records()
        self._version = ()
        self._await_index(0, self._context.clock.now() + INDEX_WAIT_SECONDS)

    def _await_index(self, end: int, until: float) -> None:
        self._stop_waiting()
        replica = self._leader.replica
        if self._ended:
            return
        if not self._leader.active:
            self._fail(self._leader.not_leader())
            return
        if (index := self._indexer.index_of(replica)) is None:
            self._fail(self._not_ready("failed, and is restarting", "run quorumlog doctor"))
            return
        self._index = index
        self._indexer.catch_up(index)
        if self._version != (version := index.version):
            self._version = version
            end = replica.last_stable_offset
        if index.offset >= end:
            if self._request.max_wait_ms:
                self._watch(self._row_keys)
            read = partial(read_rows, row_keys=self._row_keys, removed=index.removed)
            self._read(read, self._on_rows)
        elif self._context.clock.now() < until:
            self._watch([ANY_STEP])
            self._timer = self._context.timers.at(until, partial(self._await_index, end, until))
        else:
            state = f"is being built, and has reached offset {max(0, index.offset)} of {end}"
            self._fail(index.problem or self._not_ready(state, "indexing goes on: try again, or raise the timeout"))

    def _not_ready(self, state: str, hint: str) -> pb.Error:
        place = self._leader.replica.descriptor
        message = f"the key index of topic {place.topic!r} partition {place.partition} {state}"
        leader = self._context.router.leader_of(place.group_id)
        return make_error(pb.NOT_YET_AVAILABLE, message, hint=hint, leader=leader)

    def _read[T](self, read: Callable[[Storage], T], done: Callable[[T | Exception], None]) -> None:
        """Read in a thread, and start over if records were removed meanwhile."""

        def attempt(storage: Storage) -> T | Exception:
            try:
                return read(storage)
            except (StorageCorrupt, BatchInvalid) as error:
                return error

        def on_read(result: T | Exception) -> None:
            if not self._ended and self._leader.active and self._index.version == self._version:
                done(result)
            else:
                self._begin_read()

        self._context.cold.submit(attempt, on_read, self._reservation, lambda: self._fail(no_room()))

    def _on_rows(self, rows: list[Row] | Exception) -> None:
        if isinstance(rows, Exception):
            self._on_wrong_index()
            return
        records = [row.record for row in rows]
        response = self._response
        if self._context.clock.now() >= self._wait_until or self._request.known_offsets != [r.offset for r in records]:
            self._stop_waiting()
            if response.partitions > 1:
                response.appended_ms[:] = [row.appended_ms for row in rows]
                response.only_own_keys = self._index.has_only_own_keys(response.partitions)
            self._collect(records)
        elif self._watched:
            self._timer = self._context.timers.at(self._wait_until, self._begin_read)
        else:  # a key changed during the read
            self._begin_read()

    def _on_wrong_index(self) -> None:
        self._index.mark_damaged()
        self._fail(self._not_ready("is damaged, and is being built again", "try again"))

    def _collect(self, rows: list[pb.Record]) -> None:
        """Add the rows to the response in order, with the large records from the log, and send it."""
        records = self._response.records
        replica = self._leader.replica
        for row in rows[len(records) :] if self._held_bytes < RESPONSE_BYTES else ():
            if row.offset != NO_RECORD and not row.HasField("value"):
                plan = plan_read(replica, row.offset, replica.high_watermark, 0)
                read = partial(read_large, plan=plan, row=row, limits=OPEN_LIMITS)
                self._read(read, partial(self._on_large, rows, plan))
                return
            set_plain_headers(row)
            records.append(row)
        response = self._response
        self._response = pb.LookupResponse()
        self.cancel()
        self._reply(response)

    def _on_large(self, rows: list[pb.Record], plan: ReadPlan, record: pb.Record | Exception | None) -> None:
        records = self._response.records
        replica = self._leader.replica
        if not replica.log.still_holds(plan):
            self._begin_read()
        elif isinstance(record, Exception):
            if isinstance(record, EntryDamaged):
                replica.note_damage(record.index)
                self._context.multi.touch(replica)
            self._fail(unreadable_error(replica, record))
        elif record is None or record.key != self._request.keys[len(records)]:
            self._on_wrong_index()
        elif (size_bytes := record.ByteSize()) > ROWS_SIZE_BYTES_MAX:
            message = f"the record at offset {record.offset} is over {ROWS_SIZE_BYTES_MAX >> 20} MiB when decompressed"
            self._fail(make_error(pb.RECORD_TOO_LARGE, message, hint="read it with a consumer"))
        else:
            record.ClearField("key")
            set_plain_headers(record)
            records.append(record)
            self._reservation.hold(size_bytes)
            self._held_bytes += size_bytes
            self._collect(rows)

    def _clear_records(self) -> None:
        if self._response.records or self._held_bytes:
            del self._response.records[:]
            self._reservation.release(self._held_bytes)
            self._held_bytes = 0

    def _watch(self, row_keys: Sequence[bytes]) -> None:
        self._watched = row_keys
        for key in row_keys:
            self._index.watchers.setdefault(key, {})[self._on_change] = None

    def _on_change(self) -> None:
        """Bring the timer forward, so that the request goes on outside the index's own work."""
        timer = self._timer
        action = None if timer is None else timer.action
        owner = None if timer is None else timer.owner
        self._stop_waiting()
        if action is not None:
            self._timer = self._context.tasks.later(0, action, owner)

    def _stop_waiting(self) -> None:
        for key in set(self._watched):
            watchers = self._index.watchers[key]
            del watchers[self._on_change]
            if not watchers:
                del self._index.watchers[key]
        if self._timer is not None:
            self._timer.cancel()
        self._watched = ()
        self._timer = None
