"""Serves `Publish` on any node: places the messages, and stores them through the internal producer."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from copy import copy
from functools import partial
from hashlib import blake2b
from struct import pack
from typing import Final, NamedTuple

from quorumlog.node.broker.core.cluster.current_metadata import no_leader
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.produce.append import Appender
from quorumlog.node.broker.produce.gathering import Gathering
from quorumlog.node.broker.produce.internal_producer import (
    BATCH_BYTES,
    BATCH_RECORDS,
    TIMEOUT_SECONDS,
    InternalProducer,
)
from quorumlog.node.broker.produce.writes import Done, Write
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.replica.receipts import REQUEST_ID_BYTES
from quorumlog.node.timers import Timer
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import BatchLimits
from quorumlog.proto.columns import check_header_name
from quorumlog.proto.errors import make_error
from quorumlog.proto.invalid import BatchInvalid
from quorumlog.proto.messaging_pb2 import PublishRequest
from quorumlog.proto.murmur2 import partition_for_key

REQUEST_ID_BYTES_MAX: Final = 256
RECORD_FRAMING_BYTES: Final = 16
"""What a record may take in a batch beyond its own size."""
CONTACT_SECONDS: Final = 1.0
"""How often a waiting request checks that this node is not cut off."""

RecordCheck = Callable[[bytes, Sequence[pb.Record]], pb.Error | None]
"""Gets a topic's id, and the records for it."""


class _Chunk(NamedTuple):
    """As many of a request's records for one partition as a batch can hold."""

    records: list[pb.Record]
    write_id: bytes | None


class PublishHandler:
    """A request is not atomic across partitions. Its repeat stores what is missing."""

    def __init__(self, context: BrokerContext, appender: Appender, producer: InternalProducer) -> None:
        self._context = context
        self._appender = appender
        self._producer = producer
        self._gathering = Gathering(context)
        self._open_calls: set[_Call] = set()

    def publish(
        self, request: PublishRequest, user: str, check: RecordCheck, seconds: float, done: Done
    ) -> Callable[[], None]:
        """Answer within `seconds`. Returns a function that gives the request up."""

        def start(topic: Topic | pb.Error) -> None:
            if call.is_over:
                return
            if isinstance(topic, pb.Error):
                call.end(topic)
            elif isinstance(chunks := self._place(request, topic, user, check), pb.Error):
                call.end(chunks)
            else:
                store = partial(call.store, topic.topic_id, chunks)
                self._gathering.add(store, len(request.messages), len(self._open_calls))

        async def look_again() -> Topic | pb.Error:
            await self._context.metadata.current()
            return self._target(request)

        call = _Call(self._context, self._producer, self._open_calls, min(seconds, TIMEOUT_SECONDS), done)
        if not request.topic:
            call.end(_invalid("the request names no topic", "set its field `topic`"))
        elif len(request.request_id.encode()) > REQUEST_ID_BYTES_MAX:
            call.end(_invalid(f"request_id has more than {REQUEST_ID_BYTES_MAX} bytes", "use a UUID, or an event's id"))
        elif isinstance(topic := self._target(request), Topic):
            start(topic)
        else:  # another node may just have created it, or raised the level
            self._context.tasks.answer(lambda error: error, look_again(), start)
        return call.close

    def _target(self, request: PublishRequest) -> Topic | pb.Error:
        catalogue = self._context.catalogue
        if request.request_id:
            error = catalogue.require(FeatureLevel.REQUEST_IDS, "Publish with a request_id")
        else:
            error = catalogue.require(FeatureLevel.QUEUES, "Publish")
        return error or catalogue.topic(request.topic) or catalogue.no_topic(request.topic)

    def _place(
        self, request: PublishRequest, topic: Topic, user: str, check: RecordCheck
    ) -> dict[int, deque[_Chunk]] | pb.Error:
        """By partition, what to store. Whatever this node can tell is wrong is refused before anything is stored."""
        rows = pb.Rows()
        limits = self._appender.limits(topic)
        if isinstance(records := _add_records(request, rows, limits), pb.Error):
            return records
        sizes = list(map(pb.Record.ByteSize, records))
        if error := _too_large(request, sizes, limits) or check(topic.topic_id, records):
            return error
        digest = _digest(user, request.request_id, rows) if request.request_id else None
        count = len(topic.partitions)
        keyless = self._context.rng.randrange(count) if digest is None else int.from_bytes(digest[:8]) % count
        positions: dict[int, list[int]] = defaultdict(list)
        for position, record in enumerate(records):
            positions[partition_for_key(record.key, count) if count > 1 and record.key else keyless].append(position)
        return {
            partition: deque(
                _Chunk([records[one] for one in some], digest and _chunk_id(digest, some))
                for some in _split(placed, sizes, limits)
            )
            for partition, placed in positions.items()
        }


