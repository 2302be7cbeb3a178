"""Serves `Publish` on any node: places the messages, and stores them through the internal producer."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from copy import copy
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from quorumlog.node.broker.core.cluster.current_metadata import no_leader
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.produce.append import Appender
from quorumlog.node.broker.produce.internal_producer import TIMEOUT_SECONDS, InternalProducer
from quorumlog.node.broker.produce.linger import PublishLinger
from quorumlog.node.broker.produce.publish_chunks import Chunk, add_trace_context, check_messages, cut, digest_of
from quorumlog.node.broker.produce.writes import Done, Write
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.timers import Timer
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.messaging_pb2 import PublishRequest

REQUEST_ID_BYTES_MAX: Final = 256
CONTACT_SECONDS: Final = 1.0
"""How often a waiting request checks that this node is not cut off."""


class PublishCaller(NamedTuple):
    """Who sends a request."""

    user: str
    check: Callable[[bytes, Iterable[pb.Record]], pb.Error | None]
    """Gets a topic's id and the records that have headers, and refuses those that the user may not store."""
    traceparent: str
    """The W3C trace context of the call; empty if it has none."""


class PublishHandler:
    """A request is not atomic across partitions. Its repeat stores what is missing."""

    def __init__(self, context: BrokerContext, appender: Appender, producer: InternalProducer) -> None:
        self._context = context
        self._appender = appender
        self._producer = producer
        self._linger = PublishLinger(context)
        self._open_calls: set[_PublishCall] = set()

    def publish(
        self, request: PublishRequest, publisher: PublishCaller, seconds: float, done: Done
    ) -> Callable[[], None]:
        """Answer within `seconds`. Returns a function that gives the request up."""

        def start(topic: Topic | pb.Error) -> None:
            if call.is_over:
                return
            if isinstance(topic, pb.Error):
                call.end(topic)
            elif isinstance(chunks := self._place(request, topic, publisher), pb.Error):
                call.end(chunks)
            else:
                store = partial(call.store, topic.topic_id, chunks)
                self._linger.add(store, len(request.messages), len(self._open_calls))

        async def look_again() -> Topic | pb.Error:
            await self._context.metadata.current()
            return self._target(request)

        call = _PublishCall(self._context, self._producer, self._open_calls, min(seconds, TIMEOUT_SECONDS), done)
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
        self, request: PublishRequest, topic: Topic, publisher: PublishCaller
    ) -> dict[int, deque[Chunk]] | pb.Error:
        """By partition, what to store. Whatever this node can tell is wrong is refused before anything is stored."""
        limits = self._appender.limits(topic)
        checked = check_messages(request, limits)
        if isinstance(checked, pb.Error):
            return checked
        records = checked.records
        if (error := publisher.check(topic.topic_id, map(records.record, records.headers))) is not None:
            return error
        digest = digest_of(publisher.user, request.request_id, checked.encoded) if request.request_id else None
        chunks = cut(records, digest, len(topic.partitions), limits, self._context.rng)
        if publisher.traceparent:
            for chunk in chain.from_iterable(chunks.values()):
                add_trace_context(chunk.records, publisher.traceparent, limits)
        return chunks


class _PublishCall:
    """One request. A partition gets its next chunk only once it has the last, so that a failure leaves no gap."""

    def __init__(
        self,
        context: BrokerContext,
        producer: InternalProducer,
        open_calls: set[_PublishCall],
        seconds: float,
        done: Done,
    ) -> None:
        self._open_calls = open_calls
        self._context = context
        self._producer = producer
        self._done = done
        self._deadline = context.clock.now() + seconds
        self._topic_id = b""
        self._chunks: dict[int, deque[Chunk]] = {}
        self._writes: dict[int, Write] = {}
        self._timer = self._check_later()
        open_calls.add(self)

    @property
    def is_over(self) -> bool:
        return self not in self._open_calls

    def store(self, topic_id: bytes, chunks: dict[int, deque[Chunk]]) -> None:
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


def _invalid(message: str, hint: str) -> pb.Error:
    return make_error(pb.INVALID_REQUEST, message, hint=hint)
