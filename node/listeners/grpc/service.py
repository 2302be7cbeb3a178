"""What the gRPC services share: unary calls into the API, and the response queue of a stream."""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Final

from google.protobuf.message import Message

from quorumlog.node.api.client_api import Cancel, ClientApi
from quorumlog.node.api.context import ITEM_BYTES, RequestContext, RequestRejected
from quorumlog.node.api.quotas import admit_connection, limiter_of
from quorumlog.node.clock import SystemClock
from quorumlog.node.listeners.grpc.login import CURRENT_LOGIN
from quorumlog.node.listeners.grpc.origin import origin_of
from quorumlog.node.listeners.grpc.throttling import admit_unary, charge_response
from quorumlog.node.net.access import certified_name
from quorumlog.node.net.grpc_errors import Context, fail, unknown_fields
from quorumlog.node.net.metering import CURRENT_RESERVATION
from quorumlog.proto import client_pb2
from quorumlog.proto.errors import make_error

log = logging.getLogger(__name__)

CLOCK: Final = SystemClock()
STREAM_QUEUE_MAX: Final = 4096
"""Answers of one stream waiting to be written; beyond it the stream is not read."""

_TO_CHANGE_LIMITS: Final = (
    client_pb2.HelloRequest,
    client_pb2.MetadataRequest,
    client_pb2.StatusRequest,
    client_pb2.WhoAmIRequest,
    client_pb2.DescribeQuotasRequest,
    client_pb2.AlterQuotasRequest,
)
"""An administrator may make these calls beyond its own limit on connections, or that limit could lock it out."""

type ApiMethod[RequestT, ResponseT] = Callable[[RequestContext, RequestT, Callable[[ResponseT], None]], Cancel | None]


class ClientService:
    """A gRPC servicer. Its streams are read and written through the context."""

    def __init__(self, api: ClientApi) -> None:
        self.api = api

    def add_unary[RequestT: Message, ResponseT: Message](
        self, name: str, method: ApiMethod[RequestT, ResponseT]
    ) -> None:
        """Serve the call `name` with an API method."""

        async def serve(request: RequestT, context: Context) -> ResponseT:
            return await self.unary(request, context, method)

        setattr(self, name, serve)

    async def unary[RequestT: Message, ResponseT: Message](
        self,
        request: RequestT,
        context: Context,
        method: ApiMethod[RequestT, ResponseT],
        caller: RequestContext | None = None,
    ) -> ResponseT:
        """Call an API method and wait for its response; an error of the whole call becomes its status."""
        await reject_unknown_fields(request, context)
        caller = caller or await _admitted_caller(self.api, context, request)
        limiter = limiter_of(self.api, caller.principal)
        if limiter is not None and (throttled := await admit_unary(limiter, request)) is not None:
            await fail(context, throttled)
        answer: asyncio.Future[ResponseT] = asyncio.get_running_loop().create_future()
        unanswered = [answer]  # emptied by `reply`: a handler that keeps that must not keep the response too

        def reply(response: ResponseT) -> None:
            if unanswered and not (waiting := unanswered.pop()).done():
                waiting.set_result(response)

        try:
            cancel = method(caller, request, reply)
        except RequestRejected as rejected:
            await fail(context, rejected.error)
        except Exception:
            name = type(request).__name__
            log.exception("internal error while handling %s", name)
            self.api.count_bug()
            message = f"internal error on node {self.api.host.node_id} while handling {name}"
            await fail(context, make_error(client_pb2.UNKNOWN, message))
        try:
            response = await answer
        except asyncio.CancelledError:
            if cancel is not None:
                cancel()
            raise
        if limiter is not None:
            charge_response(limiter, request, response)
        return await checked(response, context)


def caller_of(context: Context) -> RequestContext:
    """The API context of the gRPC call that is being served."""
    listener, host = origin_of(context.peer())
    if (user := CURRENT_LOGIN.get()) is not None:
        return RequestContext(listener, user.principal, CURRENT_RESERVATION.get(), host, user.login, user.token)
    return RequestContext(listener, certified_name(context), CURRENT_RESERVATION.get(), host)


