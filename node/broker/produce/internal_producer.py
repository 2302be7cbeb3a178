"""An idempotent producer inside the node, which writes to any partition's leader over the peer links.

Each partition has one batch in flight; writes that come meanwhile share the next one. Writes with an id are recognized
by the leader from their receipt, whichever node sends them. Every other batch has a producer epoch of its own and
sequence 0. So the leader recognizes a resend, and the next batch fences one that was given up.
Partitions that get the same records at the same time share the batch, and one request to each node.
Dead letters wait in a line of their own, so that they pass publishes that wait for disk space.
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Final, override

from google.protobuf.message import DecodeError

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.peers.leader_calls import RETRY_SECONDS, UNKNOWN_GROUP
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.broker.core.resources.permits import Permit
from quorumlog.node.broker.produce.append import Appender, Reply
from quorumlog.node.broker.produce.copies import Copy, encode_copies, expand_copies
from quorumlog.node.broker.produce.exemptions import Exempt
from quorumlog.node.broker.produce.handler import ProduceHandler
from quorumlog.node.broker.produce.record_columns import RecordColumns
from quorumlog.node.broker.produce.writes import Done, DoneAlone, Write, WriteId, error_of, request_for, split_repeats
from quorumlog.node.containment import Owner
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import DENIALS, RECORD_ERRORS, make_error
from quorumlog.proto.internal_pb2 import Receipt
from quorumlog.proto.invalid import BatchInvalid, key_missing
from quorumlog.proto.rows import records_of

BATCH_BYTES: Final = 512 << 10
BATCH_RECORDS: Final = 1024
TIMEOUT_SECONDS: Final = 30.0
RESEND_SECONDS: Final = (0.5, 1.0, 2.0, 4.0)
"""The delays between resends. They grow, because the link may only be slow."""
RESEND_BYTES_PER_SECOND: Final = 4 << 20
"""A large batch waits longer, because its copies would delay its own replication."""
EPOCHS: Final = 1 << 15
"""The epochs of one producer id: as many as Kafka's record format can hold."""


@dataclass(slots=True, eq=False)
class _Identity:
    """A producer id, and the epoch of its next batch. With `epoch == EPOCHS`, it needs a new id."""

    producer_id: int = 0
    epoch: int = EPOCHS
    initializing: bool = False


@dataclass(slots=True, eq=False)
class _Sender:
    """The writes of one identity to one partition, which go out one batch at a time."""

    topic_id: bytes
    partition: int
    identity: _Identity
    waiting: deque[Write] = field(default_factory=deque)
    records_max: int = BATCH_RECORDS
    flight: _BatchInFlight | None = None

    @property
    def key(self) -> tuple[bytes, int, _Identity]:
        return self.topic_id, self.partition, self.identity


@dataclass(eq=False)
class _BatchInFlight(Owner):
    """One batch of a sender, from the choice of its writes to their answer. An exception fails only these."""

    sender: _Sender
    abort: Callable[[_BatchInFlight, Exception], None]
    writes: list[Write] = field(default_factory=list)
    is_sent: bool = False
    correlation_id: int = 0
    name = "a write of the internal producer"

    @override
    def fail(self, error: Exception) -> None:
        self.abort(self, error)


@dataclass(slots=True)
class _SealedBatch:
    """An encoded batch, which all partitions that get the same records share."""

    request: pb.ProduceRequest
    resend_seconds: tuple[float, ...]
    first_attempts: dict[int, list[Copy]] | None = None
    """By node: the first attempts that are being collected into one request."""


_Round = dict[tuple[object, ...], tuple[_SealedBatch, list[_BatchInFlight]]]
"""The new batches of one event-loop iteration, by what they hold."""
_BatchOutcome = pb.Error | Receipt | None
"""A receipt names the writes that were stored before. The others of the batch were not appended."""


