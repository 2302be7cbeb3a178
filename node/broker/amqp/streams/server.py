"""Answers the cursors of the streams that this node leads, through the same fetch as for any topic."""

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Final, override

from quorumlog.common.acls import amqp_resource
from quorumlog.common.findings import finding
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader import LeaderTerm
from quorumlog.node.broker.core.peers.relay import RelaySession, failure
from quorumlog.node.broker.core.service import Service
from quorumlog.node.broker.fetch.handler import FetchHandler
from quorumlog.node.broker.fetch.list_offsets import ListOffsetsHandler
from quorumlog.node.broker.share_groups.archived_starts import ArchivedStarts
from quorumlog.node.queues.memory import PREFETCH_SHARE, SMALL_BYTES
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.relay_pb2 import Request, Response, StreamStart

log = logging.getLogger(__name__)

FETCH_BYTES: Final = 256 << 10
POLL_MS: Final = 10_000
MEMORY_WAIT_SECONDS: Final = 0.05
MISS_REPORTED_SECONDS: Final = 3600


@dataclass(slots=True, eq=False)
class LedStream:
    """A stream, and its counts since this node became its leader."""

    name: str
    leader: LeaderTerm
    readers: dict[_StreamReader, None] = field(default_factory=dict)
    delivered: int = 0
    missed: int = 0
    """Offsets that were deleted before a running consumer reached them."""
    missed_at: float = -inf
    checked_start: int = 0
    """The log's start when a consumer last made it look for older records in an archive."""

    @property
    def messages(self) -> int:
        """The offsets that it retains."""
        return self.leader.replica.high_watermark - self.leader.replica.log_start_offset

    @property
    def topic_id(self) -> bytes:
        return self.leader.replica.descriptor.topic_id

    @property
    def lag(self) -> int:
        """The offsets that its slowest consumer has not fetched yet."""
        end = self.leader.replica.high_watermark
        return end - min((one.fetched_to for one in self.readers if one.fetched_to is not None), default=end)


@dataclass(slots=True, eq=False)
class _StreamReader:
    session: RelaySession
    request_id: int
    stream: LedStream
    fetched_to: int | None = None
    sent_bytes: int = 0
    """The size of the last answer, until the cursor's next request shows that it has arrived."""
    refused_bytes: int = 0
    """The size of an answer for which the cursor's node had no memory."""
    stop_fetch: Callable[[], None] | None = None

    def set_sent(self, size_bytes: int) -> None:
        self.session.memory.sent_bytes += size_bytes - self.sent_bytes
        self.sent_bytes = size_bytes


