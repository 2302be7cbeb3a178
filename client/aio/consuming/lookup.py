"""Asks the leaders of a compacted topic for the latest records of keys."""

import asyncio
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice, repeat
from math import ceil, isinf
from typing import Any, cast

from quorumlog.aio.cluster import Cluster, Deadline
from quorumlog.aio.offsets import CALLS_MAX
from quorumlog.aio.rpc.channels import Connection
from quorumlog.codecs import CodecLike, codec_for
from quorumlog.core.arguments import require_whole_number
from quorumlog.core.consumer.decoding import Deserializer
from quorumlog.core.key_places import Answers, Found, KeyPlaces, Latest, Rows, newest
from quorumlog.core.metadata import Topic
from quorumlog.core.producer.send_plan import column_of
from quorumlog.core.producer.serializer import encode_with
from quorumlog.core.queues.job import headers_of
from quorumlog.core.received_headers import as_received
from quorumlog.core.refusals import needing
from quorumlog.errors import DecodeFailed, InvalidRequest, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.rows import KEYS_MAX, NO_RECORD, TOO_MANY_HINT, why_too_many
from quorumlog.records import Record
from quorumlog.util.clock import monotonic

POLL_SECONDS = 3.0
"""How long a node holds one call of a wait. It is below the time limit of an attempt."""
TURN_SECONDS = 0.1
"""The same if there are more partitions than concurrent calls, so that they take turns."""
RECHECK_WAIT_SECONDS = 1.0
RECHECK_PAUSE_SECONDS = 10.0
"""How long a lookup that has found its keys waits for the other partitions, and the pause after they did not answer."""


def encode_keys(topic: str, keys: Iterable[object], key_codec: CodecLike[Any] | None) -> list[bytes]:
    """Return the keys as a producer would send them. Raises InvalidRequest."""
    given: object = keys
    if isinstance(given, str | bytes | bytearray | memoryview) or not isinstance(given, Iterable):
        raise InvalidRequest(f"keys is a single {type(given).__name__}", hint="put it in a list")
    codec = None if key_codec is None else codec_for(key_codec, "key_codec")
    column = column_of("key", [encode_with("key", codec, key, topic) for key in islice(keys, KEYS_MAX + 1)])
    if None in column:
        raise InvalidRequest("a key is None", hint="a record without a key cannot be looked up")
    if problem := why_too_many(encoded := cast("list[bytes]", column)):
        raise InvalidRequest(problem, hint=TOO_MANY_HINT)
    return encoded


def known_records(keys: Sequence[bytes], known: Sequence[object] | None) -> Found:
    """Return the record of each key in an earlier result. Raises InvalidRequest."""
    records: object = [None] * len(keys) if known is None else known
    if isinstance(records, Sequence) and [isinstance(one, Record | None) for one in records] == [True] * len(keys):
        return dict(zip(keys, records, strict=True))
    raise InvalidRequest("known= needs a Record or None for each key", hint="pass an earlier result for the same keys")


def decoded(records: Iterable[Record | None], deserializer: Deserializer) -> list[Record[Any, Any] | None]:
    """Apply the codecs. Raises DecodeFailed."""
    try:
        return [record and deserializer.decode(record) for record in records]
    except DecodeFailed as error:
        hint = "check the codec, or look the key up without one"
        raise DecodeFailed(error.message, hint=hint, record=error.record) from error.__cause__


class _PartitionsAdded(Exception):
    """The keys were assigned to partitions by an outdated count."""


