"""The server of the peer port: accepts connections, enforces their limits, and runs a task for each call."""

import asyncio
import logging
import math
import socket
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, cast, override

import grpc
from grpc import StatusCode

from quorumlog.common.addresses import host_of
from quorumlog.node.clock import SystemClock
from quorumlog.node.net.binding import BACKLOG, bind_grpc, remote_address, stop_listening
from quorumlog.node.net.http2.connection import Http2Connection, Http2Error
from quorumlog.node.net.http2.server_call import ServerCall
from quorumlog.node.net.http2.stream import CallRefused, Http2Stream
from quorumlog.node.net.options import PeerPortLimits
from quorumlog.node.net.tls_stream import TlsStream
from quorumlog.proto import hpack
from quorumlog.proto import http2 as h2

log = logging.getLogger(__name__)

EARLY_PINGS_MAX: Final = 4
RESUMED_PER_ITERATION_MAX: Final = 8
"""How many connections that hit their work limit resume in one event-loop iteration, which keeps it short."""
_CLOCK: Final = SystemClock()


class _CallDetails(NamedTuple):
    method: str


class PeerServer:
    """The first interceptor must turn every call into one that reads and writes bytes, as `Meter` does."""

    def __init__(
        self,
        limits: PeerPortLimits,
        interceptors: Sequence[grpc.aio.ServerInterceptor],
        new_tls: Callable[[], TlsStream | None],
        on_connection_refused: Callable[[str, str, str], None] = lambda _host, _reason, _message: None,
    ) -> None:
        self.on_connection_refused = on_connection_refused
        self.limits = limits
        self.connections: set[_ServerConnection] = set()
        self.tasks: set[asyncio.Task[None]] = set()
        self.stopping = False
        self._services: list[Any] = []
        self._sockets: list[socket.socket] = []
        self._listeners: list[asyncio.Server] = []
        self._new_tls = new_tls
        self._paused: deque[Http2Connection] = deque()
        self._find_handler: Any = self._registered_handler
        for interceptor in reversed(interceptors):
            self._find_handler = partial(interceptor.intercept_service, self._find_handler)

    def add_generic_rpc_handlers(self, services: Iterable[object]) -> None:
        """See grpc.aio."""
        self._services += services

    def listen(self, address: str, ips: Sequence[str] = ()) -> int:
        """Bind the port and return its number. Raises OSError."""
        self._sockets = bind_grpc(address, ips)
        return int(self._sockets[0].getsockname()[1])

    async def start(self) -> None:
        """Accept connections."""
        while self._sockets:
            listener = await asyncio.get_running_loop().create_server(
                lambda: _ServerConnection(self, self._new_tls()), sock=self._sockets.pop(), backlog=BACKLOG
            )
            self._listeners.append(listener)

    async def stop(self, grace: float | None) -> None:
        """Take no more calls, give those in progress `grace` seconds, and close all connections."""
        self.stopping = True
        while self._sockets:
            self._sockets.pop().close()
        await stop_listening(*self._listeners)
        for connection in list(self.connections):
            connection.go_away("the node is stopping", h2.NO_ERROR)
        if grace and self.tasks:
            await asyncio.wait(self.tasks, timeout=grace)
        for connection in list(self.connections):
            connection.close("the node is stopping")
        while self.connections:  # noqa: ASYNC110 # for FLUSH_SECONDS at most
            await asyncio.sleep(0.005)

    async def serve(self, call: ServerCall, method: str) -> None:
        """Run a call to its status."""
        try:
            handler = await self._find_handler(_CallDetails(method))
            if (response := await (handler.stream_stream or handler.stream_unary)(None, call)) is not None:
                call.send(response)
            await call.finish(StatusCode.OK)
        except grpc.aio.AbortError:
            pass
        except Exception:
            log.exception("internal error while serving %r", method)
            await call.finish(StatusCode.UNKNOWN, "internal error: see the node's log")
        finally:
            call.end(StatusCode.UNAVAILABLE, "the node has cancelled the call")

    async def _registered_handler(self, details: Any) -> Any:
        return next(filter(None, (one.service(details) for one in self._services)), None)

    def schedule_resume(self, connection: Http2Connection) -> None:
        """Queue a connection that has hit its work limit for this event-loop iteration."""
        if not self._paused:
            connection.loop.call_soon(self._resume)
        self._paused.append(connection)

    def _resume(self) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(min(len(self._paused), RESUMED_PER_ITERATION_MAX)):
            loop.call_soon(self._paused.popleft().resume)
        if self._paused:
            loop.call_soon(self._resume)


