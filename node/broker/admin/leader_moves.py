"""Moves a partition's leader for an operator, so that it stays there.

The balancer returns leadership to the first replica of the target assignment. So the target is put first in the
cluster metadata, and then leadership is transferred. That outlasts restarts and every change of a leader.
"""

from copy import copy
from functools import partial

from quorumlog.node.broker.admin.forwarding import encoding, forward
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.broker.core.registry import AdminReply
from quorumlog.node.broker.leadership.transfers import Reply, Transfers
from quorumlog.node.metadata.changes import Decision
from quorumlog.node.metadata.placing import reassigning
from quorumlog.node.util.tasks import Callback, uninterrupted
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.peer_pb2 import AdminRequest


class LeaderMoves:
    """Handles TransferLeadership on a partition's leader, and its change of the metadata on that of `__cluster`."""

    def __init__(self, context: BrokerContext, transfers: Transfers) -> None:
        self._context = context
        self._transfers = transfers
        context.registry.admin_requests[AdminRequest.PREFER_LEADER] = self._on_forwarded

    def move(self, request: pb.TransferLeadershipRequest, reply: Reply) -> None:
        """Transfer leadership. With `prefer`, make the target the preferred leader too."""
        if request.prefer:
            self._context.tasks.answer(pb.TransferLeadershipResponse, self._prefer_and_transfer(request), reply)
        else:
            self._transfers.transfer(request, reply)

    async def _prefer_and_transfer(self, request: pb.TransferLeadershipRequest) -> pb.TransferLeadershipResponse:
        # A target that cannot lead now must not be preferred: the balancer would make the refused move later.
        trial = copy(request)
        trial.validate_only = True
        if (response := await self._transfer(trial)).HasField("error"):
            return response
        forwarded = AdminRequest(kind=AdminRequest.PREFER_LEADER, request=request.SerializeToString())
        if (response := await forward(self._context, forwarded, pb.TransferLeadershipResponse)).HasField("error"):
            return response
        return await uninterrupted(self._transfer(request))

    def _transfer(self, request: pb.TransferLeadershipRequest) -> Callback[pb.TransferLeadershipResponse]:
        return Callback(partial(self._transfers.transfer, request))

    def _on_forwarded(self, forwarded: AdminRequest, done: AdminReply) -> None:
        request = pb.TransferLeadershipRequest.FromString(forwarded.request)

        def decide(_: object) -> Decision:
            catalogue = self._context.catalogue
            plan = reassigning.prefer_leader(catalogue, request.topic, request.partition, request.to_node_id)
            if isinstance(plan, pb.Error):
                return plan
            return plan.command if plan.groups else None

        changes = self._context.changes
        changes.answer(pb.TransferLeadershipResponse, decide, encoding(done), validate_only=request.validate_only)
