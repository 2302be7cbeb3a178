"""The part of `grpc.aio.Channel` that the client uses, with the same errors."""

import asyncio
import base64
import math
import os
import re
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import unquote

from google.protobuf.message import DecodeError
from grpc import ChannelConnectivity, StatusCode, aio

from quorumlog.aio.http2.connection import Http2Connection, Stream
from quorumlog.aio.resolving import ips_of
from quorumlog.common.addresses import split_host_port

_CONNECT_SECONDS = 10.0
_PREFIX_BYTES = 5  # of each message: a compression flag and the length
_STATUSES = {b"%d" % status.value[0]: status for status in StatusCode}

Serializer = Callable[[Any], bytes]
Deserializer = Callable[[bytes], Any]
Metadata = tuple[tuple[str, str], ...]


class Channel:
    """Calls to one address. It connects when a call needs it, and again after a failure."""

    def __init__(self, address: str, tls: ssl.SSLContext | None, message_bytes_max: int) -> None:
        self.message_bytes_max = message_bytes_max
        self._address = address
        self._tls = tls
        self._connections: list[Http2Connection] = []
        """The last one takes new calls. Earlier ones finish theirs."""
        self._connecting: asyncio.Task[str] | None = None
        self._closed = False

    def unary_unary(
        self, method: str, request_serializer: Serializer, response_deserializer: Deserializer, **_: object
    ) -> Callable[..., Awaitable[Any]]:
        """Return the function that a generated stub calls."""

        async def invoke(request: object, *, timeout: float | None = None, metadata: Metadata = ()) -> Any:
            call = Call(self, method, request_serializer, response_deserializer, timeout, metadata)
            try:
                async with asyncio.timeout(timeout):
                    return await call.exchange(request)
            except TimeoutError:
                raise _error(StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded") from None
            finally:
                call.cancel()

        return invoke

    def stream_stream(
        self, method: str, request_serializer: Serializer, response_deserializer: Deserializer, **_: object
    ) -> Callable[[], Call]:
        """Return the function that a generated stub calls."""
        return partial(Call, self, method, request_serializer, response_deserializer)

    # Stubs declare methods of these kinds too. The client calls none of them.
    unary_stream = stream_unary = stream_stream

    def get_state(self) -> ChannelConnectivity:
        """Return READY while it is connected."""
        last = self._connections[-1] if self._connections else None
        ready = last is not None and not last.failure and (self._connecting is None or self._connecting.done())
        return ChannelConnectivity.READY if ready else ChannelConnectivity.IDLE

    async def close(self) -> None:
        """Close the sockets. Calls in flight fail."""
        self._closed = True
        for connection in self._connections:
            connection.close("the channel is closed")
        if self._connecting is not None:
            self._connecting.cancel()
            await asyncio.wait([self._connecting])
        for connection in self._connections:
            await connection.closed.wait()

    async def open(self, method: str, timeout: float | None, metadata: Metadata = ()) -> tuple[Http2Connection, Stream]:
        """Start a call."""
        if self._closed:
            raise _error(StatusCode.UNAVAILABLE, "the channel is closed")
        if self.get_state() is not ChannelConnectivity.READY:
            attempt = self._connecting
            if attempt is None or attempt.done():
                attempt = self._connecting = asyncio.ensure_future(self._connect())
            await asyncio.wait([attempt])
            if failure := "connecting was cancelled" if attempt.cancelled() else attempt.result():
                raise _error(StatusCode.UNAVAILABLE, failure)
        headers = [
            (b":method", b"POST"),
            (b":scheme", b"http" if self._tls is None else b"https"),
            (b":path", method.encode()),
            (b":authority", self._address.encode()),
            (b"te", b"trailers"),
            (b"content-type", b"application/grpc"),
            (b"grpc-accept-encoding", b"identity"),
            *((name.encode(), value.encode()) for name, value in metadata),
        ]
        if timeout is not None and timeout < 86400:  # the header has room for eight digits
            headers.append((b"grpc-timeout", b"%dm" % max(1, math.ceil(timeout * 1000))))
        connection = self._connections[-1]
        try:
            return connection, await connection.open(headers)
        except ConnectionError as error:
            raise _error(StatusCode.UNAVAILABLE, str(error)) from None

    async def _connect(self) -> str:
        """Try each IP address of the host. Returns "", or the failure in the words that `rpc_failed` looks for."""
        host, port = split_host_port(re.sub("^(dns|ipv[46]):(?=.*:)", "", self._address))
        if not port.isdecimal() or int(port) > 65535:
            return "a forked process and gevent need an address of the form host:port"
        try:
            found = await ips_of(host, int(port))
        except (OSError, UnicodeError) as error:
            return f"DNS resolution failed: {error}"
        failures = []
        for number, ip in enumerate(found, 1):
            try:
                async with asyncio.timeout(_CONNECT_SECONDS / len(found)):
                    await self._dial(host, ip, int(port), last=number == len(found))
                return ""
            except TimeoutError:
                failures.append("timed out while connecting")
            except ssl.SSLError as error:
                failures.insert(0, f"TLS handshake failed: {error}")
            except ConnectionResetError as error:  # a server was there, which says more than a refusal
                failures.insert(0, str(error) or "socket closed")
            except OSError as error:
                failures.append(os.strerror(error.errno) if error.errno else str(error))
        return failures[0]

    async def _dial(self, host: str, ip: str, port: int, *, last: bool) -> None:
        _, connection = await asyncio.get_running_loop().create_connection(
            Http2Connection, ip, port, ssl=self._tls, server_hostname=None if self._tls is None else host
        )
        self._connections = [*(one for one in self._connections if not one.closed.is_set()), connection]
        try:
            if not last:  # the wait only serves to try another address: a call may precede the server's settings
                await connection.established.wait()
        except asyncio.CancelledError:
            connection.close("connecting was cancelled")
            raise
        if connection.failure:
            raise ConnectionResetError(connection.failure)


class Call:
    """One RPC. One task may read while another writes."""

    def __init__(
        self,
        channel: Channel,
        method: str,
        serialize: Serializer,
        deserialize: Deserializer,
        timeout: float | None = None,
        metadata: Metadata = (),
    ) -> None:
        self._open = partial(channel.open, method, timeout, metadata)
        self._bytes_max = channel.message_bytes_max
        self._serialize = serialize
        self._deserialize = deserialize
        self._opening = asyncio.Lock()
        self._opened: tuple[Http2Connection, Stream] | None = None
        self._failure: aio.AioRpcError | None = None

    async def exchange(self, request: object) -> Any:
        """Send the only request and return the only response."""
        await self.write(request, last=True)
        response = await self.read()
        if response is aio.EOF or await self.read() is not aio.EOF:
            raise _error(StatusCode.INTERNAL, "expected exactly one response")
        return response

    async def write(self, request: object, *, last: bool = False) -> None:
        """Send a message. If the call has ended, `read` reports why."""
        connection, stream = await self._stream()
        try:
            await connection.send(stream, self._framed(request), last=last)
        except asyncio.CancelledError:
            self.cancel()  # half a message may have been sent
            raise

    def try_write(self, request: object) -> bool:
        """Send a message if that needs no waiting, or else return False. No `write` may be under way."""
        if self._opened is None:
            return False
        connection, stream = self._opened
        return connection.try_send(stream, self._framed(request))

    async def read(self) -> Any:
        """Return the next message, or `grpc.aio.EOF` if the call has ended with OK."""
        _, stream = await self._stream()
        data = stream.data
        while True:
            if (message := self._take_message(data)) is not None:
                return message
            if stream.ended:
                if (status := _status(stream)) is StatusCode.OK:
                    if data:
                        raise _error(StatusCode.INTERNAL, "the call ended in the middle of a response")
                    return aio.EOF
                details = stream.failure or unquote(stream.headers.get(b"grpc-message", b""))
                raise _error(status, details, stream.headers)
            stream.changed.clear()
            await stream.changed.wait()

    async def read_each(self, handle: Callable[[Any], None]) -> None:
        """Pass each message to `handle` until the call ends. Raises what `read` or `handle` raises.

        `handle` runs in the socket's callback, which saves waking a task for each message.
        """
        _, stream = await self._stream()
        failures: list[BaseException] = []

        def on_data() -> None:
            try:
                while not failures and (message := self._take_message(stream.data)) is not None:
                    handle(message)
            except BaseException as error:  # noqa: BLE001 - raised below: here it would close the shared connection
                failures.append(error)
                stream.changed.set()

        stream.on_data = on_data
        try:
            on_data()
            while not (stream.ended or failures):
                stream.changed.clear()
                await stream.changed.wait()
        finally:
            stream.on_data = stream.changed.set
        if failures:
            raise failures.pop()
        await self.read()  # raises unless the call has ended with OK

    async def code(self) -> StatusCode:
        """Return the status, after `read` has reached the end."""
        _, stream = await self._stream()
        return _status(stream)

    def cancel(self) -> None:
        """End the call, unless it has ended."""
        if self._opened is None:
            self._failure = _error(StatusCode.CANCELLED, "the call was cancelled")
        else:
            connection, stream = self._opened
            connection.cancel(stream)

    def _framed(self, request: object) -> bytes:
        data = self._serialize(request)
        return len(data).to_bytes(_PREFIX_BYTES) + data

    def _take_message(self, data: bytearray) -> Any:
        """Remove the first message from `data` and return it; None while it is incomplete."""
        if len(data) < _PREFIX_BYTES:
            return None
        size = int.from_bytes(data[:_PREFIX_BYTES])
        if size > self._bytes_max:
            self.cancel()
            raise _error(StatusCode.INTERNAL, "the response is too large, compressed, or not gRPC")
        end = _PREFIX_BYTES + size
        if len(data) < end:
            return None
        message = bytes(memoryview(data)[_PREFIX_BYTES:end])
        del data[:end]
        try:
            return self._deserialize(message)
        except DecodeError as error:
            self.cancel()
            raise _error(StatusCode.INTERNAL, f"the response cannot be decoded: {error}") from None

    async def _stream(self) -> tuple[Http2Connection, Stream]:
        while self._opened is None:
            async with self._opening:
                await self._open_once()
        return self._opened

    async def _open_once(self) -> None:
        if self._opened is None and self._failure is None:
            try:
                self._opened = await self._open()
            except aio.AioRpcError as error:
                self._failure = error
        if (failure := self._failure) is not None:
            if self._opened is not None:
                self.cancel()
            raise failure


def _status(stream: Stream) -> StatusCode:
    return _STATUSES.get(stream.headers.get(b"grpc-status", b""), StatusCode.UNAVAILABLE)


def _error(status: StatusCode, details: str, headers: dict[bytes, bytes] | None = None) -> aio.AioRpcError:
    trailers = []
    for name, value in (headers or {}).items():
        if name.endswith(b"-bin"):
            with suppress(ValueError):  # the status is still worth reporting
                trailers.append((name.decode("latin-1"), base64.b64decode(value + b"==")))
    return aio.AioRpcError(status, aio.Metadata(), aio.Metadata(*trailers), details, None)
