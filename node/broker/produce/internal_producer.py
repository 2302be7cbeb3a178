"""An idempotent producer inside the node, which writes to any partition's leader over the peer links.

Each partition has one batch in flight; records that come meanwhile share the next one. Every batch has a producer
epoch of its own and sequence 0. So the leader recognizes a resend, and the next batch fences one that was given up.
Partitions that get the same records at the same time share the batch, and one request to each node.
Dead letters have their own producer id, so that they pass publishes that wait for disk space.
Needs feature level QUEUES.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.peers.leader_calls import RETRY_SECONDS, UNKNOWN_GROUP
from quorumlog.node.broker.core.resources.batch_limits import COPY_BYTES_MAX, OPEN_LIMITS
from quorumlog.node.broker.core.resources.permits import Permit
from quorumlog.node.broker.produce.append import Appender, Reply
from quorumlog.node.broker.produce.copies import Copy, encode_copies, expand_copies
from quorumlog.node.broker.produce.exemptions import Exempt
from quorumlog.node.broker.produce.handler import ProduceHandler
from quorumlog.node.containment import Owner, RequestOwner
from quorumlog.node.metadata.configs import MESSAGE_BYTES_MAX
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import header_of, seal
from quorumlog.proto.compression import INFLATED_RATIO_MAX, deflate
from quorumlog.proto.errors import DENIALS, RECORD_ERRORS, make_error
from quorumlog.proto.invalid import BatchInvalid, key_missing
from quorumlog.proto.rows import rows_to_batch

BATCH_BYTES: Final = 512 << 10
BATCH_RECORDS: Final = 1024
TIMEOUT_SECONDS: Final = 30.0
RESEND_SECONDS: Final = (0.5, 1.0, 2.0, 4.0)
"""The delays between resends. They grow, because the link may only be slow."""
RESEND_BYTES_PER_SECOND: Final = 4 << 20
"""A large batch waits longer, because its copies would delay its own replication."""
EPOCHS: Final = 1 << 15
"""The epochs of one producer id: as many as Kafka's record format can hold."""

Done = Callable[[pb.Error | None], None]


class _Pending(NamedTuple):
    record: pb.Record
    done: Done
    deadline: float
    exempt: Exempt
    delay_ms: int
    permit: Owner | None

    def refusal(self) -> pb.Error | None:
        return None if self.permit is None else self.permit.refusal()

    def can_join(self, first: _Pending) -> bool:
        return self.exempt == first.exempt and bool(self.delay_ms) == bool(first.delay_ms)


@dataclass(slots=True, eq=False)
class _Identity:
    producer_id: int = 0
    epoch: int = EPOCHS
    initializing: bool = False


@dataclass(slots=True)
class _Sender:
    topic_id: bytes
    partition: int
    identity: _Identity
    waiting: deque[_Pending] = field(default_factory=deque)
    records_max: int = BATCH_RECORDS
    taken: list[_Pending] = field(default_factory=list)
    """The records of the batch that is being built."""


@dataclass(slots=True)
class _Batch:
    request: pb.ProduceRequest
    resend_seconds: tuple[float, ...]
    first_attempts: dict[int, list[Copy]] | None = None
    """By node: the first attempts that are being collected into one request."""


_Round = dict[tuple[object, ...], tuple[_Batch, list[tuple[_Sender, list[_Pending]]]]]
"""The new batches of one event-loop iteration, by what they hold, with their senders."""


