"""What both ends of an HTTP/2 connection do: framing, flow control, keepalive and TLS."""

import asyncio
import ssl
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Final, cast, override

from quorumlog.node.net.http2.stream import CallRefused, Http2Stream
from quorumlog.node.net.sockets import segments_of
from quorumlog.node.net.tls_stream import TlsStream
from quorumlog.proto import hpack
from quorumlog.proto import http2 as h2

CONNECTION_WINDOW_BYTES: Final = 1 << 30
"""Only streams push back, so that one slow call does not block the others."""
WORK_MAX: Final = 256
"""Units of input before yielding to other connections. A frame, a message, 4 KiB of data or 32 other bytes count 1."""
UNREAD_FRAMES_MAX: Final = 4096
"""Frames outside flow control that may be queued behind a full socket."""
PING_CHECKS: Final = 4
"""The timeout passes in steps, so that a pause of this process is not taken for silence."""
ALIVE_BYTES: Final = 4096
"""So much input counts as the answer to a ping, which may be waiting behind it."""
WRITE_BYTES: Final = 1 << 20
"""Frames are gathered into one system call up to this size."""
FLUSH_SECONDS: Final = 0.5
CONTROL_BYTES_MAX: Final = h2.DEFAULT_FRAME_BYTES
"""The size limit of any frame but DATA. The headers of a peer's call always fit into one."""

_HEADER_BYTES: Final = h2.FRAME.size
_FIXED_SIZES: Final = {h2.RST_STREAM: 4, h2.PING: 8, h2.WINDOW_UPDATE: 4}
_NO_HEADER_TABLE: Final = b"\x20"


class Http2Error(Exception):
    """The other side has violated HTTP/2, or used a part of it that no peer does."""


