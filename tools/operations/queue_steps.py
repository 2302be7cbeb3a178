"""Redrives or purges in steps, for a caller that cannot wait for a whole search: count first, then take just those."""

import math
from collections import Counter
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Protocol

from quorumlog.aio.queueing.erasure import erasure_notice
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.aio.queueing.redrive import Redrive
from quorumlog.aio.queueing.scan import Scan
from quorumlog.aio.queueing.search import end_of
from quorumlog.aio.queueing.selection import Selection
from quorumlog.proto import client_pb2 as pb
from quorumlog.records import Record
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.counted import Counted


class Walk(Protocol):
    """A search through a queue, which stops at a bound and can be continued."""

    def matches(self, queue: RemoteQueue) -> AsyncGenerator[tuple[Record, int | None]]: ...

    @property
    def more(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class Steps:
    """Messages that the caller's own search finds, or that a dry run has counted."""

    walk: Walk
    selects: bool
    """False if these are all messages."""
    counted: str = ""
    """The `selection` of a dry run. With it, `walk` is not used."""
    is_one_step: bool = False
    """A dry run stops at the walk's next bound."""
    died_in: str = ""
    """The walk finds only the letters of this queue, and the request names the queue that holds them."""


@dataclass(frozen=True, slots=True)
class Taken:
    """The messages that have left a queue; in a dry run, that would."""

    count: int
    notice: str | None = None
    """Says where they stay readable, if they do."""
    selection: Counted | None = None
    """After a dry run in `Steps`: which they are."""
    more: bool = False
    """That dry run has stopped before the end of the queue, and below its limit."""
    staying: Mapping[str, int] = field(default_factory=dict)
    """How many matches that dry run has left out because they are "running" or "retrying"."""


async def take_in_steps(
    guard: Guard,
    queue: RemoteQueue,
    request: pb.RedriveQueueRequest,
    steps: Steps,
    *,
    limit: float = math.inf,
    spare_retrying: bool = False,
) -> Taken:
    """Count messages of `queue`, or do to them what `request` says."""
    queue_id = str(queue.queue.queue_id)
    given = Counted.parse(steps.counted, queue_id, queue.partitions) if steps.counted else None
    if given is not None and given.with_retrying:
        spare_retrying = False
    scan = Scan({}, None, guard.timeout, long=True)
    selection = Selection(queue, request, scan, None, spare_retrying=spare_retrying)
    await selection.check()
    walk = steps.walk
    staying = Counter[str]()

    async def count_step(counted: Counted) -> Counted:
        async with aclosing(walk.matches(queue)) as matches:
            async for record, _ in matches:
                if selection.can_take(record):
                    counted.add(record.partition, record.offset)
                    if counted.count >= limit:
                        break
                elif request.discard and record.state:
                    staying[record.state.status] += 1
        return counted

    if guard.dry_run:
        counted = await count_step(Counted(queue_id, with_retrying=request.discard and not spare_retrying))
        while walk.more and counted.count < limit and not steps.is_one_step:
            await count_step(counted)
        return Taken(counted.count, selection=counted, more=walk.more and counted.count < limit, staying=staying)

    # All ends first: a redriven message may die again into another partition.
    partitions = range(queue.partitions) if given is None else given.runs
    ends = {partition: await end_of(queue, partition, scan) for partition in partitions}
    moving = Redrive(queue, guard.timeout, limit)
    while True:
        counted = given or await count_step(Counted(queue_id))
        for partition in counted.runs:
            for offsets in counted.batches(partition, ends[partition]):
                await selection.take(moving, partition, offsets)
        if given is not None or not walk.more or moving.at_limit:
            break
    count = moving.result()
    return Taken(count, await erasure_notice(queue, selection.last) if count and request.discard else None)