class InternalProducer:
    """Sends this node's own writes, and serves those of its peers. Callers bound what they have outstanding."""

    def __init__(self, context: BrokerContext, appender: Appender, producing: ProduceHandler) -> None:
        self._context = context
        self._clock = context.clock
        self._appender = appender
        self._producing = producing
        self._senders: dict[tuple[bytes, int, _Identity], _Sender] = {}
        self._due: list[_Sender] = []
        self._for_records, self._for_dead_letters = _Identity(), _Identity()
        self._part = context.supervisor.part("the internal producer", restart=self._run_due)
        context.mailbox.receive(produce_requests=self._on_peer_request, produce_results=self._on_peer_result)

    def send(
        self,
        topic_id: bytes,
        partition: int,
        record: pb.Record,
        done: Done,
        exempt: Exempt = Exempt.NONE,
        *,
        delay_ms: int = 0,
        permit: Permit | None = None,
    ) -> None:
        """Append a record, in order. `done` is called later: with None after the commit, or with the final error."""
        if self._context.catalogue.feature_level < FeatureLevel.RELEASE_0_3:
            exempt = Exempt.NONE
        key = topic_id, partition, self._for_dead_letters if exempt and Exempt.DISK in exempt else self._for_records
        if (sender := self._senders.get(key)) is None:
            sender = self._senders[key] = _Sender(*key)
            self._run_soon(sender)
        done, scope = self._context.containment.bind(done), permit or self._context.containment.current
        sender.waiting.append(_Pending(record, done, self._clock.now() + TIMEOUT_SECONDS, exempt, delay_ms, scope))

    def _run_soon(self, sender: _Sender) -> None:
        if not self._due:
            self._context.timers.at(self._clock.now(), self._run_due, self._part)
        self._due.append(sender)

    def _run_due(self) -> None:
        due, self._due = self._due, []
        batches: _Round = {}
        for sender in due:
            owner = RequestOwner("a write of the internal producer", partial(self._abort, sender))
            self._context.containment.run(owner, self._run, sender, batches)
            sender.taken = []
        for batch, senders in batches.values():
            by_node: dict[int, list[Copy]] = {}
            if self._context.catalogue.feature_level >= FeatureLevel.RELEASE_0_4:
                batch.first_attempts = by_node
            for sender, taken in senders:
                self._send_batch(sender, taken, batch)
            batch.first_attempts = None
            for node_id, copies in by_node.items():
                self._part.run(self._transmit, node_id, batch, copies)

    def _abort(self, sender: _Sender) -> None:
        taken = sender.taken or ([sender.waiting.popleft()] if sender.waiting else [])
        message = f"internal error on node {self._context.node_id}"
        self._finish(sender, taken, make_error(pb.UNKNOWN, message, outcome=pb.NOT_APPENDED))

    def _run(self, sender: _Sender, batches: _Round) -> None:
        if not sender.waiting:
            del self._senders[sender.topic_id, sender.partition, sender.identity]
        elif sender.waiting[0].deadline <= self._clock.now():
            error = make_error(pb.TIMED_OUT, "no leader took the record in time", outcome=pb.NOT_APPENDED)
            self._finish(sender, [sender.waiting.popleft()], error)
        elif sender.identity is self._for_dead_letters and (outage := self._outage(sender)):
            taken, sender.waiting = list(sender.waiting), deque()
            self._finish(sender, taken, outage)
        elif not self._has_producer_id(sender.identity):
            self._context.timers.at(self._clock.now() + RETRY_SECONDS, partial(self._run_soon, sender))
        elif taken := self._take(sender):
            self._add_batch(sender, taken, batches)
        else:
            self._run_soon(sender)

    def _outage(self, sender: _Sender) -> pb.Error | None:
        """Dead letters that waited here for a lost majority would hold up those for other targets."""
        router = self._context.router
        found = router.find(sender.topic_id, "", sender.partition)
        if isinstance(found, pb.Error) or router.live_leader(group_id := found.partition.group_id)[0]:
            return None
        if 2 * len(router.live_replicas(group_id)) > len(found.partition.replicas):
            return None
        return make_error(pb.NO_LEADER, f"partition {sender.partition} of topic {found.topic.name!r} has no leader")

    def _has_producer_id(self, identity: _Identity) -> bool:
        def on_response(response: pb.InitProducerResponse) -> None:
            identity.initializing = False
            if not response.HasField("error"):
                identity.producer_id, identity.epoch = response.producer_id, 0

        if identity.epoch == EPOCHS and not identity.initializing:
            identity.initializing = True
            self._part.run(self._context.producer_ids.init_producer, on_response)
        return identity.epoch < EPOCHS

    def _take(self, sender: _Sender) -> list[_Pending]:
        """The records of the next batch. They come from many clients, so an invalid one must fail alone."""
        topic = self._context.catalogue.topic_by_id(sender.topic_id)
        limits = OPEN_LIMITS if topic is None else self._appender.limits(topic)
        free_bytes = min(BATCH_BYTES, limits.size_bytes_max)
        taken = sender.taken
        for _ in range(min(len(sender.waiting), sender.records_max)):
            record = sender.waiting[0].record
            if (refusal := sender.waiting[0].refusal()) is not None and refusal.code in DENIALS:
                sender.waiting.popleft().done(refusal)
                continue
            if topic is not None and limits.keys_required and not record.HasField("key"):
                error = _error_of(key_missing(0))
                error.message = f"the record has no key, but topic {topic.name!r} is compacted"
                sender.waiting.popleft().done(error)
                continue
            free_bytes -= record.ByteSize()
            if taken and (free_bytes < 0 or not sender.waiting[0].can_join(taken[0])):
                break
            taken.append(sender.waiting.popleft())
        return taken

    def _add_batch(self, sender: _Sender, taken: list[_Pending], batches: _Round) -> None:
        first = taken[0]
        key = (id(sender),) if first.delay_ms else (first.exempt, *[id(one.record) for one in taken])
        if key not in batches:
            try:
                batches[key] = self._seal(sender.identity, taken), []
            except BatchInvalid as invalid:
                self._finish(sender, taken, _error_of(invalid))
                return
        batches[key][1].append((sender, taken))

    def _seal(self, identity: _Identity, taken: list[_Pending]) -> _Batch:
        """Raises BatchInvalid."""
        exempt = taken[0].exempt
        batch = rows_to_batch(pb.Rows(records=[one.record for one in taken]), self._clock.wall_ms())
        batch.compression, payload = _fit(batch.payload, COPY_BYTES_MAX if exempt else MESSAGE_BYTES_MAX)
        header = header_of(batch)._replace(producer_id=identity.producer_id, producer_epoch=identity.epoch)
        identity.epoch += 1
        request = pb.ProduceRequest(exemptions=exempt)
        part = request.batches.add()
        if taken[0].delay_ms:
            part.delayed.delay_ms.extend(one.delay_ms for one in taken)
        seal(header, payload, part.delayed.batch if taken[0].delay_ms else part.batch)
        return _Batch(request, tuple([seconds + len(payload) / RESEND_BYTES_PER_SECOND for seconds in RESEND_SECONDS]))

    def _send_batch(self, sender: _Sender, taken: list[_Pending], batch: _Batch) -> None:
        def refusal() -> pb.Error | None:
            return next(filter(None, map(_Pending.refusal, taken)), None)

        def send(node_id: int, correlation_id: int) -> None:
            if self._context.catalogue.is_restoring(sender.topic_id):
                node_id = self._context.node_id  # another may have opened the topic, with ACLs that this one lacks
            copy = Copy(sender.topic_id, sender.partition, next(attempts), correlation_id)
            if batch.first_attempts is None:
                self._transmit(node_id, batch, [copy])
            else:
                batch.first_attempts.setdefault(node_id, []).append(copy)

        attempts, found = count(), self._context.router.find(sender.topic_id, "", sender.partition)
        group_id = UNKNOWN_GROUP if isinstance(found, pb.Error) else found.partition.group_id
        call = partial(self._context.calls.call, group_id, send, resend_seconds=batch.resend_seconds, refusal=refusal)
        self._call(sender, call, taken[0].deadline, partial(self._finish, sender, taken))

    def _transmit(self, node_id: int, batch: _Batch, copies: list[Copy]) -> None:
        encoded = encode_copies(batch.request, copies)
        if node_id == self._context.node_id:  # encoded too, because the handler may change the batch
            self._produce(encoded, self._on_result)
        else:
            self._context.outbox.produce_request(node_id, encoded)

    def _call(
        self, sender: _Sender, call: Callable[..., None], deadline: float, done: Done, in_doubt: bool = False
    ) -> None:
        """Dead letters outwait a slow leader: their queue would send them again, in a batch that counts as new."""

        def on_answer(error: pb.Error | None) -> None:
            late = error is not None and error.code == pb.TIMED_OUT and (in_doubt or error.outcome != pb.NOT_APPENDED)
            if late and sender.identity is self._for_dead_letters and self._outage(sender) is None:
                self._call(sender, call, self._clock.now() + TIMEOUT_SECONDS, done, in_doubt=True)
            else:
                done(error)

        call(on_answer, timeout=deadline - self._clock.now())

    def _on_result(self, result: pb.ProduceResult) -> None:
        self._context.calls.on_answer(result.correlation_id, result.error if result.HasField("error") else None)

    def _finish(self, sender: _Sender, taken: list[_Pending], error: pb.Error | None) -> None:
        self._run_soon(sender)
        if error and error.code in DENIALS:
            self._on_denied(sender, taken, in_doubt=error.outcome != pb.NOT_APPENDED)
            return
        if (
            error
            and len(taken) > 1
            and error.outcome == pb.NOT_APPENDED
            and (error.code in RECORD_ERRORS or error.room)
        ):
            sender.records_max = error.room or len(taken) // 2
            sender.waiting.extendleft(reversed(taken))
            return
        sender.records_max = min(2 * sender.records_max, BATCH_RECORDS)
        for one in taken:
            one.done(error)

    def _on_denied(self, sender: _Sender, taken: list[_Pending], *, in_doubt: bool) -> None:
        """A record has lost its permission. The others go into a new batch, unless that could store them twice."""
        if not in_doubt:
            sender.waiting.extendleft(reversed(taken))
            return
        for one in taken:
            error = one.refusal() or make_error(pb.TIMED_OUT, "the leader did not confirm the record")
            error.outcome = pb.OUTCOME_UNKNOWN
            one.done(error)

    def _on_peer_request(self, peer: int, request: bytes) -> None:
        def reply(result: pb.ProduceResult) -> None:
            self._context.outbox.control(peer).produce_results.append(result.SerializeToString())

        with suppress(DecodeError):
            self._produce(request, reply)

    def _produce(self, encoded: bytes, reply: Reply) -> None:
        request = pb.ProduceRequest.FromString(encoded)
        if copies := bool(request.copy_ids):
            reply = expand_copies(request, reply)
        self._producing.produce(request, reply, exempt=Exempt(request.exemptions), copies=copies)

    def _on_peer_result(self, _: int, result: bytes) -> None:
        with suppress(DecodeError):
            self._on_result(pb.ProduceResult.FromString(result))


def _fit(payload: bytes, size_bytes_max: int) -> tuple[pb.Compression.ValueType, bytes]:
    """Compress a record that no batch could hold otherwise; it came compressed. Raises BatchInvalid."""
    if len(payload) <= size_bytes_max:
        return pb.NONE, payload
    codec, packed = pb.ZSTD, deflate(pb.ZSTD, payload)
    if len(packed) * INFLATED_RATIO_MAX < len(payload):  # readers would take it for a bomb; LZ4 stays below 256 to 1
        codec, packed = pb.LZ4, deflate(pb.LZ4, payload)
    if len(packed) > size_bytes_max:
        raise BatchInvalid(pb.RECORD_TOO_LARGE, f"a record of {len(payload)} bytes is too large for any topic")
    return codec, packed


def _error_of(invalid: BatchInvalid) -> pb.Error:
    return make_error(invalid.code, invalid.message, hint=invalid.hint or None, outcome=pb.NOT_APPENDED)
