"""A `grpc.aio.Server` on the event loop: accepts connections, enforces their limits, and runs a task for each call."""

from __future__ import annotations

import asyncio
import logging
import math
import socket
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple, cast

import grpc
from grpc import StatusCode

from quorumlog.node.clock import SystemClock
from quorumlog.node.config.settings import MESSAGE_SIZE_BYTES_MAX
from quorumlog.node.net.binding import BACKLOG, bind, remote_address
from quorumlog.node.net.http2.connection import Connection, ProtocolError
from quorumlog.node.net.http2.server_call import Metadata, ServerCall, metadata_of
from quorumlog.node.net.http2.stream import CallRefused, Stream
from quorumlog.node.net.options import ServerLimits
from quorumlog.node.net.tls_stream import TlsStream
from quorumlog.proto import hpack
from quorumlog.proto import http2 as h2

log = logging.getLogger(__name__)

EARLY_PINGS_MAX: Final = 4
RESUMED_PER_ITERATION_MAX: Final = 8
"""Of the connections that have used up their turn. However many there are, an iteration stays short."""
_TIMEOUT_UNITS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_CLOCK: Final = SystemClock()


class _CallDetails(NamedTuple):
    method: str
    invocation_metadata: Metadata


class GrpcServer(grpc.aio.Server):
    """One port. The first interceptor must turn every call into one that reads and writes bytes, as `Meter` does."""

    def __init__(self, limits: ServerLimits, interceptors: Sequence[grpc.aio.ServerInterceptor]) -> None:
        self.limits = limits
        self.connections: set[_ServerConnection] = set()
        self.tasks: set[asyncio.Task[None]] = set()
        self.stopping = False
        self._services: list[Any] = []
        self._sockets: list[socket.socket] = []
        self._listeners: list[asyncio.Server] = []
        self._new_tls: Callable[[], TlsStream | None] = lambda: None
        self._paused: deque[Connection] = deque()
        self._find_handler: Any = self._registered_handler
        for interceptor in reversed(interceptors):
            self._find_handler = partial(interceptor.intercept_service, self._find_handler)

    def add_generic_rpc_handlers(self, generic_rpc_handlers: Iterable[Any]) -> None:
        """See grpc.aio."""
        self._services.extend(generic_rpc_handlers)

    def add_insecure_port(self, address: str) -> int:
        """Bind the port and return its number. Raises OSError."""
        host, _, port = address.rpartition(":")
        both_families = host == "0.0.0.0" and socket.has_dualstack_ipv6()  # as in other gRPC servers
        self._sockets = bind("::" if both_families else host.strip("[]"), int(port))
        return int(self._sockets[0].getsockname()[1])

    def add_secure_port(self, address: str, server_credentials: Any) -> int:
        """The same with TLS. `server_credentials()` returns the TlsStream for a new connection."""
        self._new_tls = server_credentials
        return self.add_insecure_port(address)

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
        while self._listeners:
            self._listeners.pop().close()
        for connection in list(self.connections):
            connection.go_away("the node is stopping", h2.NO_ERROR)
        if grace:
            await self.wait_for_termination(grace)
        for connection in list(self.connections):
            connection.close("the node is stopping")
        while self.connections:  # noqa: ASYNC110 # for FLUSH_SECONDS at most
            await asyncio.sleep(0.005)

    async def wait_for_termination(self, timeout: float | None = None) -> bool:
        """Wait for the calls in progress. Returns whether any are left."""
        if self.tasks:
            await asyncio.wait(self.tasks, timeout=timeout)
        return bool(self.tasks)

    async def serve(self, call: ServerCall, method: str) -> None:
        """Run a call to its status."""
        try:
            handler = await self._find_handler(_CallDetails(method, call.metadata))
            if (response := await (handler.stream_stream or handler.stream_unary)(None, call)) is not None:
                if len(response) > MESSAGE_SIZE_BYTES_MAX:
                    message = f"the response is larger than max ({len(response)} vs. {MESSAGE_SIZE_BYTES_MAX})"
                    await call.abort(StatusCode.RESOURCE_EXHAUSTED, message)
                call.send(response)
            await call.finish(StatusCode.OK)
        except grpc.aio.AbortError:
            pass
        except Exception:
            log.exception("internal error while serving %r", method)
            await call.finish(StatusCode.UNKNOWN, "internal error: see the node's log")
        finally:
            call.end(StatusCode.UNAVAILABLE, "the node has cancelled the call")

    async def _registered_handler(self, details: object) -> Any:
        return next(filter(None, (service.service(details) for service in self._services)), None)

    def schedule_resume(self, connection: Connection) -> None:
        """Queue a connection that has used up its turn."""
        if not self._paused:
            connection.loop.call_soon(self._resume)
        self._paused.append(connection)

    def _resume(self) -> None:
        loop = asyncio.get_running_loop()
        for _ in range(min(len(self._paused), RESUMED_PER_ITERATION_MAX)):
            loop.call_soon(self._paused.popleft().resume)
        if self._paused:
            loop.call_soon(self._resume)


