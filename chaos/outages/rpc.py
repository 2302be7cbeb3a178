"""What nodes and clients use of `grpc.aio`, on the simulated network.

It follows gRPC where that decides how long somebody waits (its documents on connectivity states, backoff and
keepalive), by the options that the shipped code gives. There is no flow control and no limit of sizes or calls, and
pings are never late.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, NoReturn, Self, override

import grpc
from grpc import ChannelConnectivity, StatusCode, aio

from quorumlog.chaos.outages.network import Connection, End, Network
from quorumlog.chaos.outages.process import this_process
from quorumlog.common.addresses import host_of, port_of
from quorumlog.node.net.options import CHANNEL_OPTIONS, PING_SECONDS

BACKOFF_FACTOR: Final = 1.6
LOOK_AGAIN_SECONDS: Final = 0.5
"""The polling interval while a handshake or ping is unanswered."""
FAIL_FAST_SECONDS: Final = 0.0005

Trailers = tuple[tuple[str, bytes], ...]
Code = Callable[[Any], Any]
"""A serializer or deserializer."""


class Rpc:
    """Simulated factories for channels, servers and connections."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.listening: dict[str, Server] = {}

    def insecure_channel(self, address: str, options: Iterable[tuple[str, int]]) -> Channel:
        """See grpc.aio."""
        return Channel(self, address, dict(options))

    def server(self, **_: object) -> Server:
        """See grpc.aio."""
        return Server(self, _GrpcioContext)

    def peer_server(self, *_: object) -> Server:
        """See PeerServer."""
        return Server(self, _Context)

    async def open_call(self, address: str, method: str, tls: None, ping_timeout_seconds: float, _: object) -> PeerCall:
        """See node/net/http2/client.py. A failure to connect shows at the first read."""
        options = dict(CHANNEL_OPTIONS)
        options["grpc.keepalive_time_ms"] = round(PING_SECONDS * 1000)
        options["grpc.http2.ping_timeout_ms"] = round(ping_timeout_seconds * 1000)
        return PeerCall(Channel(self, address, options), method)

    async def open_connection(
        self, host: str, port: int, ssl: object = None, **_: object
    ) -> tuple[None, SimpleNamespace]:
        """Replaces asyncio.open_connection for a client that only probes an address. There is no TLS."""
        while (this_process().host, host) in self.network.swallowed:  # noqa: ASYNC110 # as TCP tries again
            await asyncio.sleep(LOOK_AGAIN_SECONDS)
        if self.server_at(f"{host}:{port}") is None:
            raise ConnectionRefusedError
        if ssl is not None:
            raise ConnectionResetError
        return None, SimpleNamespace(close=lambda: None)

    def server_at(self, address: str) -> Server | None:
        """Return who listens there."""
        server = self.listening.get(address)
        return server if server is not None and server.process.alive else None


async def _completion() -> None:
    """Wait two loop iterations, the minimum for a grpc.aio read or write: a gRPC thread notifies the loop, which then
    wakes the task. Skipped if iterations take no time.
    """
    if this_process().turn_seconds:
        await asyncio.sleep(0)
        await asyncio.sleep(0)


class _Inbox:
    """Messages of one call, until it ends."""

    def __init__(self) -> None:
        self._messages: deque[bytes] = deque()
        self._news = asyncio.Event()
        self.ended = False

    def put(self, message: bytes) -> None:
        if not self.ended:
            self._messages.append(message)
            self._news.set()

    def end(self) -> None:
        self.ended = True
        self._news.set()

    async def take(self) -> bytes | None:
        while not self._messages and not self.ended:
            self._news.clear()
            await self._news.wait()
        return self._messages.popleft() if self._messages else None

    async def take_each(self, on_message: Callable[[bytes], bool]) -> None:
        while (message := await self.take()) is not None and on_message(message):
            pass


# -------------------------------------------------------------------------------------------------- client side


