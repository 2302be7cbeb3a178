"""Copies records: one loop fetches from each leader of the source, while earlier fetches are being appended."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from quorumlog.errors import QuorumlogError
from quorumlog.proto import mirror_pb2 as mp
from quorumlog.proto.names import SCHEMAS_TOPIC
from quorumlog.records import TopicPartition
from quorumlog.tools.mirror.schemas import RegistryEnd, SchemaGate
from quorumlog.tools.mirror.source import PARTITION_BYTES, Fetched, MirrorError, Position, Source, SourceTopic
from quorumlog.tools.mirror.target import REQUEST_ITEMS, Target
from quorumlog.util.clock import monotonic

FETCH_BYTES: Final = 4 << 20
"""The fetch size, divided among the source's leaders."""
BUFFER_BYTES: Final = 16 << 20
BATCH_OVERHEAD_BYTES: Final = 500
FETCHES_AHEAD: Final = 2
APPENDS_MAX: Final = 16
WAIT_MS: Final = 500
RETRY_SECONDS: Final = 0.5


class _Waiting(NamedTuple):
    offset: int
    fetched: Fetched
    size_bytes: int
    fetched_at: float

    @property
    def memory_bytes(self) -> int:
        return self.size_bytes + BATCH_OVERHEAD_BYTES * len(self.fetched.batches)


@dataclass(eq=False, slots=True)
class Partition:
    """`copied` is the target's last answer. `position` is ahead of it by what is `waiting`; None: ask the target."""

    key: TopicPartition
    group_id: int
    source_id: bytes
    leader: str = ""
    copied: mp.MirrorLogResponse | None = None
    position: Position | None = None
    log_start: int | None = None
    waiting: deque[_Waiting] = field(default_factory=deque)
    problem: QuorumlogError | None = None
    busy: bool = False
    retry_at: float = 0.0
    served_at: float = 0.0

    @property
    def stopped(self) -> bool:
        """Whether copying has stopped for good."""
        return isinstance(self.problem, MirrorError)

    @property
    def promoted(self) -> bool:
        """Whether the target partition is promoted, and so accepts no more copied records."""
        return self.copied is not None and self.copied.progress.HasField("promoted_at")

    def lacks_deletion(self, fetched: Fetched) -> bool:
        """Whether the source has deleted records by an order that the target can store, and has not yet."""
        copied = self.copied
        # until 0.10: below level 15, the target does not send the field.
        return copied is not None and copied.HasField("deleted_below") and copied.deleted_below < fetched.deleted_below

    def fail(self, error: QuorumlogError) -> None:
        """Pause the partition after a temporary error, or stop it after a permanent one."""
        if not self.stopped:
            self.problem, self.retry_at = error, monotonic() + RETRY_SECONDS


