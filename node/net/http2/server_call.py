"""The server's end of a call: the part of `grpc.aio.ServicerContext` that peers need, for messages as bytes."""

import asyncio
import base64
import string
from typing import Any, Final, NoReturn, override
from urllib.parse import quote

import grpc

from quorumlog.node.net.http2.connection import Http2Connection
from quorumlog.node.net.http2.stream import Http2Stream
from quorumlog.proto import hpack
from quorumlog.proto import http2 as h2

Metadata = tuple[tuple[str, bytes], ...]

_RESPONSE_HEADERS: Final = hpack.encode(
    [(b":status", b"200"), (b"content-type", b"application/grpc"), (b"grpc-accept-encoding", b"identity")]
)
_UNESCAPED: Final = " " + string.punctuation.replace("%", "")


class ServerCall(Http2Stream):
    """`task` serves it, and is cancelled if the call ends by anything but its own status."""

    def __init__(self, connection: Http2Connection, number: int, peer: str) -> None:
        super().__init__(connection, number)
        self.task: asyncio.Task[None] | None = None
        self._peer = peer
        self._unsent_headers = _RESPONSE_HEADERS

    def peer(self) -> str:
        """See grpc.aio."""
        return self._peer

    def auth_context(self) -> dict[str, list[bytes]]:
        """The names in the caller's verified certificate, as grpc.aio gives them."""
        tls = self.connection.tls
        return {} if tls is None else {"peer_dns": [name.encode() for name in tls.dns_names()]}

    async def read(self) -> Any:
        """See grpc.aio."""
        try:
            message = await self.receive()
        except ConnectionError:
            raise asyncio.CancelledError from None
        return grpc.aio.EOF if message is None else message

    @override
    def send(self, *parts: bytes) -> None:
        """See Stream."""
        if self._unsent_headers and self.failure is None:
            self.connection.queue_headers(self.number, self._unsent_headers)
            self._unsent_headers = b""
        Http2Stream.send(self, *parts)

    async def write(self, message: bytes) -> None:
        """Send a message, and wait until the socket has taken it."""
        if self.failure is not None:
            raise asyncio.CancelledError
        self.send(message)
        if not self.writable:
            await self.drain()

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Metadata = ()) -> NoReturn:
        """See grpc.aio."""
        await self.finish(code, details, trailing_metadata)
        raise grpc.aio.AbortError(details)

    async def finish(self, code: grpc.StatusCode, details: str = "", metadata: Metadata = ()) -> None:
        """Send the service's status after its messages."""
        await self.drain()
        self.task = None
        self.end(code, details, metadata)

    def end(self, code: grpc.StatusCode, details: str, metadata: Metadata = ()) -> None:
        """Close the call now."""
        if self.output:  # a status cannot follow half a message
            self.connection.close_stream(self, "the call has ended", h2.CANCEL)
        if self.failure is not None:
            return
        trailers = [(b"grpc-status", b"%d" % code.value[0])]
        if details:
            trailers.append((b"grpc-message", quote(details.strip(), _UNESCAPED, errors="replace").encode()))
        trailers += ((name.encode(), base64.b64encode(value).rstrip(b"=")) for name, value in metadata)
        self.connection.queue_headers(self.number, self._unsent_headers + hpack.encode(trailers), h2.END_STREAM)
        self.connection.close_stream(self, "the call has ended", None if self.input_ended else h2.NO_ERROR)
        self.connection.write()

    @override
    def on_closed(self, reason: str) -> None:
        """See Stream."""
        super().on_closed(reason)
        if self.task is not None:
            self.connection.loop.call_soon(self.task.cancel)  # after it has seen what arrived before
            self.task = None
