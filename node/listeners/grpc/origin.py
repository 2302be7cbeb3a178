"""Where a gRPC call comes from: the inner port, the external port, or a visitor of a console."""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, override
from urllib.parse import unquote

import grpc

from quorumlog.common.addresses import host_of
from quorumlog.node.api.host import ApiHost
from quorumlog.node.config.listeners import CLIENT_EXTERNAL
from quorumlog.node.listeners.grpc.external import for_external_client
from quorumlog.node.net.grpc_errors import REWRITE_ERROR, Context
from quorumlog.node.security.visitors import VISITOR_METADATA_KEY, ConsoleKeys, Origin

Continuation = Callable[[grpc.HandlerCallDetails], Awaitable[Any]]

_ORIGIN: Final[ContextVar[Origin | None]] = ContextVar("origin", default=None)


def origin_of(peer: str) -> Origin:
    """The origin of the current call. `peer` is gRPC's name for its client, such as ipv4:10.0.0.1:5000."""
    return _ORIGIN.get() or Origin("grpc", _host_of(peer))


def _host_of(peer: str) -> str:
    return host_of(unquote(peer.partition(":")[2]))


def preceded_by(prepare: Callable[[Context], Awaitable[None]], handler: Any) -> Any:
    """A handler that first runs `prepare`, in the task of the call."""
    kind = next(kind for kind in ("unary_unary", "stream_stream", "unary_stream") if getattr(handler, kind))

    async def serve(request: object, context: Context) -> object:
        await prepare(context)
        return await getattr(handler, kind)(request, context)

    return handler._replace(**{kind: serve})


class ExternalCalls(grpc.aio.ServerInterceptor):
    """Marks the calls of the external port, and rewrites the addresses in their responses and errors."""

    def __init__(self, host: ApiHost) -> None:
        self._rewrite: Callable[[Any], Any] = partial(for_external_client, host)

    @override
    async def intercept_service(self, continuation: Continuation, details: grpc.HandlerCallDetails) -> Any:
        """See grpc.aio."""
        if (handler := await continuation(details)) is None or not details.method.startswith("/quorumlog."):
            return handler
        rewriting = handler._replace(response_serializer=lambda one: handler.response_serializer(self._rewrite(one)))
        return preceded_by(self._mark, rewriting)

    async def _mark(self, context: Context) -> None:
        _ORIGIN.set(Origin(CLIENT_EXTERNAL.name, _host_of(context.peer())))
        REWRITE_ERROR.set(self._rewrite)


class ConsoleCalls(grpc.aio.ServerInterceptor):
    """Gives a console's call the address of its visitor. Without a console's key, the claim is ignored."""

    def __init__(self, keys: ConsoleKeys) -> None:
        self._keys = keys

    @override
    async def intercept_service(self, continuation: Continuation, details: grpc.HandlerCallDetails) -> Any:
        """See grpc.aio."""
        handler = await continuation(details)
        claim = next((str(value) for key, value in details.invocation_metadata if key == VISITOR_METADATA_KEY), None)
        if claim is None or handler is None or not details.method.startswith("/quorumlog."):
            return handler

        async def mark(_: Context) -> None:
            _ORIGIN.set(self._keys.visitor(claim))

        return preceded_by(mark, handler)
