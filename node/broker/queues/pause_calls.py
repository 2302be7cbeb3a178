"""Carries a queue's pauses from one partition's leader to the others; see `queues/pauses/spread.py`."""

from collections.abc import Callable
from functools import partial
from typing import Final

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.leader_rpc import LeaderRpc
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.queues.dispatcher import Dispatcher
from quorumlog.node.queues.requests import calls
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import PauseRequest

CALL_SECONDS: Final = 5.0
RESEND_SECONDS: Final = (0.5, 1.0)
REPEAT_SECONDS: Final = 0.2
"""The wait after a call that has failed."""

type FindDispatcher = Callable[[pb.QueuePartition, Callable[[pb.Error], None]], Dispatcher | None]


class PauseCalls:
    """Both ends of a `PauseRequest`. `find` is `QueuesHandler.find`."""

    def __init__(self, context: BrokerContext, find: FindDispatcher) -> None:
        self._context = context
        self._find = find
        self._rpc = LeaderRpc(
            context,
            ("pause_request", PauseRequest),
            ("pause_answer", pb.WorkResponse),
            self._serve,
            resend_seconds=RESEND_SECONDS,
        )

    def partitions_of(self, queue: pb.Queue) -> QueuePartitions:
        return QueuePartitions(self._context, self._rpc, queue)

    def _serve(self, request: PauseRequest, reply: Callable[[pb.WorkResponse], None]) -> None:
        dispatcher = self._find(request.source, lambda error: reply(pb.WorkResponse(error=error)))
        if dispatcher is not None:
            dispatcher.guard(calls.pause, dispatcher, request.pauses, reply)


class QueuePartitions:
    """The `Partitions` of one queue."""

    def __init__(self, context: BrokerContext, rpc: LeaderRpc[PauseRequest, pb.WorkResponse], queue: pb.Queue) -> None:
        self._context = context
        self._rpc = rpc
        self._queue = queue

    def count(self) -> int:
        topic = self._context.catalogue.topic_by_id(self._queue.topic_id)
        return 0 if topic is None else len(topic.partitions)

    def refusal(self) -> pb.Error | None:
        return self._context.catalogue.require(FeatureLevel.PAUSES, "a release with a pause")  # until 0.10

    def tell(self, partition: int, pauses: list[pb.QueuePause], done: Callable[[bool], None]) -> None:
        def on_answer(answer: pb.WorkResponse) -> None:
            if answer.error.code:
                self._context.tasks.later(REPEAT_SECONDS, partial(done, False))
            else:
                done(True)

        queue = self._queue
        topic = self._context.catalogue.topic_by_id(queue.topic_id)
        assert topic is not None  # `count` has just included the partition
        source = pb.QueuePartition(queue=queue.name, queue_id=queue.queue_id, partition=partition)
        request = PauseRequest(source=source, pauses=pauses)
        self._rpc.start(topic.partitions[partition].group_id, request, CALL_SECONDS, on_answer)
