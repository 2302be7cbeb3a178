"""What the AMQP code needs of the cluster: time, current metadata, topology changes, and calls to a queue's node."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from math import inf
from typing import Final

from quorumlog.node.amqp.decisions import is_declared
from quorumlog.node.amqp.errors import AmqpError, ReplyCode, from_rejection, unavailable
from quorumlog.node.amqp.routing import Queue
from quorumlog.node.broker.consuming.locator import TIMEOUT_SECONDS, QueueLocator
from quorumlog.node.broker.core.cluster.propagation import PROPAGATION_SECONDS
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.peers.leader_calls import UNKNOWN_GROUP
from quorumlog.node.broker.core.resources.permits import Permit
from quorumlog.node.containment import RequestOwner
from quorumlog.node.util.tasks import Callback, Refused, Turns, uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import DENIALS
from quorumlog.proto.internal_pb2 import AmqpRequest, AmqpResponse
from quorumlog.proto.peer_pb2 import AdminRequest
from quorumlog.proto.relay_pb2 import Request, Response

COUNT_SECONDS: Final = 5.0
"""How long a deletion waits for its count of messages. Longer than an election."""
DECLARATIONS_MAX: Final = 32
"""How many declarations of a node's clients are with the leader of `__cluster`, which makes one change at a time."""
_DISCARDING: Final = RequestOwner("deleting transient queues")

Abandoned = Callable[[], bool]
"""Whether the client has left, and nothing that it sent depends on its request."""


def require(permit: Permit) -> None:
    """For publishing and delivery, after a wait. Raises AmqpError if the client has lost its permission meanwhile."""
    if (refusal := permit.refusal()) is not None:
        raise from_rejection(refusal)


class Cluster(QueueLocator):
    """The cluster as this node sees it."""

    def __init__(self, context: BrokerContext, process_id: int) -> None:
        super().__init__(context)
        self.process_id = process_id
        self.metadata_group = context.cluster
        self.metadata = context.metadata
        self.liveness = context.liveness
        self.drops = context.drops
        self.timers = context.timers
        self.supervisor = context.supervisor
        self.spawn = context.tasks.spawn
        self.sleep = context.tasks.sleep
        self.answer = context.tasks.answer
        self.within = context.tasks.within
        self.until = context.conditions.until
        self._changes = context.changes
        self._declarations = Turns(DECLARATIONS_MAX)
        self._places = count()
        self._answered_at = -inf
        self._to_discard: list[tuple[list[pb.AmqpQueue], Callable[[None], None]]] = []

    async def change(self, request: AmqpRequest, abandoned: Abandoned | None = None) -> None:
        """Change the topology, and wait until the live nodes route by it. Raises AmqpError.

        With `abandoned`, the request waits its turn on this node, where it can still be dropped.
        """
        if is_declared(self.catalogue.amqp, request):
            await self.metadata.try_current(since=self.clock.now() - PROPAGATION_SECONDS)
            if is_declared(self.catalogue.amqp, request):
                return
        if abandoned is None:
            await self._request(request, TIMEOUT_SECONDS)
            return
        began = self.clock.now()
        waited = await self._declarations.take(next(self._places))
        try:
            if waited and abandoned():
                raise AmqpError(ReplyCode.CONNECTION_FORCED, "the client has left")
            # The timeout is for a missing leader, not for a long line.
            await self._request(request, max(began, self._answered_at) + TIMEOUT_SECONDS - self.clock.now())
        finally:
            self._declarations.release()

    async def _request(self, request: AmqpRequest, seconds: float) -> None:
        forwarded = AdminRequest(kind=AdminRequest.AMQP, request=request.SerializeToString())
        payload = await self._changes.request(forwarded, seconds)
        if payload is None:
            raise unavailable("the cluster metadata")
        self._answered_at = self.clock.now()
        response = AmqpResponse.FromString(payload)
        if response.error.code in DENIALS:
            raise from_rejection(response.error)
        if response.reply_code:
            raise AmqpError(ReplyCode(response.reply_code), response.error.message)
        if self.metadata_group.applied < response.index:
            await uninterrupted(self.metadata.try_current(TIMEOUT_SECONDS))
        if self.metadata_group.applied < response.index:
            raise unavailable("the cluster metadata")

    async def discard(self, queues: list[pb.AmqpQueue]) -> None:
        """Delete queues that are due to go. Periodic checks repeat this if it fails."""

        def enqueue(done: Callable[[None], None]) -> None:
            self._to_discard.append((queues, done))
            if len(self._to_discard) == 1:
                self.timers.containment.run(_DISCARDING, self.spawn, self._discard_together())

        await (Callback[None](enqueue) if all(queue.node_id for queue in queues) else self._delete(queues))

    async def _discard_together(self) -> None:
        """The transient queues of a crowd that leaves go in a few changes, so that those who come do not wait."""
        batch = list(self._to_discard)
        try:
            await self._delete(list({queue.queue_id: queue for queues, _ in batch for queue in queues}.values()))
        finally:
            del self._to_discard[: len(batch)]
            for _, done in batch:
                done(None)
            if self._to_discard:
                self.later(0, lambda: self.spawn(self._discard_together()))

    async def _delete(self, queues: list[pb.AmqpQueue]) -> None:
        with suppress(AmqpError, Refused):
            await self.change(AmqpRequest(delete_queues=pb.AmqpTopology(queues=queues)))

    async def is_served(self, queue: Queue) -> bool:
        """Ask the node of a transient queue, once, whether it still has it."""
        request = Request(describe=True, source=queue.source())
        return not (await Callback[Response](partial(self.relay.call, queue.node_id, request))).work.HasField("error")

    async def count_if_possible(self, queue: Queue) -> Response | None:
        """Describe a queue for its unconditional deletion, which must also work if the queue has failed."""
        try:
            return await self.call(queue, Request(describe=True), COUNT_SECONDS)
        except AmqpError as error:
            if error.code != ReplyCode.INTERNAL_ERROR:
                raise
            return Response()

    async def call(self, queue: Queue, request: Request, seconds: float = TIMEOUT_SECONDS) -> Response | None:
        """Ask each partition, and add up the counts. None if the queue was deleted. Raises AmqpError."""
        total = Response()
        deadline = self.clock.now() + seconds

        def exists() -> bool:
            return self.routes.current(queue.definition) is not None

        for partition in range(queue.partitions):
            request.source.CopyFrom(queue.source(partition))
            found = self.router.find(queue.topic_id, "", partition)
            response = await self._calls.relayed(
                UNKNOWN_GROUP if isinstance(found, pb.Error) else found.partition.group_id,
                request,
                deadline - self.clock.now(),
                node_id=queue.node_id,
                wanted=exists,
            )
            if response.work.error.code in DENIALS:
                raise Refused(response.work.error)
            if response.work.HasField("error"):
                if not exists():
                    return None
                raise unavailable(f"queue {queue.name!r}")
            total.messages += response.messages
            total.consumers = max(total.consumers, response.consumers)
        return total