class _ServerConnection(Http2Connection):
    def __init__(self, server: PeerServer, tls: TlsStream | None) -> None:
        limits = server.limits
        self._limits = limits
        super().__init__(tls, limits.window_bytes)
        self._input.preface = h2.PREFACE
        self._server = server
        self._last_number = 0
        self._going_away = False
        self._active_at = _CLOCK.now()
        self._pinged_at = -math.inf
        self._early_pings = 0

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._idle_timer = self.loop.call_later(self._limits.handshake_seconds, self.close, "handshake timeout")
        if self._server.stopping:
            self.close("the node is stopping")
            return
        if len(self._server.connections) >= self._limits.connections_max:
            self.refuse("TOO_MANY_CONNECTIONS", "no more connections are accepted")
            return
        address = remote_address(transport)
        self._peer = f"ipv6:{address}" if address.startswith("[") else f"ipv4:{address}"
        self._server.connections.add(self)
        super().connection_made(transport)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._idle_timer.cancel()
        self._server.connections.discard(self)

    @override
    def on_connected(self) -> None:
        self.send_settings({h2.MAX_CONCURRENT_STREAMS: self._limits.streams_max})

    @override
    def on_established(self) -> None:
        self.keep_alive(self._limits.keepalive_seconds, self._limits.keepalive_seconds)
        self._idle_timer.cancel()
        self._check_idle()

    def _check_idle(self) -> None:
        left = self._limits.idle_seconds - (0 if self.streams else _CLOCK.now() - self._active_at)
        if left > 0:
            self._idle_timer = self.loop.call_later(left, self._check_idle)
        else:
            self.close("connection idle", h2.NO_ERROR)

    @override
    def schedule_resume(self) -> None:
        self._server.schedule_resume(self)

    def go_away(self, reason: str, code: int) -> None:
        """Tell the client that no later call is served, so that it can safely retry them."""
        if not self._going_away and (self.tls is None or self.tls.established):
            self._going_away = True
            self.send_frame(h2.GOAWAY, 0, 0, self._last_number.to_bytes(4) + code.to_bytes(4) + reason.encode())

    @override
    def close(self, reason: str, code: int | None = None) -> None:
        if code is not None:
            self.go_away(reason, code)
        super().close(reason)

    @override
    def refuse(self, reason: str, message: str, code: int | None = None) -> None:
        host = host_of(remote_address(self._transport))
        self._server.on_connection_refused(host, reason, message)
        super().refuse(reason, message, code)

    @override
    def close_stream(self, stream: Http2Stream, reason: str, code: int | None = None) -> None:
        super().close_stream(stream, reason, code)
        self._active_at = _CLOCK.now()

    @override
    def on_ping(self, payload: bytes) -> None:
        now = _CLOCK.now()
        early = not self.has_sent and now - self._pinged_at < self._limits.ping_seconds_min
        self._early_pings = self._early_pings + 1 if early else 0
        self._pinged_at = now
        self.has_sent = False
        if self._early_pings > EARLY_PINGS_MAX:
            self.close("too_many_pings", h2.ENHANCE_YOUR_CALM)  # gRPC clients look for these words, and slow down
        else:
            super().on_ping(payload)

    @override
    def on_refused(self, stream: Http2Stream, refusal: CallRefused) -> None:
        cast("ServerCall", stream).end(*refusal.args)

    @override
    def on_headers(self, number: int, headers: list[hpack.Header]) -> None:
        if number % 2 == 0:
            raise Http2Error("a client's stream ids are odd")
        if number <= self._last_number:
            return  # trailers
        self._last_number = number
        self._input.work += 8
        if self._going_away or len(self.streams) >= self._limits.streams_max:
            self.send_frame(h2.RST_STREAM, 0, number, h2.REFUSED_STREAM.to_bytes(4))
            return
        call = ServerCall(self, number, self._peer)
        self.streams[number] = call
        method = dict(headers).get(b":path", b"").decode("latin-1")
        call.task = self.loop.create_task(self._server.serve(call, method))
        self._server.tasks.add(call.task)
        call.task.add_done_callback(self._server.tasks.discard)
