"""Produce requests: validation, deduplication, append, and the response after the commit."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from quorumlog.node.backup.sealing import being_replaced, is_sealed
from quorumlog.node.broker.core.cluster.counts import refuse_new_producer
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import THROTTLE_MS, LeaderTerm
from quorumlog.node.broker.core.peers.routing import Found
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.leadership.controlled_shutdown import ControlledShutdown
from quorumlog.node.broker.produce.append import Appender, Checked, Reply
from quorumlog.node.broker.produce.exemptions import Exempt
from quorumlog.node.broker.produce.redirects import Redirects
from quorumlog.node.metadata.configs import is_compacted
from quorumlog.node.metadata.mqtt_topics import NEW_CONFIGS, refuse_direct_change
from quorumlog.node.mirror.decisions import refuse_write
from quorumlog.node.replica.producers import Judgement, ProducedBatch, Verdict
from quorumlog.node.replica.replica import CommittedEntry, Replica
from quorumlog.node.timers import Timer
from quorumlog.proto import client_pb2
from quorumlog.proto.batch import (
    APPEND_TIME,
    TRANSACTIONAL,
    BatchHeader,
)
from quorumlog.proto.compression import CodecUnavailable
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import Receipt
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.names import MQTT_RETAINED
from quorumlog.proto.rows import batch_to_rows

PRESSURE_MAX: Final = 0.6
"""Above this share of RocksDB's own stall trigger produce is pushed back, so that `write` itself never has to wait."""

HeaderCheck = Callable[[bytes, client_pb2.RecordBatch], client_pb2.Error | None]
"""Gets a topic id and a valid batch that may have headers."""


class _Options(NamedTuple):
    validated: bool = False
    exempt: Exempt = Exempt.NONE
    check_headers: HeaderCheck | None = None
    any_start: bool = False
    checked: Checked | None = None
    receipt: Receipt | None = None


