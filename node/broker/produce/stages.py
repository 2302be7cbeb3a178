"""The four stages of a produced batch: admit, prepare, judge and store.

Of several reasons to refuse a batch, the producer hears the first. What recognizes a retry comes before the limits that
its first attempt may have reached.
"""

from functools import partial
from typing import Final

from quorumlog.node.broker.core.cluster.counts import refuse_new_producer
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import THROTTLE_MS
from quorumlog.node.broker.core.outcomes import Answered, Redirect, Refuse, RefuseIfLeader, WriteOutcome
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.leadership.controlled_shutdown import ControlledShutdown
from quorumlog.node.broker.produce.append import Appender
from quorumlog.node.broker.produce.batch_write import BatchWrite
from quorumlog.node.broker.produce.exemptions import Exempt
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.replica.producers import Judgement, Verdict
from quorumlog.node.replica.replica import CommittedEntry, Replica
from quorumlog.proto import client_pb2
from quorumlog.proto.batch import APPEND_TIME, TRANSACTIONAL, BatchHeader
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import Receipt
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.rows import batch_to_rows

PRESSURE_MAX: Final = 0.6
"""Above this share of RocksDB's own stall trigger produce is pushed back, so that `write` itself never has to wait."""


class WriteStages:
    """Each stage returns the write's outcome, or None to pass it on to the next."""

    def __init__(self, context: BrokerContext, appender: Appender, shutdown: ControlledShutdown) -> None:
        self._router = context.router
        self._leaders = context.leaders
        self._liveness = context.liveness
        self._clock = context.clock
        self._gate = context.gate
        self._registry = context.registry
        self._stored = context.stored_bytes
        self._appender = appender
        self._shutdown = shutdown
        self._reserve = appender.reserve

    def admit(self, write: BatchWrite) -> WriteOutcome | None:
        """Can the partition take a write here and now? Checks leadership, the receipt, write guards and disks."""
        found = write.found
        exempt = write.options.exempt
        if found.topic.internal:
            message = f"topic {found.topic.name!r} is internal: only the cluster writes to it"
            return Refuse(make_error(client_pb2.INVALID_REQUEST, message))
        if (leader := self._leaders.of(found.replica)) is None or self._shutdown.is_idle:
            return Redirect()
        write.leader = leader
        if (receipt := write.options.receipt) is not None and _answer_repeats(write, receipt):
            return Answered()
        for guard in self._registry.write_guards:
            if (outcome := guard(found.topic, leader, exempt)) is not None:
                return outcome
        disk_full = self.refuse_for_disk(found, leader.replica)
        write.uses_disk_reserve = disk_full is not None
        if disk_full is not None and not (Exempt.DISK in exempt and self._reserve.has_room()):
            disk_full.retriable = Exempt.DISK not in exempt  # a dead letter waits in its queue, where purge finds it
            return Refuse(disk_full)
        if self._gate.pressure > PRESSURE_MAX:
            return Refuse(throttled(self._router.node_id))
        return None

    def prepare(self, write: BatchWrite) -> WriteOutcome | None:
        """Is the batch valid? Decodes it, and checks its size and headers."""
        topic = write.found.topic
        request = write.request
        options = write.options
        refusal = None
        try:
            any_size = bool(options.exempt) and Exempt.SIZE in options.exempt  # `in` is slow for a flag
            prepared = self._appender.prepare(
                topic, request, options.checked, validated=options.validated, any_size=any_size
            )
            if options.check_headers is not None and prepared.may_have_headers:
                refusal = options.check_headers(topic.topic_id, prepared.batch)
            is_bounded = not (options.exempt or request.HasField("delayed"))
            write.timestamp_error = self._appender.refuse_timestamps(topic, prepared) if is_bounded else None
        except BatchInvalid as error:
            where = f"topic {topic.name!r}, partition {request.partition}: "
            return Refuse(make_error(error.code, where + error.message, hint=error.hint or None))
        if refusal is not None:
            return Refuse(refusal)
        write.prepared = prepared
        write.may_have_headers = prepared.may_have_headers
        write.tells_time = bool(prepared.header.flags & APPEND_TIME)
        return None

    def judge(self, write: BatchWrite) -> WriteOutcome | None:
        """Does the batch follow on what its producer has written? Checks transaction, sequence, timestamps and keys."""
        replica = write.leader.replica
        partition = replica.partition
        assert partition is not None
        header = write.prepared.header
        if header.flags & TRANSACTIONAL or header.producer_id in partition.transactions.participant.open:
            if write.request.HasField("delayed"):
                message = "a delayed, scheduled or half message cannot be part of a transaction"
                return Refuse(make_error(client_pb2.INVALID_REQUEST, message, hint="use another producer for it"))
            if not replica.ready_to_decide:  # it may not have applied the transaction's begin yet
                return Redirect()
            if (refusal := partition.transactions.refusal(header)) is not None:
                return RefuseIfLeader(refusal)
        if header.producer_id:
            judgement = partition.judge(header)
            starts_anywhere = write.options.any_start and judgement.verdict is Verdict.UNKNOWN_PRODUCER
            if judgement.verdict is not Verdict.APPEND and not starts_anywhere:
                return _out_of_sequence(write, judgement)
            if not partition.knows_producer(header.producer_id) and (
                too_many := refuse_new_producer(self._router.catalogue, replica, self._clock.wall_ms())
            ):
                return RefuseIfLeader(too_many)
        if write.timestamp_error is not None:  # only now: the retry of an appended batch may have grown too old
            return RefuseIfLeader(write.timestamp_error)
        if write.key_error is not None:
            return RefuseIfLeader(write.key_error)
        return None

    def store(self, write: BatchWrite) -> WriteOutcome | None:
        """Check the quota, the condition and the queues' limits, and append. The commit then answers the write."""
        found = write.found
        request = write.request
        options = write.options
        replica = write.leader.replica
        prepared = write.prepared
        as_sent = prepared.batch
        field = request.WhichOneof("data") or ""
        store_for_later = self._registry.batch_stores.get(field)
        if store_for_later is None and "compression.type" in found.topic.configs:
            prepared = self._appender.compress(found.topic, prepared)
        if self._stored.limited and (refusal := self._count_stored(found, prepared.batch, options.exempt)):
            return RefuseIfLeader(refusal)
        if store_for_later is not None:
            refusal = store_for_later(found, getattr(request, field), as_sent, write.on_appended, options.receipt)
            return None if refusal is None else _not_appended(refusal)
        if request.HasField("conditional") and request.conditional.expected_offset != replica.log_end_offset:
            return self._conflict(write)
        if not (options.exempt and Exempt.LENGTH in options.exempt):
            for check in self._registry.produce_checks:
                if (refusal := check(found, as_sent)) is not None:
                    return RefuseIfLeader(refusal)
        if write.uses_disk_reserve:
            self._reserve.use(replica, len(prepared.batch.payload))
        refusal = self._appender.append(
            write.leader, prepared, write.on_appended, write.arrived_at, receipt=options.receipt
        )
        return None if refusal is None else _not_appended(refusal)

    def refuse_for_disk(self, found: Found, replica: Replica) -> client_pb2.Error | None:
        """Only a leader may say that a disk is full: the producer then waits, and tries no other node."""
        if self._gate.disk_full is not None:
            return make_error(client_pb2.STORAGE_FULL, self._gate.disk_full)
        # The leader refuses for all replicas. A follower cannot refuse log entries, because the trims that free its
        # disk come after them.
        if (full := self._liveness.full_disks()) and (full := full.intersection(replica.members)):
            return _storage_full(found, min(full))
        self._reserve.reset_if_freed()
        if replica.group_id in self._gate.held_partitions:
            return self._gate.held_partitions[replica.group_id]()
        return None

    def _count_stored(self, found: Found, batch: client_pb2.RecordBatch, exempt: Exempt) -> client_pb2.Error | None:
        """A team at its storage limit can still move messages between queues, and delete keys."""
        stored = self._stored
        group_id = found.partition.group_id
        if (refusal := stored.refusal(group_id)) is not None and (exempt or _only_tombstones(found, batch)):
            refusal = stored.refusal(group_id, frees_space=True)
        if refusal is None:
            stored.add(group_id, len(batch.payload))
        return refusal

    def _conflict(self, write: BatchWrite) -> WriteOutcome:
        """Wait until the records in the way are committed: the producer will want to read them."""
        found = write.found
        replica = write.leader.replica
        expected_offset = write.request.conditional.expected_offset
        end = replica.log_end_offset
        where = f"topic {found.topic.name!r} partition {found.partition.partition}"
        message = f"{where} ends at offset {end}, not at the expected {expected_offset}"
        conflict = make_error(client_pb2.OFFSET_CONFLICT, message, log_end_offset=end)

        def on_result(result: object) -> None:
            committed = isinstance(result, CommittedEntry)
            write.fail(conflict if committed else self._router.not_leader(found, client_pb2.NOT_APPENDED))

        if expected_offset < end and replica.high_watermark < end:
            write.leader.await_entry(replica.raft.last_index, on_result)
            return Answered()
        return RefuseIfLeader(conflict)


