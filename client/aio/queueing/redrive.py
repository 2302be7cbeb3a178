"""Paces a redrive. The leaders of the dead-letter queue move the messages, one batch per call."""

import asyncio
import math

from quorumlog.aio.cluster import ATTEMPT_SECONDS, Cluster, Deadline
from quorumlog.aio.queueing.queue_calls import RemoteQueue
from quorumlog.aio.queueing.scan import OnProgress
from quorumlog.core.arguments import COUNT_MAX
from quorumlog.core.consumer.positions import PARTITION_MAX
from quorumlog.errors import InvalidRequest, NotAuthorized, QuorumlogError, from_wire
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import RECORD_ERRORS
from quorumlog.records import ScanProgress
from quorumlog.util.clock import monotonic

CALLS_PER_SECOND = 10


async def find_dead_letters(
    cluster: Cluster, name: str, to: str, deadline: Deadline, *, or_itself: bool
) -> RemoteQueue:
    """Look up the dead-letter queue of `name`, `or_itself` if it has none. A refusal names all that is lacking."""
    try:
        origin = await RemoteQueue.find(cluster, name, deadline)
        if not origin.queue.policy.dead_letters:
            if or_itself:
                return origin
            hint = (
                "name the queue whose messages died, not its dead-letter queue; after an AMQP dead-letter exchange, "
                "name the queue that holds them, with --to QUEUE and a filter, such as --header x-death"
            )
            raise InvalidRequest(f"queue {name!r} has no dead-letter queue", hint=hint)
        return await RemoteQueue.find(cluster, origin.queue.policy.dead_letters, deadline)
    except NotAuthorized as error:
        raise await _refusal(cluster, name, to, deadline) or error from None


async def _refusal(cluster: Cluster, name: str, to: str, deadline: Deadline) -> NotAuthorized | None:
    """A node checks all permissions first. No queue has this partition, so nothing moves even if they suffice."""
    request = pb.RedriveQueueRequest(queue=name, partition=PARTITION_MAX, to=to)
    seconds = ATTEMPT_SECONDS if (left := deadline.left()) is None else min(left, ATTEMPT_SECONDS)
    try:
        await cluster.ask_anyone(lambda node, t: node.queues.RedriveQueue(request, timeout=t), seconds)
    except QuorumlogError as error:
        if isinstance(error, NotAuthorized):
            return error
    return None


class Redrive:
    """Paces and counts the calls that take messages out of `dead`. `timeout` limits each."""

    def __init__(
        self, dead: RemoteQueue, timeout: float | None, limit: float = math.inf, rate: float = math.inf
    ) -> None:
        self._dead, self._timeout, self._limit, self._rate = dead, timeout, limit, rate
        self._moved, self._gone, self._next_at = 0, 0, monotonic()
        self._refusal: pb.Error | None = None

    @property
    def at_limit(self) -> bool:
        return self._moved >= self._limit

    async def step(self, request: pb.RedriveQueueRequest) -> pb.RedriveQueueResponse:
        """Move one batch."""
        await asyncio.sleep(max(0.0, self._next_at - monotonic()))
        request.max_messages = math.ceil(min(COUNT_MAX, self._limit - self._moved, self._rate / CALLS_PER_SECOND))
        began = monotonic()
        response = await self._dead.redrive(request, Deadline(self._timeout))
        self._moved, self._gone = self._moved + response.moved, self._gone + response.gone
        self._next_at = began + response.moved / self._rate
        if response.failure.code in RECORD_ERRORS:
            self._refusal = self._refusal or response.failure
        elif response.HasField("failure"):
            raise self._incomplete(response.failure, discard=request.discard)
        return response

    async def move_all(self, name: str, to: str, progress: OnProgress | None) -> int:
        """Move the dead letters that queue `name` has now, and return their number."""
        for partition in range(self._dead.partitions):
            request = pb.RedriveQueueRequest(queue=name, partition=partition, to=to)
            while not self.at_limit:
                response = await self.step(request)
                if progress is not None:
                    progress(ScanProgress(self._moved + self._gone, self._moved, 0))
                request.offset, request.end_offset = response.next_offset, response.end_offset
                if request.offset >= request.end_offset:
                    break
        return self.result()

    def result(self) -> int:
        """Return how many were moved, or raise why some were not."""
        if self._refusal is not None:
            raise self._incomplete(self._refusal)
        if self._gone:
            raise InvalidRequest(
                f"{self._moved} dead letters were redriven, but not {self._gone}: retention has deleted their original "
                "records, or their queue or group was reset or created again",
                hint="send copies of those with to=TOPIC, or --to TOPIC; every reader of that topic gets them",
            )
        return self._moved

    def _incomplete(self, failure: pb.Error, *, discard: bool = False) -> Exception:
        done = "messages purged" if discard else "dead letters redriven"
        failure.message += f"; {done}: {self._moved}, the rest stays in {self._dead.queue.name!r}"
        return from_wire(failure)