class _ServerConnection(Connection):
    def __init__(self, server: GrpcServer, tls: TlsStream | None) -> None:
        limits = self._limits = server.limits
        super().__init__(
            tls,
            window_bytes=limits.window_bytes,
            message_bytes_max=limits.message_bytes_max,
            header_bytes_max=limits.metadata_bytes_max + h2.DEFAULT_FRAME_BYTES,  # a small excess fails only its call
        )
        self._input.preface = h2.PREFACE
        self._server = server
        self._last_number = 0
        self._going_away = False
        self._active_at = _CLOCK.now()
        self._pinged_at = -math.inf
        self._early_pings = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._idle_timer = self.loop.call_later(self._limits.handshake_seconds, self.close, "handshake timeout")
        if self._server.stopping or len(self._server.connections) >= self._limits.connections_max:
            self.close("no more connections are accepted")
            return
        address = remote_address(transport)
        self._peer = f"ipv6:{address}" if address.startswith("[") else f"ipv4:{address}"
        self._server.connections.add(self)
        super().connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._idle_timer.cancel()
        self._server.connections.discard(self)

    def on_connected(self) -> None:
        self.send_settings({h2.MAX_CONCURRENT_STREAMS: self._limits.streams_max})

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

    def schedule_resume(self) -> None:
        self._server.schedule_resume(self)

    def go_away(self, reason: str, code: int) -> None:
        """Tell the client that no later call is served, so that it can safely retry them."""
        if not self._going_away and (self.tls is None or self.tls.established):
            self._going_away = True
            self.send_frame(h2.GOAWAY, 0, 0, self._last_number.to_bytes(4) + code.to_bytes(4) + reason.encode())

    def close(self, reason: str, code: int | None = None) -> None:
        if code is not None:
            self.go_away(reason, code)
        super().close(reason)

    def close_stream(self, stream: Stream, reason: str, code: int | None = None) -> None:
        super().close_stream(stream, reason, code)
        self._active_at = _CLOCK.now()

    def on_ping(self, payload: bytes) -> None:
        now = _CLOCK.now()
        early = not self.has_sent and now - self._pinged_at < self._limits.ping_seconds_min
        self._early_pings = self._early_pings + 1 if early else 0
        self._pinged_at, self.has_sent = now, False
        if self._early_pings > EARLY_PINGS_MAX:
            self.close("too_many_pings", h2.ENHANCE_YOUR_CALM)  # gRPC clients look for these words, and slow down
        else:
            super().on_ping(payload)

    def on_refused(self, stream: Stream, refusal: CallRefused) -> None:
        cast("ServerCall", stream).end(*refusal.args)

    def on_headers(self, number: int, headers: list[hpack.Header]) -> None:
        if number % 2 == 0:
            raise ProtocolError("a client's stream ids are odd")
        if number <= self._last_number:
            return  # trailers
        self._last_number = number
        self._input.work += 8
        if self._going_away or len(self.streams) >= self._limits.streams_max:
            self.send_frame(h2.RST_STREAM, 0, number, h2.REFUSED_STREAM.to_bytes(4))
            return
        call = self.streams[number] = ServerCall(self, number, self._peer)
        try:
            method = self._read_request(call, headers)
        except CallRefused as refusal:
            call.end(*refusal.args)
            return
        call.task = self.loop.create_task(self._server.serve(call, method))
        self._server.tasks.add(call.task)
        call.task.add_done_callback(self._server.tasks.discard)

    def _read_request(self, call: ServerCall, headers: list[hpack.Header]) -> str:
        """Give the call its metadata and deadline, and return its method."""
        size, size_max = sum(len(name) + len(value) + 32 for name, value in headers), self._limits.metadata_bytes_max
        if size > size_max:
            message = f"metadata size exceeds the node's metadata_bytes_max ({size} vs. {size_max})"
            raise CallRefused(StatusCode.RESOURCE_EXHAUSTED, message)
        fields = dict(headers)
        if fields.get(b":method") != b"POST" or not fields.get(b"content-type", b"").startswith(b"application/grpc"):
            raise CallRefused(StatusCode.INTERNAL, "a gRPC call is a POST with content-type application/grpc")
        if fields.get(b"grpc-encoding", b"identity") != b"identity":
            raise CallRefused(StatusCode.UNIMPLEMENTED, "gRPC compression is disabled: compress the batches")
        try:
            call.metadata = metadata_of(headers)
            if timeout := fields.get(b"grpc-timeout"):
                seconds = int(timeout[:-1]) * _TIMEOUT_UNITS[timeout[-1:]]
                call.deadline = self.loop.call_later(
                    seconds, call.end, StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded"
                )
        except (ValueError, KeyError, OverflowError):
            raise CallRefused(StatusCode.INTERNAL, "grpc-timeout or a binary header is malformed") from None
        return fields.get(b":path", b"").decode("latin-1")
