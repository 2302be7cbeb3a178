"""Reports the duration and status of each gRPC call to telemetry."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, override

import grpc

from quorumlog.node.api.observer import Observer

Handler = Callable[[Any, Any], Awaitable[Any]]


class CallWatch(grpc.aio.ServerInterceptor):
    """Reports each call of the client API. Unknown methods have no handler, and are not reported."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer

    @override
    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        """See grpc.aio."""
        handler = await continuation(details)
        method = details.method.removeprefix("/")
        if handler is None or not method.startswith("quorumlog."):
            return handler
        codecs = handler.request_deserializer, handler.response_serializer
        if handler.stream_stream is not None:
            return grpc.stream_stream_rpc_method_handler(self._watched(method, handler.stream_stream), *codecs)
        return grpc.unary_unary_rpc_method_handler(self._watched(method, handler.unary_unary), *codecs)

    def _watched(self, method: str, serve: Handler) -> Handler:
        async def watched(request: object, context: Any) -> object:
            began = self._observer.clock.now()
            status = grpc.StatusCode.OK
            try:
                return await serve(request, context)
            except asyncio.CancelledError:
                status = grpc.StatusCode.CANCELLED
                raise
            except BaseException:
                status = context.code() or grpc.StatusCode.UNKNOWN
                raise
            finally:
                self._observer.on_call(method, status.name, began)

        return watched