class Copier:
    """Copies the records of all followed partitions. Its tasks run in `tasks`."""

    def __init__(self, source: Source, target: Target, tasks: asyncio.TaskGroup, schemas: SchemaGate | None) -> None:
        self.partitions: dict[TopicPartition, Partition] = {}
        self.copied_bytes = 0
        self.leaders_stale = False
        self._source = source
        self._target = target
        self._tasks = tasks
        self._schemas = schemas
        self._led: dict[str, list[Partition]] = {}
        self._loops: set[str] = set()
        self._buffered_bytes = 0
        self._appends = asyncio.Semaphore(APPENDS_MAX)
        self._progress = asyncio.Event()

    def follow(self, here: Mapping[str, mp.MirroredTopic], there: Mapping[str, SourceTopic]) -> None:
        """Copy the partitions that both clusters have, from their current leaders."""
        known = {partition.group_id: partition for partition in self.partitions.values()}
        self.partitions, self._led, self.leaders_stale = {}, {}, False
        for name, topic in here.items():
            leaders = there[name].leaders if name in there else ()
            for number, (group_id, leader) in enumerate(zip(topic.group_ids, leaders, strict=False)):
                key = TopicPartition(name, number)
                partition = known.get(group_id) or Partition(key, group_id, topic.mirror.source_topic_id)
                self.partitions[key], partition.leader = partition, leader
                self._led.setdefault(leader, []).append(partition)
        self.leaders_stale = self._led.pop("", None) is not None
        for leader in self._led.keys() - self._loops:
            self._loops.add(leader)
            self._tasks.create_task(self._fetch_from(leader))

    async def _fetch_from(self, leader: str) -> None:
        while leader in self._led:
            now, progress = monotonic(), self._progress
            due = [one for one in self._led[leader] if one.retry_at <= now and not (one.stopped or one.promoted)]
            for partition in due:
                if partition.position is None:
                    self._start_appending(partition)
            # Only the first partition with records is sure to get a batch, however large.
            due.sort(key=lambda one: one.served_at)
            ready = {one: one.position for one in due if one.position and len(one.waiting) < FETCHES_AHEAD}
            if self._buffered_bytes >= BUFFER_BYTES:  # perhaps with records that wait for their schemas
                ready = {one: at for one, at in ready.items() if one.key.topic == SCHEMAS_TOPIC}
            if ready:
                # A long poll of idle partitions would hold up those that are about to be ready again.
                wait_ms = WAIT_MS if len(ready) == len(due) else 0
                if await self._fetch(leader, ready, wait_ms):
                    continue
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(now + WAIT_MS / 1000 - monotonic()):
                    await progress.wait()
        self._loops.remove(leader)

    async def _fetch(self, leader: str, ready: Mapping[Partition, Position], wait_ms: int) -> bool:
        """Returns whether anything was new."""
        positions, news = {one.key: at for one, at in ready.items()}, False
        try:
            size_bytes = max(PARTITION_BYTES, FETCH_BYTES // len(self._loops))
            results = await self._source.fetch(leader, positions, size_bytes, wait_ms)
        except QuorumlogError as error:
            results = dict.fromkeys(positions, error)
        for partition, at in ready.items():
            if partition.position is not at or partition.stopped or (result := results.get(partition.key)) is None:
                continue
            if isinstance(result, QuorumlogError):
                partition.fail(result)
                self.leaders_stale = True
            elif result.end > at.offset or result.log_start != partition.log_start or partition.lacks_deletion(result):
                payload_bytes = sum(len(one.payload) for one in result.batches)
                partition.waiting.append(_Waiting(at.offset, result, payload_bytes, monotonic()))
                partition.position = at._replace(offset=result.end, epoch=result.epoch)
                partition.log_start, partition.served_at, news = result.log_start, monotonic(), True
                self._buffered_bytes += partition.waiting[-1].memory_bytes
                self._start_appending(partition)
            elif not partition.busy:
                partition.problem = None
        return news

    def _start_appending(self, partition: Partition) -> None:
        if not partition.busy:
            partition.busy = True
            self._tasks.create_task(self._append_waiting(partition))

    async def _append_waiting(self, partition: Partition) -> None:
        try:
            if partition.position is None:
                copied = await self._send(partition, mp.MirrorLogRequest())
                partition.position = Position(partition.source_id, copied.end_offset, copied.progress.source_epoch)
            while partition.waiting and await self._append(partition, partition.waiting[0]):
                self._buffered_bytes -= (done := partition.waiting.popleft()).memory_bytes
                self.copied_bytes += done.size_bytes
                partition.problem = partition.problem if partition.stopped else None
                self._wake()
        except QuorumlogError as error:
            final = error.code in ("BATCH_INVALID", "RECORD_TOO_LARGE")
            partition.fail(MirrorError(error.message, hint=error.hint) if final else error)
        if partition.waiting:
            self._buffered_bytes -= sum(one.memory_bytes for one in partition.waiting)
            partition.waiting.clear()
            partition.position = partition.log_start = None
        partition.busy = False
        self._wake()

    async def _append(self, partition: Partition, waiting: _Waiting) -> bool:
        """False: the target's log is not where it was expected, or was promoted."""
        offset, fetched, batches = waiting.offset, waiting.fetched, waiting.fetched.batches
        if self._schemas is not None:
            await self._schemas.admit(partition.key, batches, waiting.fetched_at, self._registry_end())
        while True:
            request = mp.MirrorLogRequest()
            part = request.append
            part.from_offset, part.log_start_offset, part.epoch = offset, fetched.log_start, fetched.epoch
            part.end_offset = batches[REQUEST_ITEMS].base_offset if len(batches) > REQUEST_ITEMS else fetched.end
            if partition.lacks_deletion(fetched):
                part.deleted_below = fetched.deleted_below
            part.batches.extend(batches[:REQUEST_ITEMS])
            end = (await self._send(partition, request)).end_offset
            if partition.promoted or not offset <= end < fetched.end:
                return end == fetched.end
            offset, batches = end, [one for one in batches if one.base_offset + one.last_offset_delta >= end]

    def _registry_end(self) -> RegistryEnd | None:
        registry = self.partitions.get(TopicPartition(SCHEMAS_TOPIC, 0))
        if registry is None or registry.copied is None or registry.stopped or registry.promoted:
            return None
        return RegistryEnd(registry.source_id, registry.copied.end_offset)

    async def _send(self, partition: Partition, request: mp.MirrorLogRequest) -> mp.MirrorLogResponse:
        request.group_id = partition.group_id
        async with self._appends:
            partition.copied = await self._target.log(partition.key, request)
        return partition.copied

    def _wake(self) -> None:
        self._progress.set()
        self._progress = asyncio.Event()
