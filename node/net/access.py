"""Who may call which gRPC service. A service that was not registered with a role is refused to everybody."""

from collections.abc import Awaitable, Callable, Iterable
from enum import Enum
from typing import Any, override

import grpc

from quorumlog.node.net.grpc_errors import Context
from quorumlog.node.tls.names import node_named

type _Handler = "grpc.RpcMethodHandler[Any, Any]"


class Role(Enum):
    """The minimum role that a caller needs."""

    CLIENT = "client"
    """Any caller that has passed the handshake, with a trusted certificate if the port requires one."""
    NODE = "node"
    """A caller whose certificate names a node."""


def certified_node(context: Context) -> int | None:
    """The node that the caller's certificate names; None for a client's, and without TLS."""
    return node_named(name.decode(errors="replace") for name in context.auth_context().get("peer_dns", ()))


def certified_name(context: Context) -> str | None:
    """The common name in the caller's certificate, which may be empty; None without a certificate."""
    properties = context.auth_context()
    if "x509_pem_cert" not in properties:
        return None
    return next(iter(properties.get("x509_common_name", ())), b"").decode(errors="replace")


class RoleGuard(grpc.aio.ServerInterceptor):
    """Checks each call against the role of its service. Without TLS, only the two ports separate clients and nodes."""

    def __init__(self, *, tls: bool) -> None:
        self._tls = tls
        self._roles: dict[str, Role] = {}

    def register[ServicerT](
        self, server: Any, role: Role, add: Callable[[ServicerT, Any], None], servicer: ServicerT
    ) -> None:
        """Serve `servicer` to callers with `role`. `add` is its generated `add_..._to_server`."""
        add(servicer, added := _AddedServices())
        self._roles.update({f"/{service.service_name()}": role for service in added.services})
        server.add_generic_rpc_handlers(added.services)

    @override
    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[_Handler | None]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler | None:
        """Return what serves a call; None is answered UNIMPLEMENTED."""
        role = self._roles.get(handler_call_details.method.rpartition("/")[0])
        handler = None if role is None else await continuation(handler_call_details)
        if handler is None or role is Role.CLIENT or not self._tls:
            return handler
        return _for_nodes(handler)


class _AddedServices:
    """Takes the place of a server, to learn which services a generated function adds."""

    def __init__(self) -> None:
        self.services: list[grpc.ServiceRpcHandler] = []

    def add_generic_rpc_handlers(self, services: Iterable[grpc.ServiceRpcHandler]) -> None:
        self.services += services

    def add_registered_method_handlers(self, _service: str, _methods: object) -> None:
        """Generated code adds the same methods again in this way. Our servers take each call by one route."""


def _for_nodes(handler: _Handler) -> _Handler:
    behaviour: Any = handler.stream_stream or handler.unary_unary
    assert behaviour is not None, "peers have no calls of other shapes"

    async def guarded(request: object, context: Context) -> object:
        if certified_node(context) is None:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, "this port is for nodes: connect to client_address")
        return await behaviour(request, context)

    shaped = grpc.stream_stream_rpc_method_handler if handler.stream_stream else grpc.unary_unary_rpc_method_handler
    return shaped(guarded, handler.request_deserializer, handler.response_serializer)
