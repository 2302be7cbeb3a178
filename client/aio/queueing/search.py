"""Reads the unsettled messages of a queue page by page, and matches them in the client."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from datetime import UTC, datetime
from typing import Final

from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.aio.queueing.scan import Scan
from quorumlog.core.arguments import require_whole_number
from quorumlog.core.queues.job import headers_of
from quorumlog.core.received_headers import as_received
from quorumlog.errors import InvalidRequest
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import MessageState, PeekedRecord, Record

OFFSET_MAX: Final = (1 << 63) - 2
PAGE_MESSAGES: Final = 1000
_WAITING: Final = MessageState("waiting", 1, None, None, None)


def record_of(topic: str, partition: int, row: pb.Record, state: MessageState | None = None) -> Record:
    """Return a stored message as a record."""
    key, value = row.key if row.HasField("key") else None, row.value if row.HasField("value") else None
    headers = as_received(headers_of(row))
    record = PeekedRecord(topic, partition, row.offset, row.timestamp_ms / 1000, key, value, headers, row.leader_epoch)
    record._state = state
    return record


def records_of(topic: str, partition: int, peeked: pb.Deliveries) -> list[Record]:
    """Return peeked messages with their states."""
    states = {one.offset: _state_of(one) for one in peeked.states}
    return [record_of(topic, partition, row, states.get(row.offset, _WAITING)) for row in peeked.records]


def _state_of(state: pb.MessageState) -> MessageState:
    next_try = datetime.fromtimestamp(state.next_try_ms / 1000, UTC) if state.next_try_ms else None
    return MessageState(state.status, state.attempt, next_try, state.holder or None, state.error or None)


def by_partition(queue: RemoteQueue, offsets: object) -> dict[int, list[int]]:
    """Check and sort pairs of partition and offset."""
    found = defaultdict(set)
    for place in offsets if isinstance(offsets, Iterable) else [offsets]:
        if not isinstance(place, tuple | list) or len(place) != 2:
            raise InvalidRequest(f"offsets has {place!r}", hint="give pairs of partition and offset: [(0, 17)]")
        partition = require_whole_number("partition", place[0], queue.partitions - 1)
        found[partition].add(require_whole_number("offset", place[1], OFFSET_MAX))
    return {partition: sorted(found[partition]) for partition in sorted(found)}


async def end_of(queue: RemoteQueue, partition: int, scan: Scan) -> int:
    """The offset that a partition's next message will get."""
    peeked = await queue.peek(partition, OFFSET_MAX, 1, scan.deadline())
    return peeked.end_offset


async def pages(
    queue: RemoteQueue, partition: int, scan: Scan, *, end: int | None = None, size: int = PAGE_MESSAGES
) -> AsyncIterator[list[Record]]:
    """The messages below `end`; by default, those that the partition has when the first page is read."""
    offset = 0
    while end is None or offset < end:
        peeked = await queue.peek(partition, offset, size, scan.deadline())
        if not (records := records_of(queue.queue.topic, partition, peeked)):
            return
        offset, end = records[-1].offset + 1, end or peeked.end_offset
        yield [record for record in records if record.offset < end]


async def pages_at(
    queue: RemoteQueue, partition: int, scan: Scan, offsets: Sequence[int]
) -> AsyncIterator[list[Record]]:
    """The messages at these ascending offsets."""
    done = 0
    while done < len(offsets):
        near = offsets[done : bisect_left(offsets, offsets[done] + PAGE_MESSAGES)]
        peeked = await queue.peek(partition, near[0], near[-1] - near[0] + 1, scan.deadline())
        if not (records := records_of(queue.queue.topic, partition, peeked)):
            return
        done, first = bisect_left(offsets, records[-1].offset + 1), done
        wanted = set(offsets[first:done])
        yield [record for record in records if record.offset in wanted]


async def search(queue: RemoteQueue, scan: Scan, limit: int) -> list[Record]:
    """The first messages that match."""
    found: list[Record] = []
    for partition in range(queue.partitions):
        size = PAGE_MESSAGES if scan.filter else min(limit - len(found), PAGE_MESSAGES)
        async for page in pages(queue, partition, scan, size=size):
            found += scan.matching(page)
            if len(found) >= limit:
                return found[:limit]
    return found