class Lookup:
    """One call of `Client.lookup`. `known` has the keys, each with the record whose change ends the wait."""

    def __init__(
        self, cluster: Cluster, known: Found, partition: int | None, wait: float, timeout: float | None
    ) -> None:
        self._cluster = cluster
        self._known = known
        self._partition = None if partition is None else require_whole_number("partition", partition, 2**31 - 1)
        self._wait = Deadline(wait)
        self._deadline = Deadline(None if timeout is None or isinf(wait) else wait + timeout)
        self._calls = asyncio.Semaphore(CALLS_MAX)
        self._with_misplaced_keys: set[int] = set()
        """The partitions that may hold any key. An older answer to a concurrent lookup must not remove one."""

    async def run(self, name: str) -> Found:
        """Return each key's record. It uses the cached topic, unless a node shows that to be outdated."""
        cached = self._cluster.cache.topics.get(name)
        while True:
            try:
                with needing("read"):
                    topic = cached or await self._cluster.topic(name, self._deadline.left())
                return await self._read_topic(topic)
            except _PartitionsAdded:
                await asyncio.sleep(0 if cached else TURN_SECONDS)
            except QuorumlogError as error:
                if cached is None or error.code not in ("UNKNOWN_TOPIC", "UNKNOWN_PARTITION"):
                    raise
            cached = None

    async def _read_topic(self, topic: Topic) -> Found:
        if not self._known:
            return {}
        if self._partition is not None or len(topic.leaders) == 1:
            last = {key: Latest(record) for key, record in self._known.items()}
            answers = await self._poll_each(topic, {self._partition or 0: last})
            return newest(self._known, answers or await self._read_each(topic, {self._partition or 0: list(last)}))
        answers = {}
        while True:
            answers = await self._search(topic, answers)
            found = newest(self._known, answers)
            if self._wait.passed or any(_place(found[key]) != _place(record) for key, record in self._known.items()):
                return found
            with suppress(TimeoutError):  # a change in a partition that is not polled needs a new search
                polled, answers = answers, {}
                async with asyncio.timeout(POLL_SECONDS):
                    answers = await self._poll_each(topic, polled)

    async def _search(self, topic: Topic, answers: Answers) -> Answers:
        """Add to `answers`, until they cover every partition that may hold one of the keys."""
        places = self._places(topic)
        self._with_misplaced_keys = places.with_misplaced_keys.copy()
        wanted = places.keys_by_partition(self._known, self._with_misplaced_keys)
        answers |= await self._read_each(topic, {at: keys for at, keys in wanted.items() if at not in answers})
        # Any key will do to learn whether a partition has others than its own.
        probes = {at: [next(iter(self._known))] for at in range(places.partitions) if at not in answers}
        if not places.is_checked or None in newest(self._known, answers).values():
            await self._read_each(topic, probes)
            places.note_checked(monotonic())
        elif places.is_check_due(monotonic()):
            places.note_checked(monotonic())
            try:
                async with asyncio.timeout(RECHECK_WAIT_SECONDS):
                    await self._read_each(topic, probes)
            except TimeoutError, QuorumlogError:  # the keys are found, so another partition's outage is no error
                places.note_checked(monotonic() + RECHECK_PAUSE_SECONDS)
        wanted = places.keys_by_partition(self._known, self._with_misplaced_keys)
        lacking = {at: keys for at, keys in wanted.items() if len(answers.get(at, ())) < len(keys)}
        return answers | await self._read_each(topic, lacking)

    def _places(self, topic: Topic) -> KeyPlaces:
        places = self._cluster.key_places.get(topic.name)
        if places is None or (places.topic_id, places.partitions) != (topic.topic_id, len(topic.leaders)):
            places = self._cluster.key_places[topic.name] = KeyPlaces(topic.topic_id, len(topic.leaders))
        return places

    async def _read_each(self, topic: Topic, keys_of: Mapping[int, list[bytes]]) -> Answers:
        reads = {partition: self._read(topic, partition, keys) for partition, keys in keys_of.items()}
        return await _concurrently(reads, asyncio.FIRST_EXCEPTION)

    async def _poll_each(self, topic: Topic, last: Answers) -> Answers:
        """Return the answers of the partitions that change first, or whose wait ends."""
        if self._wait.passed:
            return {}
        seconds = POLL_SECONDS if len(last) <= CALLS_MAX else TURN_SECONDS

        async def poll(partition: int, offsets: dict[bytes, int]) -> Rows:
            while True:
                rows = await self._read(topic, partition, list(offsets), offsets.values(), seconds)
                if self._wait.passed or _offsets(rows) != offsets:
                    return rows

        return await _concurrently({at: poll(at, _offsets(rows)) for at, rows in last.items()}, asyncio.FIRST_COMPLETED)

    async def _read(
        self, topic: Topic, partition: int, keys: list[bytes], known: Iterable[int] = (), poll_seconds: float = 0.0
    ) -> Rows:
        rows: Rows = {}
        while rest := keys[len(rows) :]:  # large records take several responses
            request = pb.LookupRequest(topic_id=topic.topic_id, topic=topic.name, partition=partition, keys=rest)
            request.known_offsets.extend(() if rows else known)
            async with self._calls:
                answer = await self._ask(topic, request, 0.0 if rows else poll_seconds)
            times_ms = chain(answer.appended_ms, repeat(0))
            for key, row, time_ms in zip(rest, answer.records, times_ms, strict=False):
                rows[key] = Latest(_record(topic.name, partition, key, row), time_ms or row.timestamp_ms)
        return rows

    async def _ask(self, topic: Topic, request: pb.LookupRequest, poll_seconds: float) -> pb.LookupResponse:
        partition = request.partition

        async def call(connection: Connection, seconds: float) -> pb.LookupResponse:
            request.max_wait_ms = ceil(1000 * self._wait.remaining(poll_seconds))
            answer: pb.LookupResponse = await connection.log.Lookup(request, timeout=seconds)
            asked = pb.Leader(address=connection.address, leader_epoch=answer.leader_epoch)
            leader = answer.error.leader if answer.error.code else asked
            self._cluster.cache.learn_leader(topic.name, partition, leader)
            return answer

        timeout = self._deadline.left()
        answer = await self._cluster.ask_partition_leader(topic.name, partition, call, timeout, held=poll_seconds > 0)
        if self._partition is None and answer.partitions > len(topic.leaders):
            raise _PartitionsAdded
        if self._partition is None and len(topic.leaders) > 1:
            if answer.only_own_keys and answer.partitions == len(topic.leaders):
                self._places(topic).with_misplaced_keys.discard(partition)
            else:
                self._places(topic).with_misplaced_keys.add(partition)
                self._with_misplaced_keys.add(partition)
        return answer


async def _concurrently(reads: Mapping[int, Coroutine[Any, Any, Rows]], return_when: str) -> Answers:
    if len(reads) < 2:
        return {partition: await read for partition, read in reads.items()}
    tasks = {partition: asyncio.ensure_future(read) for partition, read in reads.items()}
    try:
        await asyncio.wait(tasks.values(), return_when=return_when)
        return {partition: task.result() for partition, task in tasks.items() if task.done()}
    finally:
        for task in tasks.values():
            task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)


def _offsets(rows: Rows) -> dict[bytes, int]:
    return {key: NO_RECORD if row.record is None else row.record.offset for key, row in rows.items()}


def _place(record: Record[Any, Any] | None) -> tuple[int, int] | None:
    return record and (record.partition, record.offset)


def _record(topic: str, partition: int, key: bytes, row: pb.Record) -> Record | None:
    if row.offset == NO_RECORD:
        return None
    return Record(
        topic,
        partition,
        row.offset,
        row.timestamp_ms / 1000,
        key,
        row.value,
        as_received(headers_of(row)),
        row.leader_epoch,
    )
