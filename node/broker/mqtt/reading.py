"""Reads MQTT's topics from any node, and keeps recent batches for the subscribers that are behind."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.metadata.topics import Topic
from quorumlog.node.util.tasks import Refused, Turns, check, pause
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import mqtt_pb2 as mq
from quorumlog.proto.batch import CONTROL
from quorumlog.proto.relay_pb2 import Request, Response
from quorumlog.proto.rows import BatchRows

TIMEOUT_SECONDS: Final = 30.0
"""How long a hub waits for a leader before it sends its clients away."""
READ_BYTES: Final = 256 << 10
STEP_RECORDS: Final = 256
STEP_BYTES: Final = 128 << 10
"""About so much is decoded at a time."""
LOADS_MAX: Final = 8
"""Reads of backlogs that a node has under way. A returning fleet waits in line, and mostly finds its batches cached."""
BATCH_BYTES: Final = 2 << 10
RECORD_BYTES: Final = 100
"""The memory of a cached batch and of each record in it, besides the payload."""


class Batch(NamedTuple):
    """The offsets from `start` to `end`. Without `rows`, they hold no records."""

    start: int
    end: int
    rows: BatchRows | None

    @property
    def size_bytes(self) -> int:
        return BATCH_BYTES + (self.rows.size_bytes + RECORD_BYTES * len(self.rows.offsets) if self.rows else 0)

    def take(self, offset: int, count: int = STEP_RECORDS) -> tuple[list[pb.Record], int]:
        """Some records from `offset` on, and the offset at which to continue."""
        if (rows := self.rows) is None:
            return [], self.end
        total = len(rows.offsets)
        first = bisect_left(rows.offsets, offset)
        stop = min(total, first + count, first + STEP_BYTES * total // (rows.size_bytes + 1) + 1)
        return rows.decode(first, stop), rows.offsets[stop] if stop < total else self.end

    def steps(self, offset: int) -> Iterator[tuple[list[pb.Record], int]]:
        """`take` until the end."""
        while offset < self.end:
            records, offset = self.take(offset)
            yield records, offset


def batches_of(fetched: pb.FetchedPartition, offset: int) -> Iterator[Batch]:
    """Open the answer to a read at `offset`, one batch at a time."""
    for one in fetched.batches:
        has_records = one.count and not one.flags & CONTROL  # the leader sends aborted batches as markers too
        end = one.base_offset + one.last_offset_delta + 1
        yield Batch(min(offset, one.base_offset), end, BatchRows(one, OPEN_LIMITS) if has_records else None)
        offset = end


def is_trimmed(fetched: pb.FetchedPartition, offset: int) -> bool:
    """Whether a read has failed because the log now starts later. Raises Refused for any other error."""
    if fetched.error.code == pb.OUT_OF_RANGE and offset < fetched.error.log_start_offset:
        return True
    check(fetched.error)
    return False


async def ask_leader(context: BrokerContext, topic: Topic, request: Request) -> Response:
    """Repeat a request until the topic's leader answers. Raises Refused."""
    response = await context.calls.relayed(
        topic.partitions[0].group_id,
        request,
        TIMEOUT_SECONDS,
        wanted=lambda: context.catalogue.topic_by_id(topic.topic_id),
    )
    check(response.work.error)
    return response


async def read(context: BrokerContext, topic: Topic, offset: int, size_bytes: int = READ_BYTES) -> pb.FetchedPartition:
    """Read at least one batch, if there is one. Raises Refused."""
    wanted = mq.ReadRequest(topic_id=topic.topic_id, offset=offset, max_bytes=size_bytes)
    return (await ask_leader(context, topic, Request(mqtt_read=wanted))).mqtt_read.fetched


async def read_to_end(
    context: BrokerContext, topic: Topic, offset: int, take: Callable[[list[pb.Record]], None]
) -> int:
    """Pass the records from `offset` on to `take`, a few at a time, and return where they end. Raises Refused."""
    while True:
        fetched = await read(context, topic, offset)
        if is_trimmed(fetched, offset):
            offset = fetched.error.log_start_offset
            continue
        for batch in batches_of(fetched, offset):
            for records, _ in batch.steps(offset):
                take(records)
                await pause()
            offset = batch.end
        if not fetched.batches or offset >= fetched.high_watermark:
            return offset


class BatchCache:
    """Batches of the message log, still encoded. The one that came first goes first."""

    def __init__(self, context: BrokerContext, topic: Topic, size_bytes_max: int) -> None:
        self.log_start = 0
        """Nothing below it may be read any more, even if it is still cached."""
        self._context = context
        self._topic = topic
        self._size_bytes = 0
        self._size_bytes_max = size_bytes_max
        self._by_end: dict[int, Batch] = {}
        self._ends: list[int] = []
        self._turns = Turns(LOADS_MAX)
        self._asked = 0

    def find(self, offset: int) -> Batch | None:
        if offset < self.log_start or (place := bisect_right(self._ends, offset)) == len(self._ends):
            return None
        return batch if (batch := self._by_end[self._ends[place]]).start <= offset else None

    def add(self, batch: Batch) -> None:
        if batch.end in self._by_end:
            self._remove(batch.end)
        while self._by_end and self._size_bytes + batch.size_bytes > self._size_bytes_max:
            self._remove(next(iter(self._by_end)))
        self._by_end[batch.end] = batch
        self._size_bytes += batch.size_bytes
        insort(self._ends, batch.end)

    def _remove(self, end: int) -> None:
        self._size_bytes -= self._by_end.pop(end).size_bytes
        del self._ends[bisect_left(self._ends, end)]

    async def load(self, offset: int, *, alone: bool) -> Batch | None:
        """The batch at a committed offset; None if retention has taken it. Raises Refused.

        Unless it is wanted `alone`, some that follow are cached too.
        """
        self._asked += 1
        await self._turns.take(self._asked)
        try:
            if (found := self.find(offset)) is not None or offset < self.log_start:
                return found
            fetched = await read(self._context, self._topic, offset, 1 if alone else READ_BYTES)
        finally:
            self._turns.release()
        if is_trimmed(fetched, offset):
            self.log_start = max(self.log_start, fetched.error.log_start_offset)
            return None
        opened_bytes = 0
        for batch in batches_of(fetched, offset):
            self.add(batch)
            found = found or batch
            opened_bytes = opened_bytes + batch.size_bytes
            if opened_bytes > 4 * READ_BYTES:  # they were compressed, or are very many
                break
        if found is None:
            raise Refused(pb.Error(code=pb.OUT_OF_RANGE, message=f"the log no longer reaches offset {offset}"))
        return found