class _Call:
    """One request. A partition gets its next chunk only once it has the last, so that a failure leaves no gap."""

    def __init__(
        self, context: BrokerContext, producer: InternalProducer, open_calls: set[_Call], seconds: float, done: Done
    ) -> None:
        self._open_calls = open_calls
        self._context = context
        self._producer = producer
        self._done = done
        self._deadline = context.clock.now() + seconds
        self._topic_id = b""
        self._chunks: dict[int, deque[_Chunk]] = {}
        self._writes: dict[int, Write] = {}
        self._timer = self._check_later()
        open_calls.add(self)

    @property
    def is_over(self) -> bool:
        return self not in self._open_calls

    def store(self, topic_id: bytes, chunks: dict[int, deque[_Chunk]]) -> None:
        if self.is_over:
            return
        self._topic_id = topic_id
        self._chunks = chunks
        for partition in chunks:
            self._send_next(partition)
        if not chunks:
            self.end(None)

    def _send_next(self, partition: int) -> None:
        records, write_id = self._chunks[partition].popleft()
        done = partial(self._on_stored, partition)
        self._writes[partition] = self._producer.send(self._topic_id, partition, records, done, write_id=write_id)

    def _on_stored(self, partition: int, error: pb.Error | None) -> None:
        if self.is_over:
            return
        del self._writes[partition]
        if error is None and self._chunks[partition]:
            self._send_next(partition)
        elif error is not None or not self._writes:
            self.end(error and _in_doubt(error))

    def _check_later(self) -> Timer:
        return self._context.timers.at(min(self._context.clock.now() + CONTACT_SECONDS, self._deadline), self._check)

    def _check(self) -> None:
        contact = self._context.contact
        if self._context.clock.now() >= self._deadline:
            self.end(self._timeout())
        elif contact.is_cut_off:
            hint = "send the request again: a load balancer or the client may choose another node"
            self.end(make_error(pb.NO_LEADER, contact.explain(), hint=hint, outcome=pb.OUTCOME_UNKNOWN))
        else:
            self._timer = self._check_later()

    def _timeout(self) -> pb.Error:
        if not self._writes:
            return no_leader()
        partition = min(self._writes)
        cause = self._producer.obstacle(self._topic_id, partition, self._writes[partition])
        return make_error(pb.TIMED_OUT, f"partition {partition} did not store the messages in time: {cause}")

    def end(self, error: pb.Error | None) -> None:
        self.close()
        self._done(error)

    def close(self) -> None:
        """Free what has not been sent: the request's memory is accounted only as long as its call lasts."""
        self._open_calls.discard(self)
        self._timer.cancel()
        for partition, write in self._writes.items():
            self._producer.withdraw(self._topic_id, partition, write)
        self._chunks = {}
        self._writes = {}


def _in_doubt(error: pb.Error) -> pb.Error:
    """Other parts of the request may be stored. The error is copied, because the writes of a batch share it."""
    error = copy(error)
    error.outcome = pb.OUTCOME_UNKNOWN
    return error


def _add_records(request: PublishRequest, rows: pb.Rows, limits: BatchLimits) -> list[pb.Record] | pb.Error:
    """Check the messages, and add them to `rows`. It takes one pass, since each access to a field costs time."""
    add = rows.records.add
    records = []
    for position, message in enumerate(request.messages):
        key = message.key
        value = message.value
        if (tombstone := message.tombstone) and (value or not key):
            return _invalid(f"message {position} is not a valid tombstone", "give a tombstone a key, and no value")
        if limits.keys_required and not key:
            return _invalid(f"message {position} has no key, but topic {request.topic!r} is compacted", "set its key")
        records.append(record := add(key=key or None, value=None if tombstone else value))
        for name in sorted(headers) if (headers := message.headers) else ():  # a map has no order of its own
            try:
                check_header_name(name, position)
            except BatchInvalid as invalid:
                return _invalid(invalid.message, invalid.hint)
            record.headers.add(name=name, value=headers[name])
    return records


def _too_large(request: PublishRequest, sizes: Sequence[int], limits: BatchLimits) -> pb.Error | None:
    if (largest := max(sizes, default=0)) <= limits.size_bytes_max:
        return None
    text = f"has {largest} bytes; topic {request.topic!r} takes {limits.size_bytes_max}"
    hint = "send smaller messages, or raise max.message.bytes of the topic"
    return make_error(pb.RECORD_TOO_LARGE, f"message {sizes.index(largest)} {text}", hint=hint)


def _split(positions: list[int], sizes: Sequence[int], limits: BatchLimits) -> Iterator[list[int]]:
    """Cut a partition's records into chunks. Every node must cut alike, so no setting of a node has a say."""
    chunk: list[int] = []
    bytes_max = min(BATCH_BYTES, limits.size_bytes_max)
    size_bytes = 0
    for position in positions:
        size_bytes += sizes[position] + RECORD_FRAMING_BYTES
        if chunk and (size_bytes > bytes_max or len(chunk) == BATCH_RECORDS):
            yield chunk
            chunk = []
            size_bytes = sizes[position] + RECORD_FRAMING_BYTES
        chunk.append(position)
    yield chunk


def _digest(user: str, request_id: str, rows: pb.Rows) -> bytes:
    """Covers the messages too, since two programs may both choose the id `order-17`."""
    digest = blake2b(digest_size=32)
    for part in (user.encode(), request_id.encode(), rows.SerializeToString()):
        digest.update(len(part).to_bytes(8))
        digest.update(part)
    return digest.digest()


def _chunk_id(digest: bytes, positions: Sequence[int]) -> bytes:
    """After partitions were added, a repeat has other chunks. They must not be taken for the stored ones."""
    return blake2b(digest + pack(f">{len(positions)}I", *positions), digest_size=REQUEST_ID_BYTES).digest()


def _invalid(message: str, hint: str) -> pb.Error:
    return make_error(pb.INVALID_REQUEST, message, hint=hint)
