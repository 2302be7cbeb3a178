"""Who may call what, once TLS is on. A call without a rule is refused to everybody."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import Enum
from typing import Any, Final, TypeAlias

import grpc

from quorumlog.node.net.grpc_errors import Context
from quorumlog.node.tls.names import node_named

_Handler: TypeAlias = "grpc.RpcMethodHandler[Any, Any]"


class Role(Enum):
    """The least that a caller has to be."""

    CLIENT = "client"
    """Whoever has come through the handshake: with a certificate of an authority, where the port asks for one."""
    NODE = "node"
    """One whose certificate names a node."""


def _rules(role: Role, service: str, methods: str) -> dict[str, Role]:
    return {f"/{service}/{method}": role for method in methods.split()}


RULES: Final = {
    **_rules(Role.CLIENT, "quorumlog.v1.Log", "Hello Metadata Produce ProduceOnce Fetch Subscribe ListOffsets"),
    **_rules(Role.CLIENT, "quorumlog.v1.Log", "InitProducer"),
    **_rules(Role.CLIENT, "quorumlog.v1.Groups", "FindCoordinator GroupSession CommitOffsets FetchOffsets"),
    **_rules(Role.CLIENT, "quorumlog.v1.Groups", "ListGroups DescribeGroup DeleteGroup"),
    **_rules(Role.CLIENT, "quorumlog.v1.Queues", "CreateQueue AlterQueue DeleteQueue ListQueues DescribeQueue"),
    **_rules(Role.CLIENT, "quorumlog.v1.Queues", "Work Receive Settle PeekQueue PurgeQueue RedriveQueue"),
    **_rules(Role.CLIENT, "quorumlog.v1.Queues", "DescribeAmqp ChangeVirtualHost"),
    **_rules(Role.CLIENT, "quorumlog.v1.Admin", "CreateTopic AlterTopic DeleteTopic DescribeTopic Status"),
    **_rules(Role.CLIENT, "quorumlog.v1.Admin", "DescribeQuotas AlterQuotas"),
    **_rules(Role.CLIENT, "quorumlog.v1.Admin", "InitCluster AddNode RemoveNode DrainNode Reassign Recover"),
    **_rules(Role.CLIENT, "quorumlog.v1.Admin", "TransferLeadership AddPartitions DeleteRecords UpgradeCluster"),
    **_rules(Role.CLIENT, "quorumlog.v1.Scheduling", "Resolve ListSchedules Checks Inbox Reply"),
    **_rules(Role.CLIENT, "quorumlog.v1.Transactions", "InitTransactions AddToTransaction EndTransaction"),
    **_rules(Role.CLIENT, "quorumlog.v1.Transactions", "ListTransactions"),
    **_rules(Role.CLIENT, "quorumlog.v1.Security", "WhoAmI DescribeSecurity AlterSecurity"),
    **_rules(Role.CLIENT, "grpc.health.v1.Health", "Check List Watch"),
    **_rules(Role.CLIENT, "grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo"),
    **_rules(Role.CLIENT, "quorumlog.backup.v1.Backup", "ExportCluster Checkpoint ExportLog ImportCluster ImportLog"),
    **_rules(Role.NODE, "quorumlog.peer.v1.Peer", "Stream Identify Found"),
}


def certified_node(context: Context) -> int | None:
    """The node that the caller's certificate names; None for a client's, and without TLS."""
    return node_named(name.decode(errors="replace") for name in context.auth_context().get("peer_dns", ()))


def certified_name(context: Context) -> str | None:
    """The common name in the caller's certificate, which may be empty; None without a certificate."""
    properties = context.auth_context()
    if "x509_pem_cert" not in properties:
        return None
    return next(iter(properties.get("x509_common_name", ())), b"").decode(errors="replace")


class Guard(grpc.aio.ServerInterceptor):
    """Holds every call of a server to `RULES`."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[_Handler | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler | None:
        """Return what serves a call; None is answered UNIMPLEMENTED."""
        role = RULES.get(handler_call_details.method)
        handler = None if role is None else await continuation(handler_call_details)
        if handler is None or role is Role.CLIENT:
            return handler
        return _for_nodes(handler)


def _for_nodes(handler: _Handler) -> _Handler:
    behaviour: Any = handler.stream_stream or handler.unary_unary
    assert behaviour is not None, "peers have no calls of other shapes"

    async def guarded(request: object, context: Context) -> object:
        if certified_node(context) is None:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, "this port is for nodes: connect to client_address")
        return await behaviour(request, context)

    shaped = grpc.stream_stream_rpc_method_handler if handler.stream_stream else grpc.unary_unary_rpc_method_handler
    return shaped(guarded, handler.request_deserializer, handler.response_serializer)
