"""How telemetry learns what clients ask. While it is off there is no observer, and nothing of this runs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

import grpc

from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.handlers.produce import Reply
from quorumlog.node.clock import Clock
from quorumlog.proto import client_pb2

Handler = Callable[[Any, Any], Awaitable[Any]]


class Observer(Protocol):
    """Is called on the loop. Times are those of its clock."""

    clock: Clock

    def on_call(self, method: str, status: str, began: float) -> None:
        """A call of the client contract has ended with a status of gRPC."""

    def produce(self, broker: Broker, request: client_pb2.ProduceRequest, reply: Reply) -> list[int]:
        """Do what `ProduceHandler.produce` does, and watch."""

    def on_fetched(self, response: client_pb2.FetchResponse) -> None:
        """Records are about to be sent to a reader."""


class CallWatch(grpc.aio.ServerInterceptor):
    """Tells of each call of the client contract. Names that callers make up have no handler, and are not told."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer

    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        """See grpc.aio."""
        handler = await continuation(details)
        method = details.method.removeprefix("/")
        if handler is None or not method.startswith(client_pb2.DESCRIPTOR.package):
            return handler
        codecs = handler.request_deserializer, handler.response_serializer
        if handler.stream_stream is not None:
            return grpc.stream_stream_rpc_method_handler(self._watched(method, handler.stream_stream), *codecs)
        return grpc.unary_unary_rpc_method_handler(self._watched(method, handler.unary_unary), *codecs)

    def _watched(self, method: str, serve: Handler) -> Handler:
        async def watched(request: object, context: Any) -> object:
            began, status = self._observer.clock.now(), grpc.StatusCode.OK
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