def metadata_value(context: Context, name: str) -> str:
    """The first value that the call's metadata has under this name; empty if it has none."""
    return next((str(value) for key, value in context.invocation_metadata() or () if key == name), "")


async def _admitted_caller(api: ClientApi, context: Context, request: Message | None) -> RequestContext:
    caller = caller_of(context)
    error = admit_connection(api, caller)
    if error is not None and not (isinstance(request, _TO_CHANGE_LIMITS) and api.access.allows(caller, "alter_quotas")):
        caller.reservation.account.over_limit = not caller.reservation.account.user
        await fail(context, error)
    connection = api.connections.of_grpc(caller, CLOCK)
    if isinstance(request, client_pb2.HelloRequest):
        connection.on_hello(request)
    return caller


@asynccontextmanager
async def api_call(api: ClientApi, context: Context, request: Message | None = None) -> AsyncIterator[RequestContext]:
    """Give the caller's context, and turn a rejection by the API into the status of the call."""
    try:
        yield await _admitted_caller(api, context, request)
    except RequestRejected as rejected:
        await fail(context, rejected.error)


async def reject_unknown_fields(request: Message, context: Context) -> None:
    """Fail the call if the request has a field of a newer release."""
    if (error := unknown_fields(request)) is not None:
        await fail(context, error)


async def checked[ResponseT: Message](response: ResponseT, context: Context) -> ResponseT:
    """Return the response, or fail the call if the response has a top-level error."""
    if "error" in response.DESCRIPTOR.fields_by_name and response.HasField("error"):
        await fail(context, response.error)  # type: ignore[attr-defined]  # looked up by its descriptor
    return response


class _Wakeup:
    """Wakes the one task that waits for it. It costs less than an `asyncio.Event`, most of all while nobody waits."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiter: asyncio.Future[None] | None = None

    def wait(self) -> asyncio.Future[None]:
        """Return a future that the next `wake` completes."""
        assert self._waiter is None or self._waiter.done(), "only one task may wait"
        self._waiter = self._loop.create_future()
        return self._waiter

    def wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class Outgoing:
    """Answers of a stream, written in order by one task; several may be gathered into one message by `take`."""

    def __init__(self) -> None:
        self._queue: deque[tuple[Message, int]] = deque()
        self._reservation = CURRENT_RESERVATION.get()
        self._taken_bytes = 0
        self._filled = _Wakeup()
        self._changed = _Wakeup()
        self.closing = False

    def put(self, item: Message, *, reserved: bool = False) -> None:
        """Add an answer. `reserved`: its sender holds memory for it, so it need not be serialized to be measured."""
        if not self._queue:
            self._filled.wake()
        size_bytes = ITEM_BYTES if reserved else ITEM_BYTES + item.ByteSize()
        self._reservation.hold(size_bytes)
        self._queue.append((item, size_bytes))
        self._changed.wake()

    def close(self) -> None:
        """Accept no more answers."""
        self.closing = True
        self._filled.wake()

    def __len__(self) -> int:
        return len(self._queue)

    async def take(self, count_max: int) -> list[Any]:
        """Wait for answers, and return up to `count_max`. Empty once closed and drained."""
        self._reservation.release(self._taken_bytes)
        while not self._queue and not self.closing:
            await self._filled.wait()
        self._changed.wake()
        self._taken_bytes = 0
        taken: list[Message] = []
        while self._queue and len(taken) < count_max:
            item, size_bytes = self._queue.popleft()
            taken.append(item)
            self._taken_bytes += size_bytes
        return taken

    async def changed(self) -> None:
        """Wait until an answer is put or taken. The stream's reader uses this for backpressure."""
        await self._changed.wait()


async def read_and_write(reading: Coroutine[None, None, None], writing: Coroutine[None, None, None]) -> None:
    """Run both sides of a stream until the writing has ended, which it does once its answers are closed and drained.

    An exception on either side ends the stream, which would otherwise stay open without answering.
    """
    reader = asyncio.create_task(reading)
    writer = asyncio.create_task(writing)
    try:
        await asyncio.wait((reader, writer), return_when=asyncio.FIRST_COMPLETED)
        if reader.done():
            reader.result()
        await writer
    finally:
        reader.cancel()
        writer.cancel()
