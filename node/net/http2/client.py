"""Opens a streaming call on a connection of its own."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, override
from urllib.parse import unquote

from quorumlog.common.addresses import host_of, port_of
from quorumlog.node.net.dead_connections import Keepalive
from quorumlog.node.net.http2.connection import Http2Connection
from quorumlog.node.net.http2.stream import CallRefused, Http2Stream
from quorumlog.node.net.options import HELLO_SECONDS, PING_SECONDS, PING_TIMEOUT_SECONDS, SLOWEST_BYTES_PER_SECOND
from quorumlog.node.net.resolver import Resolver
from quorumlog.node.net.tls_stream import TlsStream
from quorumlog.proto import hpack
from quorumlog.proto import http2 as h2

OLD_ADDRESS_SECONDS: Final = 1.5
"""A pod whose name is gone may soon be back elsewhere, so its last address gets little time."""


class ClientCall(Http2Stream):
    """The caller's end of a call."""

    def close(self) -> None:
        """End the call and its connection."""
        self.connection.close("the call was cancelled")

    def segments(self) -> tuple[int, int]:
        """See `segments_of`."""
        return self.connection.segments()

    @override
    def on_input_ended(self) -> None:
        """The server has sent its status, and reads no more."""
        super().on_input_ended()
        self.close()


async def open_call(
    address: str, method: str, tls: TlsStream | None, ping_timeout_seconds: float, resolver: Resolver | None = None
) -> ClientCall:
    """Connect and start the call. Raises OSError. The caller limits the time."""
    connection = await _connect(address, resolver or Resolver(), lambda: _ClientConnection(tls))
    try:
        await connection.settled.wait()
    except asyncio.CancelledError:
        connection.close("connecting was cancelled")
        raise
    if connection.failure is not None:
        raise ConnectionError(connection.failure)
    connection.keep_alive(PING_SECONDS, ping_timeout_seconds)
    call = ClientCall(connection, 1)
    connection.streams[1] = call
    headers = [
        (b":method", b"POST"),
        (b":scheme", b"http" if tls is None else b"https"),
        (b":path", method.encode()),
        (b":authority", address.encode()),
        (b"te", b"trailers"),
        (b"content-type", b"application/grpc"),
    ]
    connection.queue_headers(call.number, hpack.encode(headers))
    connection.write()
    return call


async def _connect(address: str, resolver: Resolver, protocol: Callable[[], _ClientConnection]) -> _ClientConnection:
    """Try each IP address of the name."""
    loop = asyncio.get_running_loop()
    host = host_of(address)
    port = port_of(address)
    found = await resolver.resolve(host)
    failure = OSError()
    is_old = host in resolver.look_ups and resolver.look_ups[host].error is not None
    for ip in found:
        try:
            async with asyncio.timeout(OLD_ADDRESS_SECONDS if is_old else HELLO_SECONDS / len(found)):
                return (await loop.create_connection(protocol, ip, port))[1]
        except OSError as error:
            failure = error
    raise failure


class _ClientConnection(Http2Connection):
    def __init__(self, tls: TlsStream | None) -> None:
        super().__init__(tls, h2.DEFAULT_WINDOW_BYTES)
        self.settled = asyncio.Event()
        """Set when the connection is established or has failed."""

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Unlike a ping, TCP's acknowledgements do not wait behind entries.
        self._keepalive = Keepalive(transport, PING_SECONDS, partial(self.close, "keepalive timeout"))
        super().connection_made(transport)

    @override
    def ping_timeout(self, seconds_max: float, ahead_bytes: int) -> float:
        return min(seconds_max, PING_TIMEOUT_SECONDS + ahead_bytes / SLOWEST_BYTES_PER_SECOND)

    @override
    def on_connected(self) -> None:
        self.write(h2.PREFACE)
        self.send_settings({h2.ENABLE_PUSH: 0})

    @override
    def on_established(self) -> None:
        self.settled.set()

    @override
    def on_headers(self, number: int, headers: list[hpack.Header]) -> None:
        fields = dict(headers)
        if (status := fields.get(b"grpc-status", b"0")) != b"0":
            self.close(unquote(fields.get(b"grpc-message") or b"gRPC status " + status))
        elif (status := fields.get(b":status", b"200")) != b"200":
            self.close(f"HTTP status {unquote(status)}")

    @override
    def on_refused(self, stream: Http2Stream, refusal: CallRefused) -> None:
        self.close(refusal.args[1])

    @override
    def close(self, reason: str, code: int | None = None) -> None:
        super().close(reason)
        self._keepalive.cancel()
        self.settled.set()
