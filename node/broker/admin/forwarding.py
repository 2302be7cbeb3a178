"""Forwards topic admin requests to the leader of `__cluster`, for clients that cannot follow a redirect.

A request is resent until it is answered, perhaps to a new leader, so each one is made safe to repeat: it names the id
of the topic to create or change. The client gets its answer once this node's metadata shows the change.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from quorumlog.node.broker.admin.topics import AdminHandler
from quorumlog.node.broker.core.cluster.changes import AdminResponse, ResponseT
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.registry import AdminReply
from quorumlog.node.metadata.configs import LEVEL_9_CONFIGS
from quorumlog.node.metadata.decisions import draw_id
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.errors import make_error
from quorumlog.proto.peer_pb2 import AdminRequest

TIMEOUT_SECONDS: Final = 10.0
"""Long enough for an election."""


def forward(
    context: BrokerContext, request: AdminRequest, response_type: type[ResponseT], reply: Callable[[ResponseT], None]
) -> None:
    """Have the leader of `__cluster` make a change."""

    async def run() -> None:
        if (payload := await context.changes.request(request, TIMEOUT_SECONDS)) is None:
            message = "the leader of __cluster did not answer in time; the change may still be made"
            reply(response_type(error=make_error(pb.TIMED_OUT, message)))
        else:
            reply(response_type.FromString(payload))

    context.tasks.spawn(run())


def encoding(done: AdminReply) -> Callable[[AdminResponse], None]:
    """The leader's reply to a forwarded request. After a retriable error the request is sent again."""
    return lambda response: done(None if response.error.retriable else response.SerializeToString())


class TopicForwarder:
    """Sends and serves forwarded requests. Below feature level KAFKA a node that does not lead answers NOT_LEADER."""

    def __init__(self, context: BrokerContext, admin: AdminHandler) -> None:
        self._catalogue = context.catalogue
        self._cluster = context.cluster
        self._admin = admin
        self._context = context
        self._rng = context.rng
        for kind in (
            AdminRequest.CREATE_TOPIC,
            AdminRequest.ALTER_TOPIC,
            AdminRequest.ADD_PARTITIONS,
            AdminRequest.DELETE_TOPIC,
        ):
            context.registry.admin_requests[kind] = lambda request, done: self._handle(request, encoding(done))

    def create_topic(self, request: pb.CreateTopicRequest, reply: Callable[[pb.CreateTopicResponse], None]) -> None:
        """Create a topic."""
        forwarded = AdminRequest(
            kind=AdminRequest.CREATE_TOPIC, request=request.SerializeToString(), topic_id=draw_id(self._rng)
        )
        self._forward(forwarded, pb.CreateTopicResponse, reply)

    def alter_topic(self, request: pb.AlterTopicRequest, reply: Callable[[pb.AlterTopicResponse], None]) -> None:
        """Change a topic's configs."""
        if self._catalogue.feature_level < FeatureLevel.RELEASE_0_3:  # none is set, and the leader may not know them
            request.reset[:] = [name for name in request.reset if name not in LEVEL_9_CONFIGS]
        self._change(AdminRequest.ALTER_TOPIC, request, pb.AlterTopicResponse, reply)

    def add_partitions(
        self, request: pb.AddPartitionsRequest, reply: Callable[[pb.AddPartitionsResponse], None]
    ) -> None:
        """Raise a topic's partition count."""
        self._change(AdminRequest.ADD_PARTITIONS, request, pb.AddPartitionsResponse, reply)

    def delete_topic(self, request: pb.DeleteTopicRequest, reply: Callable[[pb.DeleteTopicResponse], None]) -> None:
        """Delete a topic."""
        self._change(AdminRequest.DELETE_TOPIC, request, pb.DeleteTopicResponse, reply)

    def _change(
        self,
        kind: AdminRequest.Kind.ValueType,
        request: pb.AlterTopicRequest | pb.AddPartitionsRequest | pb.DeleteTopicRequest,
        response_type: type[ResponseT],
        reply: Callable[[ResponseT], None],
    ) -> None:
        """Look the topic's id up first, so that a repeated request cannot hit a later topic of the same name."""

        def on_caught_up(up_to_date: bool) -> None:
            topic = self._catalogue.topic(request.name)
            if (refusal := self._context.containment.refusal()) is not None:
                reply(response_type(error=refusal))
            elif not up_to_date:
                reply(response_type(error=make_error(pb.NO_LEADER, "the leader of __cluster did not answer")))
            elif topic is None or request.topic_id not in (b"", topic.topic_id):
                reply(response_type(error=self._catalogue.no_topic(request.name)))
            else:
                request.topic_id = topic.topic_id
                self._forward(AdminRequest(kind=kind, request=request.SerializeToString()), response_type, reply)

        self._cluster.catch_up(on_caught_up, TIMEOUT_SECONDS)

    def _forward(
        self, request: AdminRequest, response_type: type[ResponseT], reply: Callable[[ResponseT], None]
    ) -> None:

        if self._catalogue.feature_level < FeatureLevel.KAFKA:
            self._handle(request, lambda response: reply(response_type.FromString(response.SerializeToString())))
        else:
            forward(self._context, request, response_type, reply)

    def _handle(self, request: AdminRequest, reply: Callable[[AdminResponse], None]) -> None:
        def on_deleted(response: pb.DeleteTopicResponse) -> None:
            # The topic existed when the client asked, so an earlier attempt may have deleted it.
            reply(pb.DeleteTopicResponse() if response.error.code == pb.UNKNOWN_TOPIC else response)

        if request.kind == AdminRequest.CREATE_TOPIC:
            self._admin.create_topic(pb.CreateTopicRequest.FromString(request.request), reply, request.topic_id)
        elif request.kind == AdminRequest.ALTER_TOPIC:
            self._admin.alter_topic(pb.AlterTopicRequest.FromString(request.request), reply)
        elif request.kind == AdminRequest.ADD_PARTITIONS:
            self._admin.add_partitions(pb.AddPartitionsRequest.FromString(request.request), reply)
        elif request.kind == AdminRequest.DELETE_TOPIC:
            self._admin.delete_topic(pb.DeleteTopicRequest.FromString(request.request), on_deleted)