class InternalProducer:
    """Sends this node's own writes, and serves those of its peers. Callers bound what they have outstanding."""

    def __init__(self, context: BrokerContext, appender: Appender, producing: ProduceHandler) -> None:
        self._context = context
        self._clock = context.clock
        self._appender = appender
        self._producing = producing
        self._senders: dict[tuple[bytes, int, _Identity], _Sender] = {}
        self._due: dict[_Sender, None] = {}
        self._in_doubt: set[_Sender] = set()
        """The senders that have had no answer from a leader since the last exception."""
        self._for_records = _Identity()
        self._for_dead_letters = _Identity()
        self._for_ids = _Identity()
        self._part = context.supervisor.part(
            "the internal producer", restart=self._restart, is_retrying=lambda: bool(self._in_doubt)
        )
        context.mailbox.receive(produce_requests=self._on_peer_request, produce_results=self._on_peer_result)

    def send(
        self,
        topic_id: bytes,
        partition: int,
        records: pb.Record | Sequence[pb.Record] | RecordColumns,
        done: Done,
        exempt: Exempt = Exempt.NONE,
        *,
        delay_ms: int = 0,
        permit: Permit | None = None,
        write_id: WriteId | None = None,
        done_alone: DoneAlone | None = None,
    ) -> Write:
        """Append a record, or several in one batch, after those that were sent before.

        `done` is called later: with None after the commit, or with the final error.
        With `done_alone`, the records are split up if only some may be refused. It is then called instead, for each.
        """
        key = topic_id, partition, self._identity_for(exempt, write_id)
        records = (records,) if isinstance(records, pb.Record) else records
        size_bytes = sum(records.sizes if isinstance(records, RecordColumns) else map(pb.Record.ByteSize, records))
        if (sender := self._senders.get(key)) is None:
            self._run_soon(sender := _Sender(*key))
            self._senders[key] = sender
        containment = self._context.containment
        deadline = self._clock.now() + TIMEOUT_SECONDS
        done = containment.bind(done)
        done_alone = None if done_alone is None else containment.bind(done_alone)
        scope = permit or containment.current
        write = Write(records, size_bytes, done, deadline, exempt, delay_ms, scope, write_id, done_alone)
        sender.waiting.append(write)
        return write

    def withdraw(self, topic_id: bytes, partition: int, write: Write) -> None:
        """Free a write that nobody waits for any more, unless it is in flight."""
        if (sender := self._sender_of(topic_id, partition, write)) is not None:
            with suppress(ValueError):
                sender.waiting.remove(write)

    def obstacle(self, topic_id: bytes, partition: int, write: Write) -> str:
        """Why a write still waits, such as a full disk."""
        flight = sender.flight if (sender := self._sender_of(topic_id, partition, write)) else None
        return self._context.calls.last_error(flight.correlation_id if flight else 0)

    def _sender_of(self, topic_id: bytes, partition: int, write: Write) -> _Sender | None:
        return self._senders.get((topic_id, partition, self._identity_for(write.exempt, write.write_id)))

    def _identity_for(self, exempt: Exempt, write_id: WriteId | None) -> _Identity:
        if exempt and Exempt.DISK in exempt:
            return self._for_dead_letters
        return self._for_records if write_id is None else self._for_ids

    def _run_soon(self, sender: _Sender) -> None:
        if not self._due:
            self._context.timers.at(self._clock.now(), self._run_due, self._part)
        self._due[sender] = None

    def _restart(self) -> None:
        """After an exception, any step may be missing. So look again at each sender that awaits no leader."""
        for identity in (self._for_records, self._for_dead_letters):
            identity.initializing = False
        self._in_doubt = set(self._senders.values())
        for sender in self._senders.values():
            if sender.flight is not None and not sender.flight.is_sent:
                sender.waiting.extendleft(reversed(sender.flight.writes))
                sender.flight = None
            self._due[sender] = None
        self._run_due()

    def _run_due(self) -> None:
        due = self._due
        self._due = {}
        run = self._context.containment.run
        batches: _Round = {}
        for sender in due:
            if sender.flight is None and self._senders.get(sender.key) is sender:
                flight = _BatchInFlight(sender, self._abort)
                sender.flight = flight
                run(flight, self._run, flight, batches)
        for batch, flights in batches.values():
            by_node: dict[int, list[Copy]] = {}
            batch.first_attempts = by_node
            for flight in flights:
                run(flight, self._send_batch, flight, batch)
            batch.first_attempts = None
            for node_id, copies in by_node.items():
                self._part.run(self._transmit, node_id, batch, copies)  # if it raises, each call sends again

    def _abort(self, flight: _BatchInFlight, bug: Exception) -> None:
        """Fail the batch, or else the first waiting write, since that may be the cause."""
        self._part.fail(bug)
        if (sender := flight.sender).flight is not flight:
            return
        sender.flight = None
        outcome = pb.OUTCOME_UNKNOWN if flight.is_sent else pb.NOT_APPENDED
        for one in flight.writes or ([sender.waiting.popleft()] if sender.waiting else []):
            one.done(make_error(pb.UNKNOWN, f"internal error on node {self._context.node_id}", outcome=outcome))
        self._go_on(sender)

    def _go_on(self, sender: _Sender) -> None:
        if sender.waiting:
            self._run_soon(sender)
        else:
            self._retire(sender)

    def _retire(self, sender: _Sender) -> None:
        sender.flight = None
        self._senders.pop(sender.key, None)
        self._in_doubt.discard(sender)

    def _run(self, flight: _BatchInFlight, batches: _Round) -> None:
        sender = flight.sender
        if not sender.waiting:
            self._retire(sender)
        elif sender.waiting[0].deadline <= self._clock.now():
            flight.writes.append(sender.waiting.popleft())
            self._finish(flight, make_error(pb.TIMED_OUT, "no leader took the record in time", outcome=pb.NOT_APPENDED))
        elif sender.identity is self._for_dead_letters and (outage := self._outage(sender)):
            flight.writes = list(sender.waiting)
            sender.waiting = deque()
            self._finish(flight, outage)
        elif sender.waiting[0].write_id is None and not self._has_producer_id(sender.identity):
            self._context.timers.at(self._clock.now() + RETRY_SECONDS, partial(self._run_soon, sender), self._part)
            sender.flight = None
        elif self._take(sender, flight.writes):
            self._add_batch(flight, batches)
        else:
            self._finish(flight, None)

    def _outage(self, sender: _Sender) -> pb.Error | None:
        """Dead letters that waited here for a lost majority would hold up those for other targets."""
        router = self._context.router
        found = router.find(sender.topic_id, "", sender.partition)
        if isinstance(found, pb.Error):
            return None
        group_id = found.partition.group_id
        leader_id, _ = router.live_leader(group_id)
        if leader_id or 2 * len(router.live_replicas(group_id)) > len(found.partition.replicas):
            return None
        return make_error(pb.NO_LEADER, f"partition {sender.partition} of topic {found.topic.name!r} has no leader")

    def _has_producer_id(self, identity: _Identity) -> bool:
        def on_response(response: pb.InitProducerResponse) -> None:
            identity.initializing = False
            if not response.HasField("error"):
                identity.producer_id = response.producer_id
                identity.epoch = 0

        if identity.epoch == EPOCHS and not identity.initializing:
            identity.initializing = True
            self._part.run(self._context.producer_ids.init_producer, on_response)
        return identity.epoch < EPOCHS

    def _take(self, sender: _Sender, taken: list[Write]) -> bool:
        """Choose the writes of the next batch. They come from many clients, so an invalid one must fail alone."""
        topic = self._context.catalogue.topic_by_id(sender.topic_id)
        limits = OPEN_LIMITS if topic is None else self._appender.limits(topic)
        free_bytes = min(BATCH_BYTES, limits.size_bytes_max)
        free_records = sender.records_max
        ids: set[object] = set()
        head = sender.waiting[0]
        for _ in range(sender.records_max):
            if not sender.waiting:
                break
            write = sender.waiting[0]
            if write.done_alone is not None:
                fits = write.size_bytes <= free_bytes and len(write.records) <= free_records
                if limits.keys_required or not (fits or taken):
                    sender.waiting.extendleft(reversed(sender.waiting.popleft().split()))
                    write = sender.waiting[0]
            if (refusal := write.refusal()) is not None and refusal.code in DENIALS:
                sender.waiting.popleft().done(refusal)
                continue
            if topic is not None and limits.keys_required and not write.has_all_keys:
                error = error_of(key_missing(0))
                error.message = f"the record has no key, but topic {topic.name!r} is compacted"
                sender.waiting.popleft().done(error)
                continue
            free_bytes = free_bytes - write.size_bytes
            free_records = free_records - len(write.records)
            if not write.can_join(head) or (taken and (free_bytes < 0 or free_records < 0)):
                break
            if write.write_id is not None:
                if write.identity in ids:  # a repeat must follow in a later batch, for the leader to notice
                    break
                ids.add(write.identity)
            taken.append(sender.waiting.popleft())
        return bool(taken)

    def _add_batch(self, flight: _BatchInFlight, batches: _Round) -> None:
        first = flight.writes[0]
        key = (flight,) if first.delay_ms else (first.exempt, *[one.content_id for one in flight.writes])
        if key not in batches:
            try:
                batches[key] = self._seal(flight.sender.identity, flight.writes), []
            except BatchInvalid as invalid:
                self._finish(flight, error_of(invalid))
                return
        _, flights = batches[key]
        flights.append(flight)

    def _seal(self, identity: _Identity, writes: list[Write]) -> _SealedBatch:
        """Raises BatchInvalid."""
        if writes[0].write_id is None:
            request = request_for(writes, self._clock.wall_ms(), identity.producer_id, identity.epoch)
            identity.epoch += 1
        else:
            request = request_for(writes, self._clock.wall_ms(), 0, 0)
        extra_seconds = len(records_of(request.batches[0]).batch.payload) / RESEND_BYTES_PER_SECOND
        return _SealedBatch(request, tuple([seconds + extra_seconds for seconds in RESEND_SECONDS]))

    def _send_batch(self, flight: _BatchInFlight, batch: _SealedBatch) -> None:
        def refusal() -> pb.Error | None:
            if sender.flight is not flight:  # it was aborted, and must not arrive after later writes
                return make_error(pb.NOT_AUTHORIZED, "the write was given up")
            return next(filter(None, map(Write.refusal, flight.writes)), None)

        def send(node_id: int, correlation_id: int) -> None:
            if self._context.catalogue.is_restoring(sender.topic_id):
                node_id = self._context.node_id  # another may have opened the topic, with ACLs that this one lacks
            flight.correlation_id = correlation_id
            copy = Copy(sender.topic_id, sender.partition, next(attempts), correlation_id)
            if batch.first_attempts is None:
                self._transmit(node_id, batch, [copy])
            else:
                batch.first_attempts.setdefault(node_id, []).append(copy)

        sender = flight.sender
        flight.is_sent = True
        attempts = count()
        found = self._context.router.find(sender.topic_id, "", sender.partition)
        group_id = UNKNOWN_GROUP if isinstance(found, pb.Error) else found.partition.group_id
        call = partial(self._context.calls.call, group_id, send, resend_seconds=batch.resend_seconds, refusal=refusal)
        self._call(flight, call, flight.writes[0].deadline)

    def _transmit(self, node_id: int, batch: _SealedBatch, copies: list[Copy]) -> None:
        encoded = encode_copies(batch.request, copies)
        if node_id == self._context.node_id:  # encoded too, because the handler may change the batch
            self._produce(encoded, self._on_result)
        else:
            self._context.outbox.produce_request(node_id, encoded)

    def _call(self, flight: _BatchInFlight, call: Callable[..., None], deadline: float, in_doubt: bool = False) -> None:
        """Dead letters outwait a slow leader: one without an id would be sent again, in a batch that counts as new."""

        def on_answer(answer: _BatchOutcome) -> None:
            sender = flight.sender
            late = isinstance(answer, pb.Error) and answer.code == pb.TIMED_OUT
            late = late and (in_doubt or (isinstance(answer, pb.Error) and answer.outcome != pb.NOT_APPENDED))
            if late and sender.identity is self._for_dead_letters and self._outage(sender) is None:
                self._call(flight, call, self._clock.now() + TIMEOUT_SECONDS, in_doubt=True)
            elif sender.flight is flight:
                self._in_doubt.discard(sender)
                self._finish(flight, answer)

        call(on_answer, timeout=deadline - self._clock.now())

    def _on_result(self, result: pb.ProduceResult) -> None:
        repeats = Receipt.FromString(result.repeats) if result.repeats else None
        self._context.calls.on_answer(result.correlation_id, result.error if result.HasField("error") else repeats)

    def _finish(self, flight: _BatchInFlight, answer: _BatchOutcome) -> None:
        sender = flight.sender
        writes = flight.writes
        error = answer if isinstance(answer, pb.Error) else None
        again = list[Write]()
        if error is not None:
            writes = [alone for one in writes for alone in one.split()]
        if isinstance(answer, Receipt):
            writes, again = split_repeats(writes, answer)
        elif error is not None and error.outcome == pb.NOT_APPENDED and _is_about_some(error, writes):
            if error.code not in DENIALS:
                sender.records_max = error.room or sum([len(one.records) for one in writes]) // 2
            again = writes
            writes = []
        else:
            sender.records_max = min(2 * sender.records_max, BATCH_RECORDS)
        errors = _errors_for(writes, error)
        sender.flight = None
        sender.waiting.extendleft(reversed(again))
        self._go_on(sender)
        for one, its_error in zip(writes, errors, strict=True):
            one.done(its_error)

    def _on_peer_request(self, peer: int, request: bytes) -> None:
        def reply(result: pb.ProduceResult) -> None:
            self._context.outbox.control(peer).produce_results.append(result.SerializeToString())

        with suppress(DecodeError):
            self._produce(request, reply)

    def _produce(self, encoded: bytes, reply: Reply) -> None:
        request = pb.ProduceRequest.FromString(encoded)
        if copies := bool(request.copy_ids):
            reply = expand_copies(request, reply)
        receipt = Receipt.FromString(request.receipt) if request.receipt else None
        self._producing.produce(request, reply, exempt=Exempt(request.exemptions), copies=copies, receipt=receipt)

    def _on_peer_result(self, _: int, result: bytes) -> None:
        with suppress(DecodeError):
            self._on_result(pb.ProduceResult.FromString(result))


def _is_about_some(error: pb.Error, writes: list[Write]) -> bool:
    """Whether a refusal may concern only some of the writes, so that the others are worth another batch."""
    blames_some = error.code in RECORD_ERRORS or error.code == pb.KEY_OUT_OF_ORDER or error.room > 0
    return error.code in DENIALS or (len(writes) > 1 and blames_some)


def _errors_for(writes: list[Write], error: pb.Error | None) -> list[pb.Error | None]:
    """If one write has lost its permission after an attempt, the others only learn that their outcome is unknown."""
    if error is None or error.code not in DENIALS:
        return [error] * len(writes)
    errors = [one.refusal() or make_error(pb.TIMED_OUT, "the leader did not confirm the record") for one in writes]
    for one in errors:
        one.outcome = pb.OUTCOME_UNKNOWN
    return [*errors]