class Channel:
    """See grpc.aio.Channel."""

    def __init__(self, rpc: Rpc, address: str, options: dict[str, int]) -> None:
        self._rpc = rpc
        self._address = address
        self._seconds = {name.removeprefix("grpc."): value / 1000 for name, value in options.items()}
        self._process = this_process()
        self._state = ChannelConnectivity.IDLE
        self._failure = ""
        self._calls: dict[Call, None] = {}
        self._keeper: asyncio.Task[None] | None = None
        self._session: _Session | None = None

    def get_state(self) -> ChannelConnectivity:
        """See grpc.aio.Channel."""
        return self._state

    def unary_unary(
        self, method: str, request_serializer: Code, response_deserializer: Code, **_: object
    ) -> Callable[..., Awaitable[Any]]:
        """See grpc.aio.Channel."""

        async def ask(request: object, *, timeout: float, wait_for_ready: bool = False) -> Any:
            call = self._call(Call(method, request_serializer, response_deserializer, patient=wait_for_ready))
            deadline = self._process.call_later(timeout, call.fail, StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded")
            try:
                call.send(request)
                return await call.read()
            finally:
                deadline.cancel()

        return ask

    def stream_stream(
        self, method: str, request_serializer: Code, response_deserializer: Code, **_: object
    ) -> Callable[[], Call]:
        """See grpc.aio.Channel."""
        return lambda: self._call(Call(method, request_serializer, response_deserializer, patient=False))

    async def close(self) -> None:
        """See grpc.aio.Channel."""
        self.close_now()

    def close_now(self) -> None:
        """Cancel the calls and close the connection."""
        for call in list(self._calls):
            call.cancel()
        if self._keeper is not None:
            self._keeper.cancel()
        if self._session is not None:
            self._session.connection.close(self._session.connection.dialler)
        self._state = ChannelConnectivity.SHUTDOWN

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _call(self, call: Call) -> Call:
        if self._state is ChannelConnectivity.SHUTDOWN:
            raise aio.UsageError("Channel is closed.")
        self._calls[call] = None
        call.on_ended = partial(self._calls.pop, call)
        if self._session is not None:
            call.begin(self._session)
        elif self._state is ChannelConnectivity.IDLE:
            self._state = ChannelConnectivity.CONNECTING
            self._keeper = asyncio.create_task(self._keep())
        elif self._state is ChannelConnectivity.TRANSIENT_FAILURE and not call.patient:
            self._process.call_later(FAIL_FAST_SECONDS, call.fail, StatusCode.UNAVAILABLE, self._failure)
        return call

    async def _keep(self) -> None:
        """Connect, however long that takes, and close the connection when a ping has no answer."""
        pause = self._seconds["initial_reconnect_backoff_ms"]
        while isinstance(server := await self._dial(), str):
            self._state = ChannelConnectivity.TRANSIENT_FAILURE
            self._failure = server
            for call in [call for call in self._calls if not call.patient]:
                call.fail(StatusCode.UNAVAILABLE, self._failure)
            await asyncio.sleep(pause)
            pause = min(pause * BACKOFF_FACTOR, self._seconds["max_reconnect_backoff_ms"])
        self._session = server.accept(End(self._process, self._on_closed))
        self._state = ChannelConnectivity.READY
        connection = self._session.connection
        for call in self._calls:
            call.begin(self._session)
        while True:
            await asyncio.sleep(self._seconds["keepalive_time_ms"])
            if self._calls and not await self._within("http2.ping_timeout_ms", lambda: connection.answers_pings):
                connection.close(connection.dialler)

    async def _dial(self) -> Server | str:
        """Return the server that answered, or the reason for the failure."""
        network = self._rpc.network
        hosts = (self._process.host, host_of(self._address))

        def answered() -> bool:
            server = self._rpc.server_at(self._address)
            if server is not None and (server.process.stopped or not server.started):
                return False  # the kernel accepts, and that is all
            return hosts not in network.swallowed

        await asyncio.sleep(sum(network.seconds(hosts) for _ in range(4)))  # TCP's handshake, then HTTP/2's
        if not await self._within("min_reconnect_backoff_ms", answered):
            return "failed to connect to all addresses; last error: Timeout occurred"
        refused = "failed to connect to all addresses; last error: Connection refused"
        return self._rpc.server_at(self._address) or refused

    async def _within(self, option: str, happened: Callable[[], bool]) -> bool:
        for _ in range(round(self._seconds[option] / LOOK_AGAIN_SECONDS)):
            if happened():
                return True
            await asyncio.sleep(LOOK_AGAIN_SECONDS)
        return False

    def _on_closed(self) -> None:
        if self._state is ChannelConnectivity.READY:
            assert self._keeper is not None
            self._keeper.cancel()
            self._state = ChannelConnectivity.IDLE
            self._session = None
            for call in list(self._calls):
                call.fail(StatusCode.UNAVAILABLE, "Socket closed")


class Call:
    """See grpc.aio.StreamStreamCall. `patient` is gRPC's `wait_for_ready`."""

    def __init__(self, method: str, serialize: Code, deserialize: Code, *, patient: bool) -> None:
        self.method = method
        self.patient = patient
        self.inbox = _Inbox()
        self.on_ended: Callable[[], None]
        self._serialize = serialize
        self._deserialize = deserialize
        self._session: _Session | None = None
        self._unsent: list[bytes] = []
        self._error: BaseException | None = None

    def begin(self, session: _Session) -> None:
        """Start the call on a connection, and send its buffered messages."""
        self._session = session
        session.up(partial(session.open, self))
        for message in self._unsent:
            session.up(partial(session.deliver, self, message))

    def send(self, request: object) -> None:
        """Send now, or once there is a connection."""
        if self._session is None:
            self._unsent.append(self._serialize(request))
        else:
            self._session.up(partial(self._session.deliver, self, self._serialize(request)))

    async def write(self, request: object) -> None:
        """See grpc.aio."""
        if self.inbox.ended:
            raise asyncio.InvalidStateError("RPC already finished.")
        self.send(request)
        await _completion()

    async def read(self) -> Any:
        """See grpc.aio. Cancelling the read cancels the call."""
        try:
            await _completion()
            message = await self.inbox.take()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if message is None and self._error is not None:
            raise self._error
        return aio.EOF if message is None else self._deserialize(message)

    async def code(self) -> StatusCode:
        """See grpc.aio; for a call that was read to its end."""
        return StatusCode.OK

    def cancel(self) -> None:
        """See grpc.aio."""
        self._give_up(asyncio.CancelledError())

    def fail(self, code: StatusCode, details: str) -> None:
        """End it on this side."""
        self._give_up(_error(code, details))

    def _give_up(self, error: BaseException) -> None:
        if self._session is not None and not self.inbox.ended:
            self._session.up(partial(self._session.cancel, self))
        self.end(error)

    def end(self, error: BaseException | None) -> None:
        """Finish the call, with an error or normally."""
        if not self.inbox.ended:
            self._error = error
            self.inbox.end()
            self.on_ended()


class PeerCall:
    """See ClientCall."""

    writable = True

    def __init__(self, channel: Channel, method: str) -> None:
        self._call = channel.stream_stream(method, b"".join, bytes)()
        self.close = channel.close_now
        self.receive_each = self._call.inbox.take_each

    def segments(self) -> tuple[int, int]:
        """See ClientCall. TCP segments are not simulated."""
        return 0, 0

    def send(self, *parts: bytes) -> None:
        """See ClientCall."""
        if not self._call.inbox.ended:
            self._call.send(parts)

    async def drain(self) -> None:
        """See ClientCall."""

    async def receive(self) -> bytes | None:
        """See ClientCall."""
        try:
            message = await self._call.read()
        except aio.AioRpcError as error:
            raise ConnectionError(error.details()) from None
        return message if isinstance(message, bytes) else None


def _error(code: StatusCode, details: str, trailers: Trailers = ()) -> aio.AioRpcError:
    return aio.AioRpcError(code, aio.Metadata(), aio.Metadata(*trailers), details)


# ---------------------------------------------------------------------------------------------------- server side


class Server:
    """See grpc.aio.Server and PeerServer."""

    def __init__(self, rpc: Rpc, new_context: type[_Context]) -> None:
        self.new_context = new_context
        self.process = this_process()
        self.started = False
        self._rpc = rpc
        self._address = ""
        self._services: list[Any] = []
        self._sessions: list[_Session] = []

    def add_generic_rpc_handlers(self, services: Iterable[object]) -> None:
        """See grpc.aio.Server."""
        self._services.extend(services)

    def add_insecure_port(self, address: str, *_: object) -> int:
        """See grpc.aio.Server."""
        self._address = address
        self._rpc.listening[address] = self
        return port_of(address)

    listen = add_insecure_port

    async def start(self) -> None:
        """See grpc.aio.Server."""
        self.started = True

    async def stop(self, grace: float) -> None:
        """See grpc.aio.Server."""
        self.started = False
        self._rpc.listening.pop(self._address, None)
        if running := [task for session in self._sessions for _, task in session.running.values()]:
            await asyncio.wait(running, timeout=grace)
        for session in self._sessions:
            session.connection.close(session.connection.listener)

    def accept(self, dialler: End) -> _Session:
        """Take a connection."""
        self._sessions = [session for session in self._sessions if session.connection.is_open]
        self._sessions.append(_Session(self, self._rpc.network, dialler))
        return self._sessions[-1]

    def handler(self, method: str) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return what serves a method."""
        asked = SimpleNamespace(method=method)
        return next(filter(None, (service.service(asked) for service in self._services)), None)


class _Session:
    """One connection as the server has it. Only `up` is called in the process that has dialled."""

    def __init__(self, server: Server, network: Network, dialler: End) -> None:
        self.connection: Connection = network.connect(dialler, End(server.process, self._on_closed))
        self.running: dict[Call, tuple[_Inbox, asyncio.Task[None]]] = {}
        self.up = partial(self.connection.send, dialler)
        self._down = partial(self.connection.send, self.connection.listener)
        self._server = server

    def open(self, call: Call) -> None:
        handler = self._server.handler(call.method)
        if not self._server.started or handler is None:
            code = StatusCode.UNIMPLEMENTED if handler is None else StatusCode.UNAVAILABLE
            self._down(partial(call.end, _error(code, code.name)))
        elif self.connection.listener.is_open:
            inbox = _Inbox()
            context = self._server.new_context(
                handler, inbox, lambda message: self._down(partial(call.inbox.put, message))
            )
            self.running[call] = inbox, asyncio.create_task(self._serve(call, handler, context))

    async def _serve(self, call: Call, handler: Any, context: _Context) -> None:
        try:
            if handler.stream_stream is not None:
                await handler.stream_stream(None, context)
            else:
                await context.write(await handler.unary_unary(await context.read(), context))
            self._down(partial(call.end, None))
        except _Aborted as aborted:
            self._down(partial(call.end, _error(*aborted.args)))
        except Exception as error:  # noqa: BLE001 # gRPC would log it, and go on
            self._server.process.call_exception_handler({"exception": error})
        finally:
            self.running.pop(call, None)

    def deliver(self, call: Call, message: bytes) -> None:
        if call in self.running:
            self.running[call][0].put(message)

    def cancel(self, call: Call) -> None:
        if call in self.running:
            # Cancel after the task's first step. Otherwise it would never run, although the request was sent.
            self._server.process.call_soon(self.running.pop(call)[1].cancel)

    def _on_closed(self) -> None:
        for call in list(self.running):
            self.cancel(call)


class _Aborted(Exception):
    """Has the code, the details and the trailers."""


class _Context:
    """See ServerCall."""

    def __init__(self, handler: Any, inbox: _Inbox, send: Callable[[bytes], None]) -> None:
        self._handler = handler
        self._inbox = inbox
        self.send = send
        self.receive_each = inbox.take_each

    def peer(self) -> str:
        """The caller's address."""
        return "ipv4:127.0.0.1:1"

    def auth_context(self) -> dict[str, list[bytes]]:
        return {}

    async def read(self) -> Any:
        return self._handler.request_deserializer(await self._inbox.take())

    async def write(self, response: object) -> None:
        self.send(self._handler.response_serializer(response))

    async def abort(self, code: StatusCode, details: str, trailing_metadata: Trailers = ()) -> NoReturn:
        raise _Aborted(code, details, trailing_metadata)


class _GrpcioContext(_Context):
    """See grpc.aio.ServicerContext."""

    def invocation_metadata(self) -> None:
        """Simulated calls carry no headers."""

    @override
    async def read(self) -> Any:
        await _completion()
        return await super().read()

    @override
    async def write(self, response: object) -> None:
        await super().write(response)
        await _completion()
