"""Decides topology requests on the leader of `__cluster`, one at a time."""

from __future__ import annotations

from quorumlog.node.amqp.decisions import decide
from quorumlog.node.amqp.errors import AmqpError, Code
from quorumlog.node.broker.core.cluster.metadata_group import Outcome
from quorumlog.node.broker.core.cluster.serial_queue import SerialQueue
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.registry import AdminReply
from quorumlog.node.metadata.queues import PlaceTopic, deleted_by
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import AmqpRequest, AmqpResponse, ClusterCommand
from quorumlog.proto.peer_pb2 import AdminRequest


class TopologyAdmin:
    """The receiving end of `Cluster.change`."""

    def __init__(self, context: BrokerContext, place: PlaceTopic) -> None:
        self._catalogue = context.catalogue
        self._metadata = context.cluster
        self._registry = context.registry
        self._place = place
        self._turns = SerialQueue(lambda: context.cluster.takes_requests)
        context.registry.admin_requests[AdminRequest.AMQP] = self._on_forwarded

    def _on_forwarded(self, forwarded: AdminRequest, done: AdminReply) -> None:
        def take(refusal: pb.Error | None) -> None:
            if refusal is None:
                self._turns.take(self._decide, request, done)
            else:
                done(AmqpResponse(reply_code=Code.PRECONDITION_FAILED, error=refusal).SerializeToString())

        request, deleted = AmqpRequest.FromString(forwarded.request), []
        for queue in request.delete_queues.queues:
            deleted += deleted_by(self._catalogue, pb.DeleteQueueRequest(name=queue.stored_as, queue_id=queue.queue_id))
        self._registry.before_queue_deletion(deleted, take)

    def _decide(self, request: AmqpRequest, done: AdminReply) -> None:
        if not self._metadata.takes_requests:
            done(None)
            return
        response, change = AmqpResponse(), None
        try:
            change = decide(self._catalogue, request, self._place)
        except AmqpError as error:
            response.reply_code, response.error.message = error.code, error.message

        def answer(valid: bool) -> None:
            response.index = self._metadata.applied
            done(response.SerializeToString() if valid else None)

        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, pb.Error) and outcome.code == pb.NOT_YET_AVAILABLE:
                self._decide(request, done)  # the catalogue has changed meanwhile
            else:
                answer(not isinstance(outcome, pb.Error))

        if change is None:  # a deposed leader must not answer from its old catalogue
            self._metadata.refuse(response.error, lambda error: answer(not error.retriable))
        else:
            self._metadata.propose(ClusterCommand(change_amqp=change), on_outcome)
