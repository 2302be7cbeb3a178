"""Searches the delayed messages of a topic, merging its partitions by due time, or cancels those that match."""

import asyncio
from collections.abc import Collection
from datetime import UTC, datetime, timedelta
from typing import NamedTuple, Self

from quorumlog.aio.cluster import Cluster
from quorumlog.aio.queueing.queue_calls import RemoteQueue, list_queues
from quorumlog.aio.queueing.scan import Scan
from quorumlog.aio.timers import cancel
from quorumlog.core.handles import Handle
from quorumlog.core.queues.job import headers_of
from quorumlog.core.received_headers import as_received
from quorumlog.errors import InvalidRequest
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import DelayedMessage

CONCURRENT_PARTITIONS = 8
CONCURRENT_CANCELS = 32


class Place(NamedTuple):
    """The sort key of a delayed message."""

    due_ms: int = 0
    timer_id: int = 0
    partition: int = 0

    @classmethod
    def of(cls, message: DelayedMessage) -> Self:
        return cls(round(message.due.timestamp() * 1000), Handle.parse(message.handle).timer_id, message.partition)


async def search_delayed(cluster: Cluster, topic: str, after: Place, limit: int, scan: Scan) -> list[DelayedMessage]:
    """Return the first `limit` matches after a place."""
    known = await cluster.topic(topic, scan.deadline().left())
    found: list[tuple[Place, DelayedMessage]] = []

    async def read(partition: int) -> None:
        request = pb.ListDelayedRequest(topic_id=known.topic_id, topic=topic, partition=partition)
        request.max_messages, request.after_due_ms = 0 if scan.filter else limit, after.due_ms
        request.after_timer_id = max(0, after.timer_id - (partition > after.partition))  # partitions can share an id
        while len(found) < limit or (request.after_due_ms, request.after_timer_id, partition) < found[-1][0]:
            found.extend([(Place.of(one), one) for one in await _next_page(cluster, request, scan)])
            found.sort()
            del found[limit:]
            if not request.after_timer_id:
                return

    partitions = range(len(known.leaders))
    for first in partitions[::CONCURRENT_PARTITIONS]:
        await asyncio.gather(*map(read, partitions[first : first + CONCURRENT_PARTITIONS]))
    return [message for _, message in found]


async def pending_among(cluster: Cluster, handles: Collection[Handle], scan: Scan) -> set[str]:
    """Return the handles whose messages are still delayed. Nodes cannot look one up, so this lists their partitions."""
    wanted = set(map(str, handles))
    pending: set[str] = set()
    for topic, topic_id, partition in sorted({(one.topic, one.topic_id, one.partition) for one in handles}):
        if (await cluster.topic(topic, scan.deadline().left())).topic_id != topic_id:
            continue
        request = pb.ListDelayedRequest(topic_id=topic_id, topic=topic, partition=partition)
        while pending != wanted:
            pending |= wanted.intersection(one.handle for one in await _next_page(cluster, request, scan))
            if not request.after_timer_id:
                break
    return pending


async def cancel_matching(queue: RemoteQueue, scan: Scan, *, dry_run: bool) -> int:
    """Cancel the matching delayed messages of a queue's own topic, and return their number."""
    cluster, own, count = queue.cluster, queue.queue, 0
    for other in await list_queues(cluster, "", scan.deadline()):
        if other.topic_id == own.topic_id and not (other.owns_topic or other.policy.follows_retention):
            message = f"queue {other.name!r} also gets the delayed messages of queue {own.name!r}"
            raise InvalidRequest(message, hint="cancel them by their handles; quorumlog delayed lists them")
    for partition in range(queue.partitions):
        request, more = pb.ListDelayedRequest(topic_id=own.topic_id, topic=own.topic, partition=partition), True
        while more:
            page, more = await _next_page(cluster, request, scan), bool(request.after_timer_id)
            count += len(page) if dry_run else await _cancel_all(cluster, page, scan)
    return count


async def _cancel_all(cluster: Cluster, page: list[DelayedMessage], scan: Scan) -> int:
    count = 0
    for first in range(0, len(page), CONCURRENT_CANCELS):
        some = page[first : first + CONCURRENT_CANCELS]
        count += sum(await asyncio.gather(*(cancel(cluster, one.handle, scan.deadline().left()) for one in some)))
    return count


async def _next_page(cluster: Cluster, request: pb.ListDelayedRequest, scan: Scan) -> list[DelayedMessage]:
    """Return the matches of one page, and advance the request. After the last, its `after_timer_id` is 0."""
    topic, partition = request.topic, request.partition
    response = await cluster.ask_partition_leader(
        topic, partition, lambda to, t: to.scheduling.ListDelayed(request, timeout=t), scan.deadline().left()
    )
    request.after_due_ms, request.after_timer_id = response.after_due_ms, response.after_timer_id
    page = [_message(Handle(topic, request.topic_id, partition, one.timer_id), one) for one in response.messages]
    scan.withheld |= response.withheld or (bool(scan.filter) and not all(one.readable for one in page))
    return scan.matching(page)


def _message(handle: Handle, listed: pb.DelayedMessage) -> DelayedMessage:
    row = listed.record
    return DelayedMessage(
        str(handle),
        handle.topic,
        handle.partition,
        datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=listed.due_ms),
        row.key if row.HasField("key") else None,
        row.value if row.HasField("value") else None,
        as_received(headers_of(row)),
        listed.HasField("record"),
    )
