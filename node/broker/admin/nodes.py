"""Handles requests to add, drain and remove nodes and to reassign partitions.

Decided by the leader of `__cluster`. A request is answered once the target assignment is written down; the groups move
by and by.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from quorumlog.node.broker.admin.forwarding import encoding
from quorumlog.node.broker.core.cluster.metadata_group import Outcome
from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.metadata import reassigning
from quorumlog.proto import client_pb2, internal_pb2
from quorumlog.proto.errors import make_error
from quorumlog.proto.peer_pb2 import AdminRequest

ResponseT = TypeVar(
    "ResponseT",
    client_pb2.AddNodeResponse,
    client_pb2.RemoveNodeResponse,
    client_pb2.DrainNodeResponse,
    client_pb2.ReassignResponse,
)


class NodesHandler:
    """Nodes and placements, as operators request them."""

    def __init__(self, context: BrokerContext) -> None:
        self._node_id = context.node_id
        self._catalogue = context.catalogue
        self._cluster = context.cluster
        self._liveness = context.liveness
        self._health = context.health
        context.registry.admin_requests[AdminRequest.REASSIGN] = lambda forwarded, done: self.reassign(
            client_pb2.ReassignRequest.FromString(forwarded.request), encoding(done)
        )

    def add_node(
        self,
        found: internal_pb2.NodeDescriptor,
        reply: Callable[[client_pb2.AddNodeResponse], None],
        *,
        validate_only: bool = False,
    ) -> None:
        """Admit a node that waits, as it has described itself."""
        if not self._cluster.takes_requests:
            reply(client_pb2.AddNodeResponse(error=self._cluster.not_leader()))
            return
        decision = reassigning.admit(self._catalogue, found, alive=self._is_alive(found.node_id))
        if isinstance(decision, client_pb2.Error):
            self._cluster.refuse(decision, lambda error: reply(client_pb2.AddNodeResponse(error=error)))
            return
        if decision is None or validate_only:
            reply(self._added(found))
            return
        self._write(
            internal_pb2.ClusterCommand(admit_node=decision),
            self._added(found),
            lambda: self.add_node(found, reply),
            reply,
        )

    def _added(self, found: internal_pb2.NodeDescriptor) -> client_pb2.AddNodeResponse:
        node = client_pb2.NodeInfo(
            node_id=found.node_id, address=found.client_address, host=found.host, rack=found.rack
        )
        return client_pb2.AddNodeResponse(node=node)

    def _is_alive(self, node_id: int) -> bool:
        """Whether a member of this id was heard of lately, under the incarnation that the catalogue knows."""
        return node_id == self._node_id or self._liveness.is_alive(node_id)

    def remove_node(
        self, request: client_pb2.RemoveNodeRequest, reply: Callable[[client_pb2.RemoveNodeResponse], None]
    ) -> None:
        """Take a node out for good."""
        if not self._cluster.takes_requests:
            reply(client_pb2.RemoveNodeResponse(error=self._cluster.not_leader()))
            return
        decision = reassigning.remove(self._catalogue, request.node_id)
        if isinstance(decision, client_pb2.Error):
            self._cluster.refuse(decision, lambda error: reply(client_pb2.RemoveNodeResponse(error=error)))
            return
        response = client_pb2.RemoveNodeResponse()
        if not self._cluster.has_parted_from(request.node_id):
            # The catalogue says who is to vote. Turned away now, it would be missed until the group has followed.
            message = f"node {request.node_id} cannot be removed yet: it still votes in the metadata group"
            response.error.CopyFrom(make_error(client_pb2.NOT_YET_AVAILABLE, message, hint="try again shortly"))
            reply(response)
            return
        if request.validate_only:
            reply(response)
            return
        command = internal_pb2.ClusterCommand(remove_node=decision)
        self._write(command, response, lambda: self.remove_node(request, reply), reply)

    def drain_node(
        self, request: client_pb2.DrainNodeRequest, reply: Callable[[client_pb2.DrainNodeResponse], None]
    ) -> None:
        """Empty a node, or place on it again. The answer says what will be moved."""
        if not self._cluster.takes_requests:
            reply(client_pb2.DrainNodeResponse(error=self._cluster.not_leader()))
            return
        # What moves can wait for a node that restarts, is in repair or was added a moment ago.
        unfit = self._health.gone() | self._health.full()
        decision = reassigning.drain(self._catalogue, request.node_id, end=request.end, unfit=unfit)
        if isinstance(decision, client_pb2.Error):
            self._cluster.refuse(decision, lambda error: reply(client_pb2.DrainNodeResponse(error=error)))
            return
        drain, plan = decision
        response = client_pb2.DrainNodeResponse(changes=plan.changes)
        if request.validate_only:
            reply(response)
            return
        command = internal_pb2.ClusterCommand(drain_node=drain)
        self._write(command, response, lambda: self.drain_node(request, reply), reply)

    def reassign(
        self, request: client_pb2.ReassignRequest, reply: Callable[[client_pb2.ReassignResponse], None]
    ) -> None:
        """Move partitions where they are named, or even everything out."""
        if not self._cluster.takes_requests:
            reply(client_pb2.ReassignResponse(error=self._cluster.not_leader()))
            return
        if request.placements:
            # Whoever names a node may know that it restarts just now.
            plan = reassigning.reassign(self._catalogue, request.placements, self._health.unfit())
        else:
            plan = reassigning.balance(self._catalogue, self._health.unfit_to_copy_to(), request.groups_max or None)
        if isinstance(plan, client_pb2.Error):
            self._cluster.refuse(plan, lambda error: reply(client_pb2.ReassignResponse(error=error)))
            return
        response = client_pb2.ReassignResponse(changes=plan.changes)
        if request.validate_only or not plan.groups:
            reply(response)
            return
        self._write(plan.command, response, lambda: self.reassign(request, reply), reply)

    def _write(
        self,
        command: internal_pb2.ClusterCommand,
        done: ResponseT,
        again: Callable[[], None],
        reply: Callable[[ResponseT], None],
    ) -> None:
        """Have `command` applied, then reply `done`. When the catalogue has moved on meanwhile, decide `again`."""

        def on_outcome(outcome: Outcome) -> None:
            if not isinstance(outcome, client_pb2.Error):
                reply(done)
            elif outcome.code == client_pb2.NOT_YET_AVAILABLE:
                again()
            else:
                reply(type(done)(error=outcome))

        self._cluster.propose(command, on_outcome)