class ProduceHandler:
    """Takes batches for the partitions that this node leads."""

    def __init__(self, context: BrokerContext, appender: Appender, shutdown: ControlledShutdown) -> None:
        self._router = context.router
        self._leaders = context.leaders
        self._liveness = context.liveness
        self._clock = context.clock
        self._timers = context.timers
        self._gate = context.gate
        self._registry = context.registry
        self._timeout_seconds = context.config.produce_timeout_seconds
        self._stored = context.stored_bytes
        self._appender = appender
        self._shutdown = shutdown
        self._reserve = appender.reserve
        self._redirects = context.services.add(Redirects(context))

    def produce(
        self,
        request: client_pb2.ProduceRequest,
        reply: Reply,
        validated: bool = False,
        exempt: Exempt = Exempt.NONE,
        check_headers: HeaderCheck | None = None,
        any_start: bool = False,
        copies: bool = False,
        receipt: Receipt | None = None,
    ) -> None:
        """Append every batch of the request. `reply` gets one result per batch, in any order.

        With `copies` all batches are equal, so they are checked once. A batch is appended only if no part of its
        `receipt` is stored yet; otherwise the result names the `repeats`.
        """
        options = _Options(validated, exempt, check_headers, any_start, {} if copies else None, receipt)
        if (observer := self._appender.observer) is None:
            self._produce(request, options, reply)
        else:
            handle = partial(self._produce, request, options)
            observer.produce(self._router.catalogue, request, reply, handle)

    def _produce(self, request: client_pb2.ProduceRequest, options: _Options, reply: Reply) -> list[int]:
        timeout_seconds = request.timeout_ms / 1000 if request.timeout_ms else self._timeout_seconds
        arrived_at = self._clock.now()
        with_headers = []
        for position, batch in enumerate(request.batches[:]):  # a slice is faster than protobuf's iterator
            answer = _BatchReply(request.correlation_id, position, reply, arrived_at, options)
            produce_to = partial(self._produce_to, batch, answer)
            self._router.look_up(batch.topic_id, batch.topic, batch.partition, produce_to)
            if not answer.given:
                answer.timer = self._timers.at(arrived_at + timeout_seconds, answer.time_out)
            if answer.may_have_headers:
                with_headers.append(position)
        return with_headers

    def refuse_for_storage(self, found: Found, replica: Replica) -> client_pb2.Error | None:
        """Why a led partition takes no records just now, whoever sends them."""
        return self._refusal(self._disk_full(found, replica), Exempt.NONE)

    def _disk_full(self, found: Found, replica: Replica) -> client_pb2.Error | None:
        if self._gate.disk_full is not None:
            return make_error(client_pb2.STORAGE_FULL, self._gate.disk_full)
        # The leader refuses for all replicas. A follower cannot refuse log entries, because the trims that free its
        # disk come after them.
        if (full := self._liveness.full_disks()) and (full := full.intersection(replica.members)):
            return _storage_full(found, min(full))
        self._reserve.reset_if_freed()
        return None

    def _refusal(self, disk_full: client_pb2.Error | None, exempt: Exempt) -> client_pb2.Error | None:
        """Why a led partition refuses writes. Only a leader may say so: the producer waits, and tries no other node."""
        if disk_full is not None and not (Exempt.DISK in exempt and self._reserve.has_room()):
            disk_full.retriable = Exempt.DISK not in exempt  # a dead letter waits in its queue, where purge finds it
            return disk_full
        if self._gate.pressure > PRESSURE_MAX:
            return make_error(
                client_pb2.THROTTLED,
                f"the database of node {self._router.node_id} is behind with its compaction",
                retry_after_ms=THROTTLE_MS,
            )
        return None

    def _produce_to(
        self, request: client_pb2.PartitionBatch, answer: _BatchReply, found: Found | client_pb2.Error
    ) -> None:
        if answer.given:
            return None  # it timed out while the metadata was catching up
        if isinstance(found, client_pb2.Error):
            return answer.fail(found)
        if found.topic.internal:
            return answer.fail(
                make_error(
                    client_pb2.INVALID_REQUEST,
                    f"topic {found.topic.name!r} is internal: only the cluster writes to it",
                )
            )
        if (leader := self._leaders.of(found.replica)) is None or self._shutdown.is_idle:
            return self._send_on(found, answer)
        replica = leader.replica
        if found.topic.mirror is not None and (refusal := refuse_write(found.topic, replica)) is not None:
            # A new leader may not have applied the promotion yet.
            return _refuse(leader, refusal, answer) if replica.ready_to_decide else self._send_on(found, answer)
        if found.topic.name == MQTT_RETAINED and answer.options.exempt != Exempt.ALL:  # not the keeper's copy
            refusal = refuse_direct_change(found.topic, self._router.catalogue.feature_level)
            if refusal is not None:
                return answer.fail(refusal)
        if (receipt := answer.options.receipt) is not None and _answer_repeats(leader, receipt, answer):
            return None  # before any refusal: a repeat needs no room
        if found.topic.name in NEW_CONFIGS:
            if not replica.ready_to_decide:  # a new leader may not have applied the seal yet
                return self._send_on(found, answer)
            if leader.has_proposed_seal or is_sealed(replica):
                return answer.fail(being_replaced(found.topic.name))
        disk_full = self._disk_full(found, replica)
        if (refusal := self._refusal(disk_full, answer.options.exempt)) is not None:
            return answer.fail(refusal)
        try:
            any_size = Exempt.SIZE in answer.options.exempt
            prepared = self._appender.prepare(
                found.topic, request, answer.options.checked, validated=answer.options.validated, any_size=any_size
            )
            if answer.options.check_headers is not None and prepared.may_have_headers:
                refusal = answer.options.check_headers(found.topic.topic_id, prepared.batch)
            bounded = not (answer.options.exempt or request.HasField("delayed"))
            untimely = self._appender.refuse_timestamps(found.topic, prepared) if bounded else None
        except BatchInvalid as error:
            where = f"topic {found.topic.name!r}, partition {request.partition}: "
            return answer.fail(make_error(error.code, where + error.message, hint=error.hint or None))
        except CodecUnavailable as error:
            return answer.fail(make_error(client_pb2.UNSUPPORTED_VERSION, str(error)))
        if refusal is not None:
            return answer.fail(refusal)
        batch, header, answer.may_have_headers = prepared
        answer.tells_time = bool(header.flags & APPEND_TIME)
        assert replica.partition is not None
        if header.flags & TRANSACTIONAL or header.producer_id in replica.partition.transactions.participant.open:
            if request.HasField("delayed"):
                message = "a delayed, scheduled or half message cannot be part of a transaction"
                return answer.fail(make_error(client_pb2.INVALID_REQUEST, message, hint="use another producer for it"))
            if not replica.ready_to_decide:  # it may not have applied the transaction's begin yet
                return self._send_on(found, answer)
            if (refusal := replica.partition.transactions.refusal(header)) is not None:
                return _refuse(leader, refusal, answer)
        if header.producer_id:
            judgement = replica.partition.judge(header)
            starts = answer.options.any_start and judgement.verdict is Verdict.UNKNOWN_PRODUCER
            if judgement.verdict is not Verdict.APPEND and not starts:
                return self._answer_judgement(found, leader, header, judgement, request.attempt, answer)
            if not replica.partition.knows_producer(header.producer_id) and (
                too_many := refuse_new_producer(self._router.catalogue, replica, self._clock.wall_ms())
            ):
                return _refuse(leader, too_many, answer)
        if untimely is not None:  # only now: the retry of an appended batch may have grown too old
            return _refuse(leader, untimely, answer)
        if (store := self._registry.batch_stores.get(field := request.WhichOneof("data") or "")) is None:
            prepared = self._appender.compress(found.topic, prepared)
        if self._stored.limited and (refusal := self._count_stored(found, prepared.batch, answer.options.exempt)):
            return _refuse(leader, refusal, answer)
        done = partial(_on_result, replica, answer)
        if store is not None:
            return self._if_refused(store(found, getattr(request, field), batch, done, receipt), found, answer)
        if request.HasField("conditional") and request.conditional.expected_offset != replica.log_end_offset:
            return self._refuse_conflict(found, leader, request.conditional.expected_offset, answer)
        for check in () if Exempt.LENGTH in answer.options.exempt else self._registry.produce_checks:
            if (refusal := check(found, batch)) is not None:
                return _refuse(leader, refusal, answer)
        if disk_full is not None:
            self._reserve.use(replica, len(prepared.batch.payload))
        refusal = self._appender.append(leader, prepared, done, answer.arrived_at, receipt=receipt)
        return self._if_refused(refusal, found, answer)

    def _count_stored(self, found: Found, batch: client_pb2.RecordBatch, exempt: Exempt) -> client_pb2.Error | None:
        """A team at its storage limit can still move messages between queues, and delete keys."""
        stored = self._stored
        group_id = found.partition.group_id
        if (refusal := stored.refusal(group_id)) is not None and (exempt or _only_tombstones(found, batch)):
            refusal = stored.refusal(group_id, frees_space=True)
        if refusal is None:
            stored.add(group_id, len(batch.payload))
        return refusal

    def _if_refused(self, error: client_pb2.Error | None, found: Found, answer: _BatchReply) -> None:
        if error is not None and error.code == client_pb2.NOT_LEADER:
            self._send_on(found, answer)
        elif error is not None:
            answer.fail(error)

    def _send_on(self, found: Found, answer: _BatchReply) -> None:
        """Refuse a batch, and redirect its producer to the leader."""

        def refuse() -> None:
            error = self._router.not_leader(found, client_pb2.NOT_APPENDED)
            if self._gate.stopping and error.leader.node_id in (0, self._router.node_id):
                stopping = f"node {self._router.node_id} is stopping"
                error = make_error(client_pb2.SHUTTING_DOWN, stopping, outcome=client_pb2.NOT_APPENDED)
            answer.fail(error)

        answer.refuse = refuse
        self._redirects.after_hand_over(found.replica, refuse)

    def _answer_judgement(
        self,
        found: Found,
        leader: LeaderTerm,
        header: BatchHeader,
        judgement: Judgement,
        attempt: int,
        answer: _BatchReply,
    ) -> None:
        replica = leader.replica
        earlier = judgement.batch
        if judgement.verdict is Verdict.DUPLICATE:
            assert earlier is not None
            if earlier.index > replica.applied:
                # Appended but not committed: answering now would be too early, appending it again would double it.
                return leader.await_entry(earlier.index, partial(_on_duplicate, replica, earlier, answer))
            return _on_duplicate(replica, earlier, answer)
        if replica.raft.transferring_to is not None:
            # During a leadership transfer the earlier batches were rejected. Reporting a sequence gap or an unknown
            # producer would blame the client for that.
            return self._send_on(found, answer)
        return _refuse(leader, _sequence_error(header, judgement, attempt), answer)

    def _refuse_conflict(self, found: Found, leader: LeaderTerm, expected_offset: int, answer: _BatchReply) -> None:
        """Wait until the records in the way are committed: the producer will want to read them."""
        replica = leader.replica
        end = leader.replica.log_end_offset
        where = f"topic {found.topic.name!r} partition {found.partition.partition}"
        message = f"{where} ends at offset {end}, not at the expected {expected_offset}"
        conflict = make_error(client_pb2.OFFSET_CONFLICT, message, log_end_offset=end)

        def on_result(result: object) -> None:
            committed = isinstance(result, CommittedEntry)
            answer.fail(conflict if committed else self._router.not_leader(found, client_pb2.NOT_APPENDED))

        if expected_offset < end and replica.high_watermark < end:
            return leader.await_entry(replica.raft.last_index, on_result)
        return _refuse(leader, conflict, answer)


