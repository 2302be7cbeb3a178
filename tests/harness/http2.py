"""As much of HTTP/2 (RFC 9113) as it takes to misbehave in ways that no library offers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 7, 8, 9
ACK = END_STREAM = 1
END_HEADERS = 4
INITIAL_WINDOW_SIZE = 4
FRAME_BYTES = 16_384
FIRST_WINDOW_BYTES = 65_535


def frame(kind: int, flags: int, stream: int, payload: bytes | memoryview = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


def header(name: str, value: str) -> bytes:
    """Literal, and both below 127 characters."""
    return bytes((0, len(name))) + name.encode() + bytes((len(value),)) + value.encode()


def framed(message: bytes, *, compressed: bool = False) -> bytes:
    """As gRPC has a message in a stream."""
    return bytes((compressed,)) + len(message).to_bytes(4) + message


class Connection:
    """Keeps to the windows that it is given, answers pings, and never opens a window of its own."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        self.ended: set[int] = set()
        """Streams that the other side has ended."""
        self.farewell = b""
        self.news = asyncio.Event()
        self._stream = -1
        self._first_window = FIRST_WINDOW_BYTES
        self._granted = {0: FIRST_WINDOW_BYTES}
        self.write(PREFACE + frame(SETTINGS, 0, 0))
        self.reading = asyncio.create_task(self._read(reader))

    def write(self, data: bytes) -> None:
        if self.writer.is_closing():
            raise ConnectionResetError
        self.writer.write(data)

    def open(self, method: str, more: bytes = b"", flags: int = END_HEADERS) -> int:
        self._stream += 2
        self._granted[self._stream] = 0
        fields = {":method": "POST", ":scheme": "http", ":path": method, ":authority": "node"}
        fields |= {"te": "trailers", "content-type": "application/grpc"}
        self.write(frame(HEADERS, flags, self._stream, b"".join(header(*one) for one in fields.items()) + more))
        return self._stream

    async def send(self, stream: int, data: bytes, frame_bytes: int = FRAME_BYTES) -> None:
        left = memoryview(data)
        while left and stream not in self.ended:
            if self.reading.done():
                raise ConnectionResetError
            size = min(len(left), self._granted[0], self._first_window + self._granted[stream], 64 * frame_bytes)
            if size <= 0:
                self.news.clear()
                await self.news.wait()
                continue
            now, left = left[:size], left[size:]
            self._granted[0] -= size
            self._granted[stream] -= size
            self.write(b"".join(frame(DATA, 0, stream, now[at:][:frame_bytes]) for at in range(0, size, frame_bytes)))
            await self.breathe()

    async def breathe(self) -> None:
        await self.writer.drain()
        await asyncio.sleep(0)

    async def _read(self, reader: asyncio.StreamReader) -> None:
        with suppress(OSError, asyncio.IncompleteReadError):
            while True:
                head = await reader.readexactly(9)
                payload = await reader.readexactly(int.from_bytes(head[:3]))
                self._take(head[3], head[4], int.from_bytes(head[5:]), payload)
                self.news.set()
        self.news.set()

    def _take(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == SETTINGS and not flags & ACK:
            for at in range(0, len(payload), 6):
                if int.from_bytes(payload[at : at + 2]) == INITIAL_WINDOW_SIZE:
                    self._first_window = int.from_bytes(payload[at + 2 : at + 6])
            self.write(frame(SETTINGS, ACK, 0))
        elif kind == PING and not flags & ACK:
            self.write(frame(PING, ACK, 0, payload))
        elif kind == WINDOW_UPDATE:
            self._granted[stream] += int.from_bytes(payload)
        elif kind == RESET or (kind == HEADERS and flags & END_STREAM):
            self.ended.add(stream)
        elif kind == GOAWAY:
            self.farewell = payload[8:]


@asynccontextmanager
async def dialled(address: str) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Nothing but TCP."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, port)
    try:
        yield reader, writer
    finally:
        writer.transport.abort()


@asynccontextmanager
async def connected(address: str) -> AsyncIterator[Connection]:
    """Once the other side has said something, or has hung up."""
    async with dialled(address) as ends:
        connection = Connection(*ends)
        try:
            await connection.news.wait()
            yield connection
        finally:
            connection.reading.cancel()
