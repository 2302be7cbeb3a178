"""Conditional appends. Each is one batch in a call of its own, because it must be neither merged nor split."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.producing.routes import pause_for_topic
from quorumlog.aio.producing.send_tracer import SendTracer
from quorumlog.aio.rpc.channels import Connection
from quorumlog.core.arguments import require_whole_number
from quorumlog.core.metadata import Topic
from quorumlog.core.producer.batch import RECORD_OVERHEAD_BYTES, Headers
from quorumlog.core.producer.core import ProducerSettings
from quorumlog.core.producer.encoding import compress
from quorumlog.core.producer.partitioner import StickyPartitioner
from quorumlog.core.producer.send_plan import column_of, too_large
from quorumlog.core.refusals import needing
from quorumlog.errors import InvalidRequest, OffsetConflict, Outcome, QuorumlogError, TimedOut, UnknownTopic, from_wire
from quorumlog.futures import BatchCompletion
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import encode_columns, header_for, seal
from quorumlog.util.clock import wall_ms
from quorumlog.util.durations import When, timestamp_ms

BATCH_BYTES_MAX = 16 << 20
"""The largest `max.message.bytes`."""


class Append(NamedTuple):
    """The arguments of a send with `expected_offset`, after the codecs. `headers` are the first record's."""

    topic: str
    partition: int | None
    expected_offset: int
    values: Sequence[Any]
    keys: Sequence[Any] | None
    timestamp: When | None
    headers: Headers = ()
    delayed: bool = False