def _only_tombstones(found: Found, batch: client_pb2.RecordBatch) -> bool:
    if not is_compacted(found.topic.configs):
        return False
    try:
        return not any(row.HasField("value") for row in batch_to_rows(batch, OPEN_LIMITS))
    except (BatchInvalid, CodecUnavailable):
        return False


def _answer_repeats(leader: LeaderTerm, receipt: Receipt, answer: _BatchReply) -> bool:
    """Tell the sender what the log has already, once that is committed. False if it has nothing."""
    assert leader.replica.partition is not None
    receipts = leader.replica.partition.receipts
    if (repeats := receipts.repeats(receipt)) is None:
        return False
    if receipts.unapplied:
        leader.await_entry(max(receipts.unapplied), partial(answer.repeats, repeats))
    else:
        answer.repeats(repeats)
    return True


def _refuse(leader: LeaderTerm, refusal: client_pb2.Error, answer: _BatchReply) -> None:
    """Confirm leadership first: a deposed leader lacks later batches, and producers draw conclusions from a gap."""
    leader.confirm(lambda leads: answer.fail(refusal if leads else leader.not_leader()))


def _on_result(replica: Replica, answer: _BatchReply, result: CommittedEntry | client_pb2.Error) -> None:
    if not isinstance(result, CommittedEntry):
        return answer.fail(result)
    header = result.header
    base = result.value if isinstance(result.value, int) else header.base_offset  # of a delayed batch: a timer id
    return answer.give(base, header.term, header.append_time_ms, replica.log_start_offset)


