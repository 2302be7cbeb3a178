"""Every call of a port has a tab in its ledger. A request is parsed when there is room, and after its items were
counted; an answer is held until gRPC has written it."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from traceback import clear_frames
from typing import Any, Final
from urllib.parse import unquote

import grpc
from google.protobuf.message import DecodeError, Message

from quorumlog.node.broker.ledger import COPIES, ITEM_BYTES, NO_ROOM_RETRY_MS, UNLIMITED, Ledger, Tab, no_room
from quorumlog.node.clock import SystemClock
from quorumlog.node.rpc.answers import fail
from quorumlog.node.rpc.pace import Pace
from quorumlog.proto import client_pb2
from quorumlog.proto.errors import make_error
from quorumlog.proto.items import count_items

CURRENT_TAB: Final = ContextVar("tab", default=UNLIMITED)
"""That of the call which is being served."""
_CURRENT_PACE: Final[ContextVar[Pace | None]] = ContextVar("pace", default=None)


@contextmanager
def working() -> Iterator[None]:
    """Around what the loop does for a request without waiting."""
    if (pace := _CURRENT_PACE.get()) is None:
        yield
        return
    began = pace.clock.now()
    try:
        yield
    finally:
        pace.on_worked(CURRENT_TAB.get().account, began)


class Meter(grpc.aio.ServerInterceptor):
    """Serves all calls as streams of bytes, which is the same on the wire: of a unary call gRPC would tell nothing
    until it has read and parsed the request."""

    def __init__(self, ledger: Ledger, *, size_bytes_max: int, items_max: int) -> None:
        self._ledger = ledger
        self.size_bytes_max = size_bytes_max
        self.items_max = items_max
        self.pace = Pace(SystemClock())
        logging.getLogger("grpc._cython.cygrpc").addFilter(_is_news)

    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        """See grpc.aio."""
        handler = await continuation(details)
        if handler is not None and handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(partial(self._serve, handler))
        return grpc.stream_unary_rpc_method_handler(partial(self._serve, handler))

    async def _serve(self, handler: Any, _: object, context: Any) -> bytes | None:
        tab = self._ledger.open(unquote(context.peer().partition(":")[2]))
        task = asyncio.current_task()
        assert task is not None
        task.add_done_callback(lambda _: tab.close())  # gRPC writes the last answer in this task
        CURRENT_TAB.set(tab)
        _CURRENT_PACE.set(self.pace)
        if handler is None:
            await context.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
        if not tab.has_room:
            await fail(context, no_room())
        try:
            return await _MeteredCall(self, handler, context, tab).serve()
        except (grpc.aio.BaseError, asyncio.CancelledError) as error:
            # gRPC keeps it in a cycle, and with its frames the request, until the next collection of garbage.
            clear_frames(error.__traceback__)
            raise


class _MeteredCall:
    """The context that a service gets."""

    def __init__(self, meter: Meter, handler: Any, context: Any, tab: Tab) -> None:
        self._meter = meter
        self._handler = handler
        self._context = context
        self._tab = tab

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def serve(self) -> bytes | None:
        handler = self._handler
        if inspect.isasyncgenfunction(handler.stream_stream):
            async for response in handler.stream_stream(self._requests(), self):
                await self.write(response)
        elif handler.stream_stream is not None:
            await handler.stream_stream(None, self)
        elif (request := await self.read()) is grpc.aio.EOF:
            await fail(self._context, make_error(client_pb2.INVALID_REQUEST, "the call has ended without a request"))
        elif handler.unary_stream is not None:
            await handler.unary_stream(request, self)
        else:
            answer: bytes = handler.response_serializer(await handler.unary_unary(request, self))
            self._tab.hold(len(answer))
            return answer
        return None

    async def _requests(self) -> AsyncIterator[object]:
        while (request := await self.read()) is not grpc.aio.EOF:
            yield request

    async def read(self) -> Any:
        data, tab, meter = await self._context.read(), self._tab, self._meter
        if data is grpc.aio.EOF:
            return data
        parse = self._handler.request_deserializer
        if tab.trusted:
            tab.account.on_read(len(data))  # its connection may outlast the stream
            return parse(data)
        if len(data) > meter.size_bytes_max:
            message = f"a request of {len(data)} bytes; {meter.size_bytes_max} are allowed"
            await fail(self._context, _invalid(message, "this port is for nodes: connect to client_address"))
        tab.release(tab.request_bytes)
        while not tab.has_room or meter.pace.is_paused(tab.account):
            if tab.account.hung_up:
                raise asyncio.CancelledError  # as gRPC is about to
            await asyncio.sleep(NO_ROOM_RETRY_MS / 1000)  # waking all who wait at each release would cost more
        tab.account.on_read(len(data))
        with working():
            request = self._parse(parse.__self__, data)
        if isinstance(request, client_pb2.Error):
            if self._handler.request_streaming:
                request.outcome = client_pb2.OUTCOME_UNKNOWN  # of what came before it
            await fail(self._context, request)
        return request

    def _parse(self, kind: type[Message], data: bytes) -> Message:
        """The request, or the Error that refuses it."""
        name, items_max = kind.DESCRIPTOR.name, self._meter.items_max
        try:
            items = count_items(kind.DESCRIPTOR, data, items_max)
            if items > items_max:
                return _invalid(
                    f"a {name} has more than {items_max} batches, rows, partitions or names",
                    "send several smaller ones, or raise request_items_max of the node",
                )
            self._tab.request_bytes = COPIES * len(data) + items * ITEM_BYTES
            self._tab.hold(self._tab.request_bytes)
            return kind.FromString(data)
        except (ValueError, DecodeError) as error:
            return _invalid(f"what was sent is no {name}: {error}", "encode it as the contract says")

    async def write(self, response: object) -> None:
        data = self._handler.response_serializer(response)
        self._tab.hold(COPIES * len(data))
        await self._context.write(data)
        self._tab.release(COPIES * len(data))


def _is_news(record: logging.LogRecord) -> bool:
    """gRPC logs a traceback for each answer whose caller has gone meanwhile."""
    return not str(record.msg).startswith("ExecuteBatchError")


def _invalid(message: str, hint: str) -> client_pb2.Error:
    return make_error(client_pb2.INVALID_REQUEST, message, hint=hint)
