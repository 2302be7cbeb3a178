"""Redrives or purges the messages that a filter or a list of offsets selects. Nodes get only the offsets."""

from bisect import bisect_left
from collections.abc import AsyncIterator, Iterable
from copy import copy
from typing import Final

from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.aio.queueing.redrive import Redrive
from quorumlog.aio.queueing.scan import Scan
from quorumlog.aio.queueing.search import by_partition, end_of, pages, pages_at
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.queue_headers import DEAD_QUEUE
from quorumlog.records import Record

REQUEST_OFFSETS: Final = 500


class Selection:
    """Messages in `queue`, and the `request` that says what happens to them.

    With `spare_retrying`, it leaves those that wait for a retry, unless `offsets` names them.
    """

    def __init__(
        self,
        queue: RemoteQueue,
        request: pb.RedriveQueueRequest,
        scan: Scan,
        offsets: Iterable[tuple[int, int]] | None,
        *,
        spare_retrying: bool = False,
    ) -> None:
        self._spares_retrying = spare_retrying and offsets is None
        self._queue = queue
        self._request = request
        self._scan = scan
        self._offsets = None if offsets is None else by_partition(queue, offsets)
        self.last: dict[int, int] = {}
        """By partition, the last offset of the last batch in which something was removed."""

    async def count(self, limit: float) -> int:
        """How many messages `apply` would take now."""
        count = 0
        async for _, offsets in self._found():
            if (count := count + len(offsets)) >= limit:
                return int(limit)
        return count

    async def find(self) -> list[tuple[int, list[int]]]:
        """What `apply` would take now, as pairs of a partition and offsets for `take`."""
        return [page async for page in self._found()]

    async def check(self) -> None:
        """Send no offsets, so that a missing permission or target shows before a long scan."""
        await self._queue.redrive(self._request_for(min(self._offsets or [0]), []), self._scan.deadline())

    async def apply(self, redrive: Redrive) -> int:
        """Act on each page before the next is read, and return how many messages were taken."""
        if self._offsets is not None and not self._scan.filter:
            for partition, offsets in self._offsets.items():
                await self.take(redrive, partition, offsets)
        else:
            async for partition, offsets in self._found():
                await self.take(redrive, partition, offsets)
                if redrive.at_limit:
                    break
        return redrive.result()

    async def take(self, redrive: Redrive, partition: int, offsets: list[int]) -> None:
        """Act on these ascending offsets."""
        done = 0
        while done < len(offsets) and not redrive.at_limit:
            response = await redrive.step(self._request_for(partition, offsets[done : done + REQUEST_OFFSETS]))
            done = bisect_left(offsets, response.next_offset)
            if response.moved:
                self.last[partition] = response.next_offset - 1

    def _request_for(self, partition: int, offsets: list[int]) -> pb.RedriveQueueRequest:
        request = copy(self._request)
        request.partition = partition
        request.selection.CopyFrom(pb.Selection(queue_id=self._queue.queue.queue_id, offsets=offsets))
        request.selection.spare_retrying = self._spares_retrying
        return request

    async def _found(self) -> AsyncIterator[tuple[int, list[int]]]:
        queue, scan = self._queue, self._scan
        if self._offsets is None:  # all ends first: a redriven message may die again into another partition
            ends = [await end_of(queue, partition, scan) for partition in range(queue.partitions)]
            readers = {partition: pages(queue, partition, scan, end=end) for partition, end in enumerate(ends)}
        else:
            readers = {partition: pages_at(queue, partition, scan, some) for partition, some in self._offsets.items()}
        for partition, reader in readers.items():
            async for page in reader:
                yield partition, [record.offset for record in scan.matching(page) if self.can_take(record)]

    def can_take(self, record: Record) -> bool:
        """Whether a node would act on this peeked message."""
        request, status = self._request, record.state and record.state.status
        if status == "running" or (status == "dying" and not request.discard):
            return False
        if status == "retrying" and self._spares_retrying:
            return False
        if not request.single:
            return (DEAD_QUEUE, request.queue.encode()) in record.headers
        named = self._offsets is not None
        return request.discard or named or any(name in (DEAD_QUEUE, "x-death") for name, _ in record.headers)