class Http2Connection(asyncio.Protocol, ABC):
    """Carries streams until `failure` says why it is closed."""

    def __init__(self, tls: TlsStream | None, window_bytes: int) -> None:
        self.loop = asyncio.get_running_loop()
        self.tls = tls
        self.window_bytes = max(window_bytes, h2.DEFAULT_WINDOW_BYTES)
        self.initial_send_window = h2.DEFAULT_WINDOW_BYTES
        self.streams: dict[int, Http2Stream] = {}
        self.failure: str | None = None
        self.established = False
        self.has_sent = False
        """Set whenever data or headers are sent."""
        self._timer: asyncio.TimerHandle | None = None
        self._heard_bytes = 0
        self._sent_bytes = 0
        """Data sent so far. Each ping carries this count."""
        self._arrived_bytes = 0
        """Data that the peer is known to have received: the count in its latest answer to a ping."""
        self._input = _Input()
        self._send_window = h2.DEFAULT_WINDOW_BYTES
        self._frame_bytes = h2.DEFAULT_FRAME_BYTES
        self._blocked: dict[int, Http2Stream] = {}
        self._buffers: list[bytes | memoryview] = []
        self._socket_full = False
        self._unread_frames = 0
        self._table_update = _NO_HEADER_TABLE

    @abstractmethod
    def on_connected(self) -> None:
        """TCP and TLS are up: send the preface."""

    @abstractmethod
    def on_established(self) -> None:
        """The other side's first settings have arrived."""

    @abstractmethod
    def on_headers(self, number: int, headers: list[hpack.Header]) -> None:
        """A header block has arrived."""

    @abstractmethod
    def on_refused(self, stream: Http2Stream, refusal: CallRefused) -> None:
        """Close a stream whose input is not acceptable."""

    def on_ping(self, payload: bytes) -> None:
        """Answer a ping."""
        self.send_frame(h2.PING, h2.ACK, 0, payload)

    def ping_timeout(self, seconds_max: float, ahead_bytes: int) -> float:
        """How long to wait for the answer to a ping that may be queued behind `ahead_bytes`."""
        return seconds_max

    def schedule_resume(self) -> None:
        """Have `resume` called in a later iteration of the loop."""
        self.loop.call_soon(self.resume)

    # -- lifetime

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See asyncio."""
        self._transport = cast("asyncio.Transport", transport)
        if self.tls is None:
            self.on_connected()
        else:
            self._decrypt(self.tls, b"")

    @override
    def eof_received(self) -> None:
        """See asyncio."""
        self.close("socket closed")

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        """See asyncio."""
        self.close(f"socket closed: {exc}" if exc else "socket closed")
        if self._timer is not None:
            self._timer.cancel()

    def close(self, reason: str, code: int | None = None) -> None:
        """Close all streams and the socket. A server sends `code` and the reason first."""
        if self.failure is not None:
            return
        self.failure = reason
        for stream in list(self.streams.values()):
            self.close_stream(stream, reason)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.loop.call_later(FLUSH_SECONDS, self._transport.abort)
        self._transport.close()

    def refuse(self, reason: str, message: str, code: int | None = None) -> None:
        """Close a connection that is not acceptable. A server counts it under `reason`."""
        self.close(message, code)

    def close_stream(self, stream: Http2Stream, reason: str, code: int | None = None) -> None:
        """Forget a stream, and reset it if there is a code."""
        if self.streams.pop(stream.number, None) is not None:
            self._blocked.pop(stream.number, None)
            if code is not None:
                self.send_frame(h2.RST_STREAM, 0, stream.number, code.to_bytes(4))
            stream.on_closed(reason)

    def keep_alive(self, interval_seconds: float, timeout_seconds: float) -> None:
        """Ping from now on, and close the connection if no answer comes."""
        self._timer = self.loop.call_later(interval_seconds, self._ping, interval_seconds, timeout_seconds)

    def _ping(self, interval: float, timeout: float) -> None:
        self._heard_bytes = 0
        self.send_frame(h2.PING, 0, 0, self._sent_bytes.to_bytes(8))
        step = self.ping_timeout(timeout, self._sent_bytes - self._arrived_bytes) / PING_CHECKS
        self._check_ping(interval, timeout, step, PING_CHECKS)

    def _check_ping(self, interval: float, timeout: float, step: float, checks_left: int) -> None:
        if self._heard_bytes >= ALIVE_BYTES:
            self.keep_alive(interval, timeout)
        elif checks_left:
            self._timer = self.loop.call_later(step, self._check_ping, interval, timeout, step, checks_left - 1)
        else:
            self.close("keepalive timeout")

    def segments(self) -> tuple[int, int]:
        """See `segments_of`."""
        return (0, 0) if self._transport.is_closing() else segments_of(self._transport.get_extra_info("socket"))

    # -- output

    def send_settings(self, settings: Mapping[int, int]) -> None:
        """Announce the windows, and these settings."""
        values = {
            h2.INITIAL_WINDOW_SIZE: self.window_bytes,
            h2.MAX_FRAME_SIZE: h2.FRAME_BYTES_MAX,
            h2.MAX_HEADER_LIST_SIZE: CONTROL_BYTES_MAX,
            **settings,
        }
        self.send_frame(h2.SETTINGS, 0, 0, b"".join(h2.SETTING.pack(*setting) for setting in values.items()))
        self.send_window_update(0, CONNECTION_WINDOW_BYTES)

    def send_window_update(self, number: int, increment: int) -> None:
        """Allow the other side to send more."""
        self.send_frame(h2.WINDOW_UPDATE, 0, number, increment.to_bytes(4))

    def queue_headers(self, number: int, block: bytes, flags: int = 0) -> None:
        """Have an encoded header block sent with the next write."""
        block = self._table_update + block
        self._table_update = b""
        self._buffers += h2.FRAME.pack(len(block) << 8 | h2.HEADERS, flags | h2.END_HEADERS, number), block
        self._unread_frames += self._socket_full
        self.has_sent = True

    def send_frame(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        """Send a frame that is not subject to flow control."""
        self._unread_frames += self._socket_full
        self.write(h2.FRAME.pack(len(payload) << 8 | kind, flags, number) + payload)

    def flush(self, stream: Http2Stream) -> None:
        """Send as much of a stream's output as the windows and the socket take."""
        output = stream.output
        gathered_bytes = 0
        while output and not self._socket_full:
            size = min(len(output[0]), stream.send_window, self._send_window, self._frame_bytes)
            if size <= 0:
                break
            data = output.popleft()
            if size < len(data):
                output.appendleft(memoryview(data)[size:])
                data = memoryview(data)[:size]
            stream.send_window -= size
            self._send_window -= size
            self._sent_bytes += size
            self.has_sent = True
            self._buffers += h2.FRAME.pack(size << 8 | h2.DATA, 0, stream.number), data
            gathered_bytes += size
            if gathered_bytes >= WRITE_BYTES:
                gathered_bytes = 0
                self.write()
        self.write()
        if output or self._socket_full:
            stream.writable = False
            self._blocked[stream.number] = stream
        elif not stream.writable:
            self._blocked.pop(stream.number, None)
            stream.on_writable()

    def _flush_blocked(self) -> None:
        self._input.work += len(self._blocked) // 4
        # Those that only waited for the socket go first, before it fills again. Then round robin.
        for stream in sorted(self._blocked.values(), key=lambda stream: bool(stream.output)):
            if self._socket_full or (stream.output and self._send_window <= 0):
                break
            if self._blocked.pop(stream.number, None) is not None:
                self.flush(stream)

    def write(self, *more: bytes) -> None:
        """Hand the queued frames to the socket."""
        buffers = [*self._buffers, *more]
        self._buffers = []
        if self._transport.is_closing():
            return
        if self.tls is not None:
            self._transport.write(self.tls.output(b"".join(buffers)))
        elif buffers:
            self._transport.writelines(buffers)

    @override
    def pause_writing(self) -> None:
        """See asyncio."""
        self._socket_full = True

    @override
    def resume_writing(self) -> None:
        """See asyncio. It may be called from within a write."""
        self._socket_full = False
        self._unread_frames = 0
        self.loop.call_soon(self._flush_blocked)

    # -- input

    @override
    def data_received(self, data: bytes) -> None:
        """See asyncio."""
        self._heard_bytes += len(data)
        if self.tls is not None:
            data = self._decrypt(self.tls, data)
        self._consume(self._input.rest + data)

    def resume(self) -> None:
        """Go on with the input after other connections have had their turn."""
        if not self._transport.is_closing():
            self._input.work = 0
            self._transport.resume_reading()
            self._consume(self._input.rest)

    def _decrypt(self, tls: TlsStream, data: bytes) -> bytes:
        was_established = tls.established
        try:
            data = tls.decrypt(data)
        except ssl.SSLError as error:
            # No alert is sent, as with grpcio, whose clients would report it as corruption.
            self.refuse("TLS_FAILED", f"TLS failed: {error}")
            return b""
        self.write()
        if tls.ended:
            self.loop.call_soon(self.close, "socket closed")
        elif tls.established and not was_established:
            self.on_connected()
        return data

    def _consume(self, data: bytes) -> None:
        state = self._input
        at = 0
        end = len(data)
        try:
            if state.preface:
                at = min(end, len(state.preface))
                if data[:at] != state.preface[:at]:
                    raise Http2Error("this port speaks gRPC over HTTP/2")
                state.preface = state.preface[at:]
            while at < end and self.failure is None:
                if self._unread_frames > UNREAD_FRAMES_MAX + 4 * len(self.streams):
                    raise Http2Error("the answers are not read")
                if state.work > WORK_MAX:
                    self._transport.pause_reading()
                    self.schedule_resume()
                    break
                start = at
                at = self._read_data(data, at) if state.data_bytes else self._read_frame(data, at)
                if at == start:
                    break
                state.work += 1 + (at - start >> 12)
        except Http2Error as error:
            self.refuse("INVALID_REQUEST", f"invalid HTTP/2: {error}", h2.PROTOCOL_ERROR)
        state.rest = data[at:] if self.failure is None else b""

    def _read_frame(self, data: bytes, at: int) -> int:
        """Consume a whole frame, or the header of a DATA frame, or nothing. Returns the new position."""
        state = self._input
        start = at + _HEADER_BYTES
        if start > len(data):
            return at
        first, flags, number = h2.FRAME.unpack_from(data, at)
        size = first >> 8
        kind = first & 0xFF
        number = number & h2.INT31_MAX
        if kind in (h2.CONTINUATION, h2.PUSH_PROMISE) or not (self.established or kind == h2.SETTINGS):
            raise Http2Error(f"unexpected frame of type {kind}")
        if kind != h2.DATA:
            if size > CONTROL_BYTES_MAX or size != _FIXED_SIZES.get(kind, size):
                raise Http2Error(f"a frame of type {kind} has {size} bytes")
            if start + size > len(data):
                return at
            state.work += size >> 5
            self._on_frame(kind, flags, number, data[start : start + size])
            return int(start + size)
        if flags & h2.PADDED or not number:
            raise Http2Error("DATA must be on a stream, without padding")
        state.data_bytes = size
        state.data_stream = number
        state.data_flags = flags
        state.unconfirmed_bytes += size
        if state.unconfirmed_bytes > CONNECTION_WINDOW_BYTES // 2:
            self.send_window_update(0, state.unconfirmed_bytes)
            state.unconfirmed_bytes = 0
        if (stream := self.streams.get(number)) is not None:
            stream.receive_window -= size
            if stream.receive_window < 0 or stream.input_ended:
                raise Http2Error("data beyond the window or the end of a stream")
        return self._read_data(data, start)

    def _read_data(self, data: bytes, at: int) -> int:
        """Consume part of a DATA frame, which need not have arrived whole."""
        state = self._input
        stream = self.streams.get(state.data_stream)
        end = min(len(data), at + state.data_bytes)
        if stream is not None and state.data_bytes:
            try:
                end = stream.on_data(data, at, end)
            except CallRefused as refusal:
                self.on_refused(stream, refusal)
        state.data_bytes -= end - at
        if stream is not None and not state.data_bytes:
            if state.data_flags & h2.END_STREAM:
                self._end_input(stream.number)
            stream.grant_window()
        return end

    def _end_input(self, number: int) -> None:
        if (stream := self.streams.get(number)) is not None:
            try:
                stream.on_input_ended()
            except CallRefused as refusal:
                self.on_refused(stream, refusal)

    def _on_frame(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        stream = self.streams.get(number)
        if kind == h2.HEADERS:
            self._on_header_block(flags, number, payload)
        elif kind == h2.WINDOW_UPDATE and not number:
            self._send_window += int.from_bytes(payload) & h2.INT31_MAX
            self._flush_blocked()
        elif kind == h2.WINDOW_UPDATE and stream is not None:
            stream.send_window += int.from_bytes(payload) & h2.INT31_MAX
            self.flush(stream)
        elif kind == h2.RST_STREAM and stream is not None:
            self.close_stream(stream, f"the stream was reset (HTTP/2 error {int.from_bytes(payload)})")
        elif kind == h2.PING and flags & h2.ACK:
            self._heard_bytes += ALIVE_BYTES
            self._arrived_bytes = min(int.from_bytes(payload), self._sent_bytes)
        elif kind == h2.PING:
            self.on_ping(payload)
        elif kind == h2.SETTINGS and not flags & h2.ACK:
            self._on_settings(payload)

    def _on_header_block(self, flags: int, number: int, block: bytes) -> None:
        if flags & (h2.END_HEADERS | h2.PADDED | h2.PRIORITY) != h2.END_HEADERS or not number:
            raise Http2Error("HEADERS must be one frame on a stream, without padding or priority")
        try:
            headers = self._input.decoder.decode(block)
        except ValueError as error:
            raise Http2Error(f"invalid header block: {error}") from None
        self.on_headers(number, headers)
        if flags & h2.END_STREAM:
            self._end_input(number)

    def _on_settings(self, payload: bytes) -> None:
        if len(payload) % h2.SETTING.size:
            raise Http2Error("truncated settings")
        settings = dict(h2.SETTING.iter_unpack(payload))
        window = settings.get(h2.INITIAL_WINDOW_SIZE, self.initial_send_window)
        frame_bytes = settings.get(h2.MAX_FRAME_SIZE, self._frame_bytes)
        if window > h2.INT31_MAX or not h2.DEFAULT_FRAME_BYTES <= frame_bytes <= h2.FRAME_BYTES_MAX:
            raise Http2Error("a setting is out of range")
        for stream in self.streams.values():
            stream.send_window += window - self.initial_send_window
        self._input.work += len(self.streams) // 16
        self.initial_send_window = window
        self._frame_bytes = frame_bytes
        self.send_frame(h2.SETTINGS, h2.ACK, 0, b"")
        if not self.established:
            self.established = True
            self.on_established()
        self._flush_blocked()


class _Input:
    """The parser's state between two reads."""

    def __init__(self) -> None:
        self.preface = b""
        """What has to arrive before the first frame."""
        self.rest = b""
        self.work = 0
        self.unconfirmed_bytes = 0
        self.data_bytes = 0
        """What is left of the current DATA frame."""
        self.data_stream = 0
        self.data_flags = 0
        self.decoder = hpack.Decoder(CONTROL_BYTES_MAX)