def _on_duplicate(replica: Replica, earlier: ProducedBatch, answer: _BatchReply, result: object = None) -> None:
    if isinstance(result, client_pb2.Error):
        return answer.fail(result)
    start = replica.log_start_offset
    return answer.give(earlier.base_offset, earlier.leader_epoch, earlier.append_time_ms, start, duplicate=True)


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


class _BatchReply:
    """Answers one batch of a produce request exactly once."""

    __slots__ = (
        "_batch", "_correlation_id", "_reply", "arrived_at", "given", "may_have_headers", "options", "refuse",
        "tells_time", "timer",
    )  # fmt: skip

    def __init__(self, correlation_id: int, batch: int, reply: Reply, arrived_at: float, options: _Options) -> None:
        self._correlation_id = correlation_id
        self._batch = batch
        """The batch's position in its request."""
        self._reply = reply
        self.arrived_at = arrived_at
        self.given = False
        """Whether the result was sent."""
        self.options = options
        self.tells_time = False
        """Whether the result has the append time, because the records get that as their timestamp."""
        self.may_have_headers = True
        self.timer: Timer | None = None
        """Calls `time_out`."""
        self.refuse: Callable[[], None] | None = None
        """Set once it is certain that the batch is not appended: a timeout must not put that in doubt."""

    def give(
        self,
        base_offset: int,
        leader_epoch: int,
        append_time_ms: int,
        log_start_offset: int,
        *,
        duplicate: bool = False,
    ) -> None:
        result = client_pb2.ProduceResult()  # assigning fields is faster than passing them
        result.correlation_id = self._correlation_id
        result.batch = self._batch
        result.base_offset = base_offset
        result.leader_epoch = leader_epoch
        result.append_time_ms = append_time_ms if self.tells_time else 0
        result.log_start_offset = log_start_offset
        result.duplicate = duplicate
        self._send(result)

    def repeats(self, repeats: Receipt, result: object = None) -> None:
        if isinstance(result, client_pb2.Error):
            return self.fail(result)
        return self._send(
            client_pb2.ProduceResult(
                correlation_id=self._correlation_id,
                batch=self._batch,
                duplicate=True,
                repeats=repeats.SerializeToString(),
            )
        )

    def fail(self, error: client_pb2.Error) -> None:
        self._send(client_pb2.ProduceResult(correlation_id=self._correlation_id, batch=self._batch, error=error))

    def time_out(self) -> None:
        if self.refuse is not None:
            self.refuse()
            return
        self.fail(
            make_error(
                client_pb2.TIMED_OUT,
                "the batch was not committed in time: too few replicas acknowledged it",
            )
        )

    def _send(self, result: client_pb2.ProduceResult) -> None:
        if self.given:
            return
        self.given = True
        self.refuse = None
        if self.timer is not None:
            self.timer.cancel()
        self._reply(result)
