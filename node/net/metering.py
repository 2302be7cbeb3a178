"""Each RPC reserves memory from its listener's pool. A request is parsed only while the pool has capacity, and after
its items were counted; a response stays reserved until gRPC has written it."""

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from traceback import clear_frames
from typing import Any, Final, NoReturn, Protocol, cast, override
from urllib.parse import unquote

import grpc
from google.protobuf.message import DecodeError, Message

from quorumlog.node.broker.core.resources.request_memory import (
    COPIES,
    ITEM_BYTES,
    NO_ROOM_RETRY_MS,
    UNLIMITED,
    MemoryPool,
    Reservation,
    no_room,
)
from quorumlog.node.net.grpc_errors import RETRY_BY_STATUS, Context, fail
from quorumlog.node.net.throttle import LARGE_COMMIT_BYTES, CostThrottle
from quorumlog.proto import client_pb2, messaging_pb2
from quorumlog.proto.errors import make_error
from quorumlog.proto.items import count_items

CURRENT_RESERVATION: Final = ContextVar("reservation", default=UNLIMITED)
"""The memory reservation of the current call."""

_MESSAGING: Final = f"/{messaging_pb2.DESCRIPTOR.package}."
_COMMITS: Final = (client_pb2.GroupRequest, client_pb2.CommitOffsetsRequest)
_ABORTED: Final = "internal error"
"""Tells the cancellation of a call whose work has raised from a cancellation by its client."""


class CallListener(Protocol):
    """Sees what passes through a port. `method` is empty for one that is not served."""

    def on_request(self, request: Message) -> None:
        """A request was parsed."""

    def on_response(self, method: str, context: Context, response: Message) -> None:
        """A response is about to be sent."""

    def on_abort(self, method: str, context: Context, code: grpc.StatusCode, text: str, metadata: Any) -> None:
        """A call is about to fail."""


class Meter(grpc.aio.ServerInterceptor):
    """Serves all calls as streams of bytes, which is the same on the wire: gRPC would not report a unary call until it
    has read and parsed the request.
    """

    def __init__(
        self,
        pool: MemoryPool,
        throttle: CostThrottle,
        *,
        size_bytes_max: int,
        items_max: int,
        listener: CallListener | None = None,
        count_bug: Callable[[], None] = lambda: None,
    ) -> None:
        self._count_bug = count_bug
        self.listener = listener
        self._pool = pool
        self.size_bytes_max = size_bytes_max
        self.items_max = items_max
        self.throttle = throttle
        logging.getLogger("grpc._cython.cygrpc").addFilter(_is_worth_logging)

    @override
    async def intercept_service(
        self, continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]], details: grpc.HandlerCallDetails
    ) -> Any:
        """See grpc.aio."""
        handler = await continuation(details)
        serve = partial(self._serve, handler, "" if handler is None else details.method)
        if handler is not None and handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(serve)
        return grpc.stream_unary_rpc_method_handler(serve)

    async def _serve(self, handler: Any, method: str, _: object, context: Any) -> bytes | None:
        reservation = self._pool.open(unquote(context.peer().partition(":")[2]))
        task = asyncio.current_task()
        assert task is not None
        task.add_done_callback(lambda _: reservation.close())  # gRPC writes the last answer in this task
        CURRENT_RESERVATION.set(reservation)
        RETRY_BY_STATUS.set(method.startswith(_MESSAGING))
        call = _MeteredCall(self, handler, method, context, reservation)
        if handler is None:
            await call.abort(grpc.StatusCode.UNIMPLEMENTED, "Method not found!")
        if not reservation.has_room:
            await fail(cast("Context", call), no_room())
        reservation.abort = partial(task.get_loop().call_soon, task.cancel, _ABORTED)
        try:
            return await call.serve()
        except (grpc.aio.BaseError, asyncio.CancelledError) as error:
            if error.args == (_ABORTED,):
                await fail(cast("Context", call), make_error(client_pb2.UNKNOWN, f"internal error in {method}"))
            # In a reference cycle it would keep its frames, and so the request, until the next garbage collection.
            clear_frames(error.__traceback__)
            raise
        except Exception:
            self._count_bug()  # gRPC logs it, and fails the call
            raise