def throttled(node_id: int) -> client_pb2.Error:
    """The refusal while the database's pressure is above PRESSURE_MAX."""
    message = f"the database of node {node_id} is behind with its compaction"
    return make_error(client_pb2.THROTTLED, message, retry_after_ms=THROTTLE_MS)


def _answer_repeats(write: BatchWrite, receipt: Receipt) -> bool:
    """Tell the sender what the log has already, once that is committed. False if it has nothing."""
    assert write.leader.replica.partition is not None
    receipts = write.leader.replica.partition.receipts
    if (repeats := receipts.repeats(receipt)) is None:
        return False
    if receipts.unapplied:
        write.leader.await_entry(max(receipts.unapplied), partial(write.on_repeats, repeats))
    else:
        write.on_repeats(repeats)
    return True


def _out_of_sequence(write: BatchWrite, judgement: Judgement) -> WriteOutcome:
    replica = write.leader.replica
    if judgement.verdict is Verdict.DUPLICATE:
        earlier = judgement.batch
        assert earlier is not None
        if earlier.index > replica.applied:
            # Appended but not committed: answering now would be too early, appending it again would double it.
            write.leader.await_entry(earlier.index, partial(write.on_duplicate, earlier))
        else:
            write.on_duplicate(earlier)
        return Answered()
    if replica.raft.transferring_to is not None:
        # During a leadership transfer the earlier batches were rejected. Reporting a sequence gap or an unknown
        # producer would blame the client for that.
        return Redirect()
    return RefuseIfLeader(_sequence_error(write.prepared.header, judgement, write.request.attempt))


