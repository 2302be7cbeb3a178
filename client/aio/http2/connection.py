"""The client side of one HTTP/2 connection (RFC 9113): frames, streams, flow control and keepalive."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable, Iterable
from typing import cast, override

from quorumlog.proto import hpack
from quorumlog.proto import http2 as h2

KEEPALIVE_SECONDS = 10.0

_WINDOW_BYTES = 16 << 20
_FRAME_BYTES_MAX = 1 << 20
_READ_BYTES = 128 << 10


class Stream:
    """One request and its response. `changed` is set when it ends, and by default when data arrives."""

    def __init__(self, number: int, send_window: int) -> None:
        self.number = number
        self.send_window = send_window
        self.unconfirmed_bytes = 0
        """Bytes received since the last WINDOW_UPDATE."""
        self.headers: dict[bytes, bytes] = {}
        """Trailers included."""
        self.data = bytearray()
        self.changed = asyncio.Event()
        self.on_data: Callable[[], None] = self.changed.set
        """Called when `data` has grown, from the socket's callback. It must not raise."""
        self.sent_all = False
        self.ended = False
        self.failure = ""


class Http2Connection(asyncio.BufferedProtocol):
    """Carries streams until `failure` says why it takes no new ones."""

    def __init__(self) -> None:
        self.failure = ""
        self.established = asyncio.Event()
        """Set once the server has sent its settings, or the connection has failed."""
        self.closed = asyncio.Event()
        self._streams: dict[int, Stream] = {}
        self._whole = Stream(0, h2.DEFAULT_WINDOW_BYTES)  # the flow control of the connection itself
        self._next_number = 1
        self._settings = {
            h2.MAX_CONCURRENT_STREAMS: 1,  # until the server's settings tell
            h2.INITIAL_WINDOW_SIZE: h2.DEFAULT_WINDOW_BYTES,
            h2.MAX_FRAME_SIZE: h2.DEFAULT_FRAME_BYTES,
        }
        self._capacity = asyncio.Event()
        self._decoder = hpack.Decoder(_FRAME_BYTES_MAX)
        self._read_buffer = memoryview(bytearray(_READ_BYTES))
        """Without it asyncio allocates 256 KiB for each read, which glibc may map and unmap every time."""
        self._input = bytearray()
        self._header_block = b""
        self._header_flags = 0
        self._silent_periods = 0

    # -- streams

    async def open(self, headers: Iterable[hpack.Header]) -> Stream:
        """Start a request. Raises ConnectionError if the connection takes no more."""
        while len(self._streams) >= self._settings[h2.MAX_CONCURRENT_STREAMS] and not self.failure:
            await self._more_capacity()
        if self.failure:
            raise ConnectionError(self.failure)
        stream = self._streams[self._next_number] = Stream(self._next_number, self._settings[h2.INITIAL_WINDOW_SIZE])
        self._next_number += 2
        if self._next_number > h2.INT31_MAX:
            self.failure = "the connection has used all stream ids"
        self._write(h2.HEADERS, h2.END_HEADERS, stream.number, hpack.encode(headers))
        return stream

    async def send(self, stream: Stream, data: bytes, *, last: bool = False) -> None:
        """Send part of a request as flow control allows. Returns early if the stream ends."""
        rest = memoryview(data)
        while not stream.ended:
            size = min(len(rest), self._sendable_bytes(stream))
            if rest and not size:
                await self._more_capacity()
                continue
            part, rest = rest[:size], rest[size:]
            stream.sent_all = last and not rest
            self._write_data(stream, part)
            if not rest:
                return

    def try_send(self, stream: Stream, data: bytes) -> bool:
        """Send part of a request if one frame can take all of it now. Otherwise send nothing, and return False."""
        if stream.ended or len(data) > self._sendable_bytes(stream):
            return False
        self._write_data(stream, data)
        return True

    def cancel(self, stream: Stream) -> None:
        """End a stream, unless it has ended."""
        self._end(stream, "the call was cancelled", reset=True)

    def close(self, reason: str) -> None:
        """Close the socket and fail all streams."""
        self.failure = self.failure or reason
        if not self._transport.is_closing():
            # A forked child may hold a copy, which would keep it open. uvloop allows `shutdown` only on a duplicate.
            with contextlib.suppress(OSError), self._socket.dup() as duplicate:
                duplicate.shutdown(socket.SHUT_RDWR)
            self._transport.abort()
        for stream in list(self._streams.values()):
            self._end(stream, reason)
        self.established.set()
        self._capacity.set()

    def _end(self, stream: Stream, failure: str = "", *, reset: bool = False) -> None:
        if self._streams.pop(stream.number, None) is None:
            return
        if reset:
            self._write(h2.RST_STREAM, 0, stream.number, h2.CANCEL.to_bytes(4))
        stream.ended, stream.failure = True, failure
        stream.changed.set()
        self._capacity.set()
        if self.failure and not self._streams:
            self.close(self.failure)

    async def _more_capacity(self) -> None:
        self._capacity.clear()
        await self._capacity.wait()

    def _sendable_bytes(self, stream: Stream) -> int:
        """Return how much the stream's next frame may hold."""
        return max(0, min(stream.send_window, self._whole.send_window, self._settings[h2.MAX_FRAME_SIZE]))

    def _write_data(self, stream: Stream, data: bytes | memoryview) -> None:
        stream.send_window -= len(data)
        self._whole.send_window -= len(data)
        self._write(h2.DATA, h2.END_STREAM if stream.sent_all else 0, stream.number, data)

    def _write(self, kind: int, flags: int, number: int, payload: bytes | memoryview) -> None:
        if not self._transport.is_closing():
            self._transport.write(h2.FRAME.pack(len(payload) << 8 | kind, flags, number) + payload)

    def _keep_alive(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(KEEPALIVE_SECONDS, self._keep_alive)
        if self._silent_periods >= 2:
            self.close("no answer to a keepalive ping")
        elif self._silent_periods == 1:
            if not self._streams:
                return
            self._write(h2.PING, 0, 0, bytes(8))
        self._silent_periods += 1

    # -- asyncio.BufferedProtocol

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the preface."""
        self._transport = cast("asyncio.Transport", transport)
        self._socket = transport.get_extra_info("socket")
        self._transport.write(h2.PREFACE)
        settings = {h2.ENABLE_PUSH: 0, h2.INITIAL_WINDOW_SIZE: _WINDOW_BYTES, h2.MAX_FRAME_SIZE: _FRAME_BYTES_MAX}
        self._write(h2.SETTINGS, 0, 0, b"".join(h2.SETTING.pack(*setting) for setting in settings.items()))
        self._write(h2.WINDOW_UPDATE, 0, 0, (_WINDOW_BYTES - h2.DEFAULT_WINDOW_BYTES).to_bytes(4))
        self._keep_alive()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all streams."""
        self._timer.cancel()
        self.close(f"socket closed: {exc}" if exc else "socket closed")
        self.closed.set()

    @override
    def get_buffer(self, sizehint: int) -> memoryview:
        """See asyncio."""
        return self._read_buffer

    @override
    def buffer_updated(self, nbytes: int) -> None:
        """See asyncio."""
        self.data_received(self._read_buffer[:nbytes])

    def data_received(self, data: bytes | memoryview) -> None:
        """Handle the frames that are complete."""
        self._silent_periods = 0
        self._input += data
        try:
            while len(self._input) >= h2.FRAME.size:
                first, flags, number = h2.FRAME.unpack_from(self._input)
                if first >> 8 > _FRAME_BYTES_MAX:
                    raise ValueError("frame too large")
                end = h2.FRAME.size + (first >> 8)
                if len(self._input) < end:
                    return
                payload = self._input[h2.FRAME.size : end]
                del self._input[:end]
                self._on_frame(first & 0xFF, flags, number & h2.INT31_MAX, payload)
        except (ValueError, IndexError, struct.error) as error:
            self.close(f"socket closed after an invalid HTTP/2 response: {error}")

    # -- frames

    def _on_frame(self, kind: int, flags: int, number: int, payload: bytearray) -> None:
        stream = self._streams.get(number)
        if kind == h2.DATA:
            self._on_data(stream, flags, payload)
        elif kind == h2.HEADERS:
            self._header_flags = flags
            self._on_headers(stream, flags, _unpadded(flags, payload)[5 if flags & h2.PRIORITY else 0 :])
        elif kind == h2.CONTINUATION:
            self._on_headers(stream, flags, payload)
        elif kind == h2.WINDOW_UPDATE and (target := stream if number else self._whole) is not None:
            target.send_window += int.from_bytes(payload) & h2.INT31_MAX
            self._capacity.set()
        elif kind == h2.RST_STREAM and stream is not None:
            self._end(stream, f"the node reset the stream (HTTP/2 error {int.from_bytes(payload)})")
        elif kind == h2.PING and not flags & h2.ACK:
            self._write(h2.PING, h2.ACK, 0, bytes(payload))
        elif kind == h2.SETTINGS and not flags & h2.ACK:
            self._on_settings(payload)
        elif kind == h2.GOAWAY:
            self._on_goaway(int.from_bytes(payload[:4]) & h2.INT31_MAX)

    def _on_data(self, stream: Stream | None, flags: int, payload: bytearray) -> None:
        self._confirm(self._whole, len(payload))
        if stream is not None:
            self._confirm(stream, len(payload))
            stream.data += _unpadded(flags, payload)
            stream.on_data()
            if flags & h2.END_STREAM:
                self._end(stream, reset=not stream.sent_all)

    def _confirm(self, stream: Stream, size_bytes: int) -> None:
        # No back pressure is needed: a node sends only what was asked for.
        stream.unconfirmed_bytes += size_bytes
        if stream.unconfirmed_bytes >= _WINDOW_BYTES // 4:
            self._write(h2.WINDOW_UPDATE, 0, stream.number, stream.unconfirmed_bytes.to_bytes(4))
            stream.unconfirmed_bytes = 0

    def _on_headers(self, stream: Stream | None, flags: int, fragment: bytearray) -> None:
        self._header_block += fragment
        if len(self._header_block) > _FRAME_BYTES_MAX:
            raise ValueError("headers too large")
        if flags & h2.END_HEADERS:
            headers = self._decoder.decode(self._header_block)  # for a cancelled stream too: it updates the table
            self._header_block = b""
            if stream is not None:
                stream.headers.update(headers)
                if self._header_flags & h2.END_STREAM:
                    self._end(stream, reset=not stream.sent_all)

    def _on_settings(self, payload: bytearray) -> None:
        window = self._settings[h2.INITIAL_WINDOW_SIZE]
        if not self.established.is_set():
            self._settings[h2.MAX_CONCURRENT_STREAMS] = h2.INT31_MAX
        self._settings.update(h2.SETTING.iter_unpack(payload))
        if not h2.DEFAULT_FRAME_BYTES <= self._settings[h2.MAX_FRAME_SIZE] <= h2.FRAME_BYTES_MAX:
            raise ValueError("the maximum frame size is out of range")
        for stream in self._streams.values():
            stream.send_window += self._settings[h2.INITIAL_WINDOW_SIZE] - window
        self._write(h2.SETTINGS, h2.ACK, 0, b"")
        self.established.set()
        self._capacity.set()

    def _on_goaway(self, last_number: int) -> None:
        self.failure = "the node is closing the connection"
        self._capacity.set()
        for stream in [stream for stream in self._streams.values() if stream.number > last_number]:
            self._end(stream, self.failure)
        if not self._streams:
            self.close(self.failure)


def _unpadded(flags: int, payload: bytearray) -> bytearray:
    if flags & h2.PADDED and payload[0] >= len(payload):
        raise ValueError("more padding than data")
    return payload[1 : len(payload) - payload[0]] if flags & h2.PADDED else payload