class _MeteredCall:
    """The context that a service gets."""

    def __init__(self, meter: Meter, handler: Any, method: str, context: Any, reservation: Reservation) -> None:
        self._meter = meter
        self._handler = handler
        self._method = method
        self._context = context
        self._reservation = reservation
        self._first_write: asyncio.Event | None = None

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
            await self._fail(make_error(client_pb2.INVALID_REQUEST, "the call has ended without a request"))
        elif handler.unary_stream is not None:
            await handler.unary_stream(request, self)
        else:
            answer = self._serialize(await handler.unary_unary(request, self))
            self._reservation.hold(len(answer))
            self._reservation.account.sent_bytes += len(answer)
            return answer
        return None

    async def _requests(self) -> AsyncIterator[object]:
        while (request := await self.read()) is not grpc.aio.EOF:
            yield request

    async def read(self) -> Any:
        data = await self._context.read()
        reservation = self._reservation
        meter = self._meter
        if data is grpc.aio.EOF:
            return data
        parse = self._handler.request_deserializer
        if len(data) > meter.size_bytes_max:
            message = f"a request of {len(data)} bytes; {meter.size_bytes_max} are allowed"
            await self._fail(_invalid(message, "this port is for nodes: connect to client_address"))
        reservation.release(reservation.request_bytes)
        throttle = meter.throttle
        is_costly = len(data) >= LARGE_COMMIT_BYTES and parse.__self__ in _COMMITS
        while not reservation.has_room or throttle.is_paused(reservation.account) or (is_costly and throttle.pauses):
            if reservation.account.hung_up:
                raise asyncio.CancelledError  # as gRPC is about to
            await asyncio.sleep(NO_ROOM_RETRY_MS / 1000)  # waking all who wait at each release would cost more
        reservation.account.on_read(len(data))
        began = throttle.clock.now()
        request = self._parse(parse.__self__, data)
        throttle.on_worked(reservation.account, began)
        if isinstance(request, client_pb2.Error):
            if self._handler.request_streaming:
                request.outcome = client_pb2.OUTCOME_UNKNOWN  # earlier requests may have taken effect
            await self._fail(request)
        if meter.listener is not None:
            meter.listener.on_request(request)
        return request

    def _parse(self, kind: type[Message], data: bytes) -> Message:
        """The request, or the Error that refuses it."""
        name = kind.DESCRIPTOR.name
        items_max = self._meter.items_max
        try:
            items = count_items(kind.DESCRIPTOR, data, items_max)
            if items > items_max:
                return _invalid(
                    f"a {name} has more than {items_max} batches, rows, partitions or names",
                    "send several smaller ones, or raise request_items_max of the node",
                )
            self._reservation.request_bytes = COPIES * len(data) + items * ITEM_BYTES
            self._reservation.hold(self._reservation.request_bytes)
            return kind.FromString(data)
        except (ValueError, DecodeError) as error:
            file = kind.DESCRIPTOR.file.name.rpartition("/")[2]
            return _invalid(f"the request is not a valid {name}: {error}", f"encode it as defined in {file}")

    def _serialize(self, response: Message) -> bytes:
        if (listener := self._meter.listener) is not None:
            listener.on_response(self._method, self._context, response)
        data: bytes = self._handler.response_serializer(response)
        return data

    async def write(self, response: Message) -> None:
        data = self._serialize(response)
        self._reservation.hold(COPIES * len(data))
        self._reservation.account.sent_bytes += len(data)
        if self._first_write is None:
            self._first_write = asyncio.Event()
        try:
            await self._context.write(data)
        finally:
            self._first_write.set()
        self._reservation.release(COPIES * len(data))

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Any = ()) -> None:
        if (listener := self._meter.listener) is not None:
            listener.on_abort(self._method, self._context, code, details, trailing_metadata)
        # During the first write grpc.aio would send the headers again, fail, and never send the status.
        if self._first_write is not None:
            await self._first_write.wait()
        await self._context.abort(code, details, trailing_metadata=trailing_metadata)

    async def _fail(self, error: client_pb2.Error) -> NoReturn:
        await fail(cast("Context", self), error)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """gRPC logs a traceback for each answer whose caller has gone meanwhile."""
    return not str(record.msg).startswith("ExecuteBatchError")


def _invalid(message: str, hint: str) -> client_pb2.Error:
    return make_error(client_pb2.INVALID_REQUEST, message, hint=hint)