def _not_appended(error: client_pb2.Error) -> WriteOutcome:
    return Redirect() if error.code == client_pb2.NOT_LEADER else Refuse(error)


def _only_tombstones(found: Found, batch: client_pb2.RecordBatch) -> bool:
    if not is_compacted(found.topic.configs):
        return False
    try:
        return not any(row.HasField("value") for row in batch_to_rows(batch, OPEN_LIMITS))
    except BatchInvalid:
        return False


def _storage_full(found: Found, node_id: int) -> client_pb2.Error:
    return make_error(
        client_pb2.STORAGE_FULL,
        f"partition {found.partition.partition} of topic {found.topic.name!r} has a replica on node {node_id}, whose "
        "disk has less than disk_free_bytes_min free: writes are rejected",
        hint=f"free disk space on node {node_id}, or shorten the retention of topics",
    )


def _sequence_error(header: BatchHeader, judgement: Judgement, attempt: int) -> client_pb2.Error:
    who = f"producer {header.producer_id} epoch {header.producer_epoch}"
    sequence = f"sequence {header.base_sequence}"
    match judgement.verdict:
        case Verdict.FENCED:
            return make_error(client_pb2.PRODUCER_FENCED, f"{who} is fenced by a newer epoch")
        case Verdict.OUT_OF_ORDER:
            return make_error(
                client_pb2.OUT_OF_ORDER_SEQUENCE,
                f"{who} sent {sequence}, expected {judgement.expected_sequence}",
            )
        case Verdict.UNKNOWN_PRODUCER:
            return make_error(
                client_pb2.UNKNOWN_PRODUCER,
                f"{who} sent {sequence}, but this partition has no state for that producer",
                outcome=client_pb2.OUTCOME_UNKNOWN if attempt else client_pb2.NOT_APPENDED,
            )
        case Verdict.FORGOTTEN_DUPLICATE:
            return make_error(
                client_pb2.DUPLICATE_SEQUENCE,
                f"{who} sent {sequence}, which was appended before the last five batches",
            )
        case _:
            return make_error(
                client_pb2.BATCH_INVALID,
                f"{who} sent {sequence} with {header.count} records, which overlaps a batch that was appended",
                hint="do not change a batch when retrying it",
            )