class StreamServer(Service):
    """Serves stream cursors. It keeps nothing that a new leader would need."""

    def __init__(
        self,
        context: BrokerContext,
        fetching: FetchHandler,
        offsets: ListOffsetsHandler,
        archived_starts: ArchivedStarts,
    ) -> None:
        self._catalogue = context.catalogue
        self._serving = context.leaders.serving
        self._relay = context.relay
        self._tasks = context.tasks
        self._fetching = fetching
        self._delivered = context.delivered
        self._offsets = offsets
        self._archived_starts = archived_starts
        self._led: dict[LeaderTerm, LedStream] = {}
        self._readers: dict[tuple[RelaySession, int], _StreamReader] = {}
        context.relay.servers["read_stream"] = self._serve

    def led(self, topic: str, queue_id: int) -> LedStream | None:
        """That stream, if this node leads it."""
        if (stream := self._catalogue.amqp.streams.get(topic)) is None or stream.queue_id != queue_id:
            return None
        if (leader := self._serving.get(self._catalogue.topics[topic].partitions[0].group_id)) is None:
            return None
        return self._led.setdefault(leader, LedStream(amqp_resource(stream.vhost, stream.name), leader))

    def _serve(self, session: RelaySession, request: Request) -> None:
        key = (session, request.id)
        read = request.read_stream
        if opening := request.HasField("source"):
            if (stream := self.led(request.source.queue, request.source.queue_id)) is None:
                self._relay.send(session, Response(id=request.id, work=_not_here().work))
                return
            self._readers[key] = _StreamReader(*key, stream)
            stream.readers[self._readers[key]] = None
        if (reader := self._readers.get(key)) is None:
            return
        reader.set_sent(0)
        reader.stream.delivered += read.delivered
        if read.close:
            self._remove(reader)
        elif read.HasField("start"):
            self._tasks.spawn(self._start(reader, read.start))
        elif read.HasField("fetch"):  # the first is answered at once: the cursor waits to hear of a leader
            self._fetch(reader, read.fetch, 0 if opening else POLL_MS)
        elif read.HasField("fetched_to"):
            reader.fetched_to = read.fetched_to if read.fetched_to >= 0 else None
        elif opening:
            self._reply(reader, Response())

    async def _start(self, reader: _StreamReader, start: StreamStart) -> None:
        topic_id = reader.stream.topic_id
        replica = reader.stream.leader.replica
        isolation = pb.LAST_VISIBLE_RECORD if start.last else pb.READ_UNCOMMITTED
        wanted = pb.ListOffsetsPartition(topic_id=topic_id, latest=True, isolation=isolation, local_only=True)
        if start.HasField("timestamp_ms"):
            wanted.timestamp_ms = start.timestamp_ms
        listing = partial(self._offsets.list_offsets, pb.ListOffsetsRequest(partitions=[wanted]))
        listed = (await Callback[pb.ListOffsetsResponse](listing)).offsets[0]
        offset = listed.offset
        error = listed.error
        if start.HasField("offset"):
            offset = min(offset, start.offset)
        elif start.last and not error.code and offset > replica.log_start_offset:
            request = _fetch_request(topic_id, pb.FetchPartition(offset=offset - 1), 1, 0)
            newest = (await Callback[pb.FetchResponse](partial(self._fetching.fetch, request))).partitions[0]
            if newest.batches:
                offset = newest.batches[0].base_offset
            elif newest.error.code != pb.OUT_OF_RANGE:
                error = newest.error
        self._reply(reader, failure(error) if error.code else Response(seek=max(offset, replica.log_start_offset)))
        by_time = start.HasField("timestamp_ms")
        # A search by time ends at the log's start, whatever lies before it.
        wants_older = offset <= replica.log_start_offset if by_time else offset < replica.log_start_offset
        if wants_older and not (error.code or start.last):
            await self._tell_of_archive(reader.stream, offset, by_time=by_time)

    async def _tell_of_archive(self, stream: LedStream, offset: int, *, by_time: bool) -> None:
        """AMQP has no warnings, so only the log can say it."""
        replica = stream.leader.replica
        topic = self._catalogue.topic(replica.descriptor.topic)
        if topic is None or stream.checked_start == replica.log_start_offset:
            return
        stream.checked_start = replica.log_start_offset
        if await self._archived_starts.is_in_archive(topic, {0: offset}, by_time=by_time):
            log.warning(
                "a consumer of stream %r begins after older messages that are only in an archive; AMQP clients get "
                "them only from a topic that quorumlog archive restore has made",
                stream.name,
            )

    def _fetch(self, reader: _StreamReader, wanted: pb.FetchPartition, wait_ms: int) -> None:
        memory = reader.session.memory
        reader.fetched_to = wanted.offset
        if not memory.allows(reader.refused_bytes, 0, idle=True):
            self._tasks.later(MEMORY_WAIT_SECONDS, partial(self._reply, reader, Response()))
            return
        size_bytes = FETCH_BYTES if memory.share < PREFETCH_SHARE else SMALL_BYTES // 2
        request = _fetch_request(reader.stream.topic_id, wanted, size_bytes, wait_ms)
        request.partitions[0].merging = pb.MERGE_SMALL
        reader.stop_fetch = self._fetching.fetch(request, partial(self._on_fetched, reader, wanted.offset))

    def _on_fetched(self, reader: _StreamReader, offset: int, response: pb.FetchResponse) -> None:
        fetched = response.partitions[0]
        stream = reader.stream
        answer = Response()
        error = fetched.error
        size_bytes = fetched.ByteSize()
        if error.code == pb.OUT_OF_RANGE and offset < error.log_start_offset:
            answer.seek = error.log_start_offset
            stream.missed_at = self._tasks.clock.now()
            stream.missed += answer.seek - offset
        elif error.code in (pb.OUT_OF_RANGE, pb.DIVERGED):  # a recovery has shortened the log
            answer.seek = error.end_offset if error.code == pb.DIVERGED else error.log_end_offset
        elif error.code:
            answer = failure(error)
        elif not reader.session.memory.allows(size_bytes, 0, idle=True):
            reader.refused_bytes = size_bytes
        elif fetched.batches:
            last = fetched.batches[-1]
            reader.refused_bytes = 0
            reader.fetched_to = last.base_offset + last.last_offset_delta + 1
            reader.set_sent(size_bytes)
            self._delivered[stream.leader.replica.descriptor.topic] += reader.fetched_to - offset
            answer.fetched.CopyFrom(fetched)
        self._reply(reader, answer)

    def _reply(self, reader: _StreamReader, response: Response) -> None:
        if reader in reader.stream.readers:
            response.id = reader.request_id
            self._relay.send(reader.session, response)

    def _remove(self, reader: _StreamReader) -> None:
        del self._readers[reader.session, reader.request_id], reader.stream.readers[reader]
        reader.set_sent(0)
        if reader.stop_fetch is not None:
            reader.stop_fetch()

    def on_broken(self, session: RelaySession) -> None:
        """Forget the cursors of a node that is gone."""
        for reader in [one for one in self._readers.values() if one.session is session]:
            self._remove(reader)

    @override
    def on_resigned(self, leader: LeaderTerm) -> None:
        """Send the cursors to the next leader."""
        for reader in list(self._led.pop(leader).readers) if leader in self._led else ():
            self._reply(reader, _not_here())
            self._remove(reader)

    @override
    def findings(self) -> Iterator[pb.Finding]:
        """AMQP has no way to tell a consumer that it has missed messages, so tell the operator."""
        for stream in self._led.values():
            if self._tasks.clock.now() < stream.missed_at + MISS_REPORTED_SECONDS:
                yield finding(
                    pb.WARNING,
                    "STREAM_MESSAGES_MISSED",
                    f"stream {stream.name!r}",
                    f"its consumers missed {stream.missed} messages, which were deleted before they were read",
                    "make them faster, or raise max-age and max-length-bytes with quorumlog amqp set-policy",
                )


def _fetch_request(topic_id: bytes, wanted: pb.FetchPartition, size_bytes: int, wait_ms: int) -> pb.FetchRequest:
    request = pb.FetchRequest(partitions=[wanted], max_bytes=size_bytes, max_wait_ms=wait_ms, kafka_batches=True)
    request.partitions[0].topic_id = topic_id
    request.partitions[0].local_only = True
    return request


def _not_here() -> Response:
    return failure(make_error(pb.NOT_YET_AVAILABLE, "this node does not lead the stream"))
