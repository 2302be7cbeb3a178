"""The client side of one HTTP/2 connection (RFC 9113): frames, streams, flow control and keepalive."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import Iterable
from typing import cast

from quorumlog.proto import hpack

KEEPALIVE_SECONDS = 10.0

_DATA, _HEADERS, _, _RST_STREAM, _SETTINGS, _, _PING, _GOAWAY, _WINDOW_UPDATE, _CONTINUATION = range(10)
_END_STREAM = _ACK = 1
_END_HEADERS, _PADDED, _PRIORITY = 4, 8, 32
_ENABLE_PUSH, _MAX_CONCURRENT_STREAMS, _INITIAL_WINDOW_SIZE, _MAX_FRAME_SIZE = 2, 3, 4, 5
_CANCEL = 8
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME = struct.Struct(">IBI")  # length and type, flags, stream
_SETTING = struct.Struct(">HI")
_INT31_MAX = (1 << 31) - 1
_DEFAULT_WINDOW_BYTES = 65535
_WINDOW_BYTES = 16 << 20
_FRAME_BYTES_MAX = 1 << 20


class Stream:
    """One request and its response. `changed` is set when something arrives."""

    def __init__(self, number: int, send_window: int) -> None:
        self.number = number
        self.send_window = send_window
        self.unconfirmed_bytes = 0
        """Received since the last WINDOW_UPDATE."""
        self.headers: dict[bytes, bytes] = {}
        """Trailers included."""
        self.data = bytearray()
        self.changed = asyncio.Event()
        self.sent_all = False
        self.ended = False
        self.failure = ""


class Http2Connection(asyncio.Protocol):
    """Carries streams until `failure` says why it takes no new ones."""

    def __init__(self) -> None:
        self.failure = ""
        self.established = asyncio.Event()
        """Set once the server has sent its settings, or the connection has failed."""
        self.closed = asyncio.Event()
        self._streams: dict[int, Stream] = {}
        self._whole = Stream(0, _DEFAULT_WINDOW_BYTES)  # the flow control of the connection itself
        self._next_number = 1
        self._settings = {
            _MAX_CONCURRENT_STREAMS: _INT31_MAX,
            _INITIAL_WINDOW_SIZE: _DEFAULT_WINDOW_BYTES,
            _MAX_FRAME_SIZE: 16384,
        }
        self._capacity = asyncio.Event()
        self._decoder = hpack.Decoder()
        self._input = bytearray()
        self._header_block = b""
        self._header_flags = 0
        self._silent_periods = 0

    # -- streams

    async def open(self, headers: Iterable[hpack.Header]) -> Stream:
        """Start a request. Raises ConnectionError if the connection takes no more."""
        while len(self._streams) >= self._settings[_MAX_CONCURRENT_STREAMS] and not self.failure:
            await self._more_capacity()
        if self.failure:
            raise ConnectionError(self.failure)
        stream = self._streams[self._next_number] = Stream(self._next_number, self._settings[_INITIAL_WINDOW_SIZE])
        self._next_number += 2
        if self._next_number > _INT31_MAX:
            self.failure = "the connection has used all stream ids"
        self._write(_HEADERS, _END_HEADERS, stream.number, hpack.encode(headers))
        return stream

    async def send(self, stream: Stream, data: bytes, *, last: bool = False) -> None:
        """Send part of a request as flow control allows. Returns early if the stream ends."""
        rest = memoryview(data)
        while not stream.ended:
            size = max(0, min(len(rest), stream.send_window, self._whole.send_window, self._settings[_MAX_FRAME_SIZE]))
            if rest and not size:
                await self._more_capacity()
                continue
            stream.send_window -= size
            self._whole.send_window -= size
            part, rest = rest[:size], rest[size:]
            stream.sent_all = last and not rest
            self._write(_DATA, _END_STREAM if stream.sent_all else 0, stream.number, part)
            if not rest:
                return

    def cancel(self, stream: Stream) -> None:
        """End a stream, unless it has ended."""
        self._end(stream, "the call was cancelled", reset=True)

    def close(self, reason: str) -> None:
        """Close the socket and fail all streams."""
        self.failure = self.failure or reason
        if not self._transport.is_closing():
            with contextlib.suppress(OSError):  # a forked child may hold a copy, which would keep it open
                self._socket.shutdown(socket.SHUT_RDWR)
            self._transport.abort()
        for stream in list(self._streams.values()):
            self._end(stream, reason)
        self.established.set()
        self._capacity.set()

    def _end(self, stream: Stream, failure: str = "", *, reset: bool = False) -> None:
        if self._streams.pop(stream.number, None) is None:
            return
        if reset:
            self._write(_RST_STREAM, 0, stream.number, _CANCEL.to_bytes(4))
        stream.ended, stream.failure = True, failure
        stream.changed.set()
        self._capacity.set()
        if self.failure and not self._streams:
            self.close(self.failure)

    async def _more_capacity(self) -> None:
        self._capacity.clear()
        await self._capacity.wait()

    def _write(self, kind: int, flags: int, number: int, payload: bytes | memoryview) -> None:
        if not self._transport.is_closing():
            self._transport.write(_FRAME.pack(len(payload) << 8 | kind, flags, number) + payload)

    def _keep_alive(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(KEEPALIVE_SECONDS, self._keep_alive)
        if self._silent_periods >= 2:
            self.close("no answer to a keepalive ping")
        elif self._silent_periods == 1:
            if not self._streams:
                return
            self._write(_PING, 0, 0, bytes(8))
        self._silent_periods += 1

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the preface."""
        self._transport = cast("asyncio.Transport", transport)
        self._socket = transport.get_extra_info("socket")
        self._transport.write(_PREFACE)
        settings = {_ENABLE_PUSH: 0, _INITIAL_WINDOW_SIZE: _WINDOW_BYTES, _MAX_FRAME_SIZE: _FRAME_BYTES_MAX}
        self._write(_SETTINGS, 0, 0, b"".join(_SETTING.pack(*setting) for setting in settings.items()))
        self._write(_WINDOW_UPDATE, 0, 0, (_WINDOW_BYTES - _DEFAULT_WINDOW_BYTES).to_bytes(4))
        self._keep_alive()

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail all streams."""
        self._timer.cancel()
        self.close(f"socket closed: {exc}" if exc else "socket closed")
        self.closed.set()

    def data_received(self, data: bytes) -> None:
        """Handle the frames that are complete."""
        self._silent_periods = 0
        self._input += data
        try:
            while len(self._input) >= _FRAME.size:
                first, flags, number = _FRAME.unpack_from(self._input)
                if first >> 8 > _FRAME_BYTES_MAX:
                    raise ValueError("frame too large")
                end = _FRAME.size + (first >> 8)
                if len(self._input) < end:
                    return
                payload = self._input[_FRAME.size : end]
                del self._input[:end]
                self._on_frame(first & 0xFF, flags, number & _INT31_MAX, payload)
        except (ValueError, IndexError, struct.error) as error:
            self.close(f"socket closed after an invalid HTTP/2 response: {error}")

    # -- frames

    def _on_frame(self, kind: int, flags: int, number: int, payload: bytearray) -> None:
        stream = self._streams.get(number)
        if kind == _DATA:
            self._on_data(stream, flags, payload)
        elif kind == _HEADERS:
            self._header_flags = flags
            self._on_headers(stream, flags, _unpadded(flags, payload)[5 if flags & _PRIORITY else 0 :])
        elif kind == _CONTINUATION:
            self._on_headers(stream, flags, payload)
        elif kind == _WINDOW_UPDATE and (target := stream if number else self._whole) is not None:
            target.send_window += int.from_bytes(payload) & _INT31_MAX
            self._capacity.set()
        elif kind == _RST_STREAM and stream is not None:
            self._end(stream, f"the node reset the stream (HTTP/2 error {int.from_bytes(payload)})")
        elif kind == _PING and not flags & _ACK:
            self._write(_PING, _ACK, 0, bytes(payload))
        elif kind == _SETTINGS and not flags & _ACK:
            self._on_settings(payload)
        elif kind == _GOAWAY:
            self._on_goaway(int.from_bytes(payload[:4]) & _INT31_MAX)

    def _on_data(self, stream: Stream | None, flags: int, payload: bytearray) -> None:
        self._confirm(self._whole, len(payload))
        if stream is not None:
            self._confirm(stream, len(payload))
            stream.data += _unpadded(flags, payload)
            stream.changed.set()
            if flags & _END_STREAM:
                self._end(stream, reset=not stream.sent_all)

    def _confirm(self, stream: Stream, size_bytes: int) -> None:
        # No back pressure is needed: a node sends only what was asked for.
        stream.unconfirmed_bytes += size_bytes
        if stream.unconfirmed_bytes >= _WINDOW_BYTES // 4:
            self._write(_WINDOW_UPDATE, 0, stream.number, stream.unconfirmed_bytes.to_bytes(4))
            stream.unconfirmed_bytes = 0

    def _on_headers(self, stream: Stream | None, flags: int, fragment: bytearray) -> None:
        self._header_block += fragment
        if len(self._header_block) > _FRAME_BYTES_MAX:
            raise ValueError("headers too large")
        if flags & _END_HEADERS:
            headers = self._decoder.decode(self._header_block)  # for a cancelled stream too: it updates the table
            self._header_block = b""
            if stream is not None:
                stream.headers.update(headers)
                if self._header_flags & _END_STREAM:
                    self._end(stream, reset=not stream.sent_all)

    def _on_settings(self, payload: bytearray) -> None:
        window = self._settings[_INITIAL_WINDOW_SIZE]
        self._settings.update(_SETTING.iter_unpack(payload))
        for stream in self._streams.values():
            stream.send_window += self._settings[_INITIAL_WINDOW_SIZE] - window
        self._write(_SETTINGS, _ACK, 0, b"")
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
    return payload[1 : len(payload) - payload[0]] if flags & _PADDED else payload