class ConditionalWriter:
    """Has a producer id of its own, and uses a new epoch for each append.

    So a retry is recognized as a duplicate instead of conflicting with itself, and a refusal leaves no sequence gap.
    """

    def __init__(self, cluster: Cluster, settings: ProducerSettings, tracer: SendTracer | None) -> None:
        self._cluster = cluster
        self._settings = settings
        self._tracer = tracer
        self._producer_id = self._epoch = 0
        self._locks: defaultdict[tuple[str, int], asyncio.Lock] = defaultdict(asyncio.Lock)
        self._topics: set[str] = set()

    async def append(self, append: Append, deadline: Deadline) -> BatchCompletion:
        """Return once the records are committed. Raises OffsetConflict, or another error with its outcome."""
        append = _checked(append)
        topic = self._cluster.cache.topics.get(append.topic) if append.topic in self._topics else None
        while topic is None:
            try:
                with needing("write"):
                    topic = await self._cluster.topic(append.topic, deadline.left())
            except UnknownTopic as error:
                if not self._settings.wait_for_topics or not await pause_for_topic(self._cluster, error, deadline):
                    raise
        self._topics.add(topic.name)
        partition = self._partition_of(append, topic)
        if not self._producer_id:
            self._producer_id = (await self._cluster.ask_anyone(init_producer, deadline.left())).producer_id
        lock = self._locks[topic.name, partition]
        try:
            async with asyncio.timeout(deadline.left()):
                await lock.acquire()
        except TimeoutError:
            raise behind_earlier_sends(topic.name) from None
        try:
            return await self._append(append, topic, partition, deadline)
        except UnknownTopic:
            self._topics.discard(topic.name)
            raise
        finally:
            lock.release()

    def _partition_of(self, append: Append, topic: Topic) -> int:
        if append.partition is not None:
            return min(require_whole_number("partition", append.partition), (1 << 32) - 1)
        if len(topic.leaders) == 1:
            return 0
        partitioner = StickyPartitioner(len(topic.leaders), self._cluster.rng)
        chosen = {-1 if key is None else partitioner.for_key(key) for key in set(append.keys or [None])}
        if len(chosen) > 1 or -1 in chosen:
            message = f"expected_offset applies to one partition, but topic {topic.name} has {len(topic.leaders)}"
            raise _invalid(message, "pass partition=, or give all records the same key")
        return chosen.pop()

    async def _append(self, append: Append, topic: Topic, partition: int, deadline: Deadline) -> BatchCompletion:
        stamp = wall_ms() if append.timestamp is None else timestamp_ms("timestamp", append.timestamp)
        done = BatchCompletion(topic.name, partition)
        done.timestamps_ms = [stamp] * len(append.values)
        append = self._traced(append, topic, done, deadline.began)
        try:
            while True:
                try:
                    result = await self._send(self._batch(append, topic, partition, stamp), deadline)
                    break
                except OffsetConflict as conflict:
                    if not await self._has_no_records(
                        topic, partition, append.expected_offset, conflict.end_offset, deadline
                    ):
                        raise
                    append = append._replace(expected_offset=conflict.end_offset)
        except QuorumlogError as error:
            done.finish(error)
            done.call_back()
            raise
        done.base_offset, done.timestamps_ms = result.base_offset, [result.append_time_ms or stamp] * len(append.values)
        done.finish(None)
        done.call_back()
        return done

    def _traced(self, append: Append, topic: Topic, done: BatchCompletion, began: float) -> Append:
        if (tracer := self._tracer) is None:
            return append
        keys = append.keys or [None]

        def fits(_: str, first_bytes: int) -> bool:
            others = sum(RECORD_OVERHEAD_BYTES + len(part or b"") for part in (*append.values[1:], *keys[1:]))
            return first_bytes + others <= (topic.max_message_bytes or self._settings.record_size_max)

        headers, follow = tracer.begin(fits, topic.name, append.values[0], keys[0], append.headers)
        if follow is not None:
            follow(done, 0, len(append.values))
        done.on_done(lambda: tracer.count_since(done, began))
        return append._replace(headers=headers)

    async def _has_no_records(self, topic: Topic, partition: int, start: int, end: int, deadline: Deadline) -> bool:
        """Whether these offsets hold only transaction markers and aborted records, which readers do not see."""

        async def call(connection: Connection, seconds: float) -> pb.ListedOffset:
            request = pb.ListOffsetsRequest(partitions=[wanted])
            listed: pb.ListedOffset = (await connection.log.ListOffsets(request, timeout=seconds)).offsets[0]
            if listed.HasField("error"):
                raise from_wire(listed.error)
            return listed

        if end <= start:
            return False
        wanted = pb.ListOffsetsPartition(topic_id=topic.topic_id, topic=topic.name, partition=partition, latest=True)
        try:
            # In this order: what is below the last stable offset cannot become visible later.
            wanted.isolation = pb.READ_COMMITTED
            stable = await self._cluster.ask_partition_leader(topic.name, partition, call, deadline.left())
            if not stable.high_watermark or stable.offset < end:  # it is set only where there are transactions
                return False
            wanted.isolation = pb.LAST_VISIBLE_RECORD
            visible = await self._cluster.ask_partition_leader(topic.name, partition, call, deadline.left())
        except QuorumlogError:
            return False  # the conflict stands
        return visible.offset <= start

    def _batch(self, append: Append, topic: Topic, partition: int, stamp: int) -> pb.PartitionBatch:
        self._epoch += 1
        columns = encode_columns(append.values, append.keys, {0: append.headers})
        codec, payload = compress(columns, self._settings.compression)
        if len(payload) > BATCH_BYTES_MAX:  # the transport would refuse it with an error that looks temporary
            raise too_large(topic.name, len(payload), topic.max_message_bytes or self._settings.record_size_max)
        header = header_for(
            len(append.values),
            first_timestamp_ms=stamp,
            compression=codec,
            producer_id=self._producer_id,
            producer_epoch=self._epoch,
        )
        data = pb.ConditionalBatch(expected_offset=append.expected_offset, batch=seal(header, payload))
        return pb.PartitionBatch(topic_id=topic.topic_id, topic=topic.name, partition=partition, conditional=data)

    async def _send(self, batch: pb.PartitionBatch, deadline: Deadline) -> pb.ProduceResult:
        request, in_doubt = pb.ProduceRequest(batches=[batch]), 0

        async def call(connection: Connection, seconds: float) -> pb.ProduceResult:
            nonlocal in_doubt
            in_doubt += 1
            result: pb.ProduceResult = (await connection.log.ProduceOnce(request, timeout=seconds)).results[0]
            if result.HasField("error"):
                in_doubt -= result.error.outcome != pb.OUTCOME_UNKNOWN
                raise from_wire(result.error)
            return result

        try:
            return await self._cluster.ask_partition_leader(batch.topic, batch.partition, call, deadline.left())
        except QuorumlogError as error:
            # Once another record is committed at the expected offset, no earlier attempt can succeed either.
            taken = isinstance(error, OffsetConflict) and error.end_offset > batch.conditional.expected_offset
            error.outcome = Outcome.UNKNOWN if in_doubt and not taken else Outcome.NOT_APPENDED
            raise


async def init_producer(connection: Connection, seconds: float) -> pb.InitProducerResponse:
    """Ask a node for a new producer id."""
    return await connection.log.InitProducer(pb.InitProducerRequest(), timeout=seconds)


def behind_earlier_sends(topic: str) -> TimedOut:
    """The error for a conditional append that timed out behind earlier sends."""
    message = f"nothing was sent to {topic}: earlier records were not acknowledged in time"
    return TimedOut(message, hint="raise the timeout, or run quorumlog doctor", outcome=Outcome.NOT_APPENDED)


def _checked(append: Append) -> Append:
    if append.delayed:
        raise _invalid("expected_offset cannot be combined with delay or at", "remove one of them")
    if not append.values:
        raise _invalid("a conditional append needs at least one record", "use client.offsets() to check the end")
    if append.keys is not None and len(append.keys) != len(append.values):
        raise _invalid(f"{len(append.keys)} keys for {len(append.values)} values", "give one key per value")
    return append._replace(
        expected_offset=require_whole_number("expected_offset", append.expected_offset),
        values=column_of("value", append.values),
        keys=append.keys and column_of("key", append.keys),
    )


def _invalid(message: str, hint: str) -> InvalidRequest:
    return InvalidRequest(message, hint=hint, outcome=Outcome.NOT_APPENDED)
