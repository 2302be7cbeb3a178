"""Our three HTTP/2 endpoints, each with a call in progress. The first byte sets the size of a socket read.

Whatever arrives, only documented errors are raised, only whole frames are sent, and no task outlives the connection.
"""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import grpc

from quorumlog.aio.http2.channel import Channel
from quorumlog.aio.http2.connection import Http2Connection
from quorumlog.node.broker.core.resources.request_memory import MemoryPool
from quorumlog.node.clock import SystemClock
from quorumlog.node.net.http2 import server
from quorumlog.node.net.http2.client import ClientCall, _ClientConnection
from quorumlog.node.net.metering import Meter
from quorumlog.node.net.options import PeerPortLimits
from quorumlog.node.net.throttle import CostThrottle
from quorumlog.proto import hpack
from quorumlog.proto import http2 as h2
from quorumlog.proto.peer_pb2 import FoundRequest
from tests.harness.http2 import frame

SETTINGS = frame(h2.SETTINGS, 0, 0)
BEYOND_THE_WINDOW = FoundRequest(founding=bytes(70_000))
CODECS = FoundRequest.SerializeToString, FoundRequest.FromString


class Socket(asyncio.Transport):
    def __init__(self, connection, greeting):
        super().__init__({"peername": ("127.0.0.1", 1), "socket": self})
        self.connection, self.sent = connection, bytearray()
        self.closed = self.paused = False
        connection.connection_made(self)
        connection.data_received(greeting)

    def write(self, data):
        self.sent += data

    def is_closing(self):
        return self.closed

    def close(self):
        self.closed = True

    abort = close

    def pause_reading(self):
        self.paused = True

    def resume_reading(self):
        self.paused = False

    def dup(self, *_):
        raise OSError

    setsockopt = getsockopt = dup

    async def deliver_and_close(self, data):
        step = int.from_bytes(data[:1]) or 1 << 16
        for at in range(1, len(data), step):
            await asyncio.sleep(0)
            while self.paused and not self.closed:  # noqa: ASYNC110
                await asyncio.sleep(0)
            if self.closed:
                break
            self.connection.data_received(data[at : at + step])
        await asyncio.sleep(0)
        self.closed = True
        self.connection.connection_lost(None)
        sent, at = self.sent.removeprefix(h2.PREFACE), 0
        while at < len(sent):
            at += h2.FRAME.size + int.from_bytes(sent[at : at + 3])
        assert at == len(sent)


def run(start, data):
    """`start()` returns the socket, and the coroutines that use its connection."""

    async def main():
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        socket, *users = start()
        tasks = [asyncio.create_task(user) for user in users]
        await socket.deliver_and_close(data)
        for _ in range(100):
            if len(asyncio.all_tasks()) == 1:
                break
            await asyncio.sleep(0)
        assert len(asyncio.all_tasks()) == 1
        await asyncio.sleep(0)
        await asyncio.gather(*tasks)
        assert not errors, errors

    asyncio.run(main())


def peer_listening(data):
    async def stream(_requests, context):
        await context.read()
        context.send(BEYOND_THE_WINDOW.SerializeToString())
        await context.receive_each(lambda message: context.send(message) or bool(message))

    async def unary(request, _context):
        return request

    def start():
        meter = Meter(MemoryPool(1 << 30), CostThrottle(SystemClock()), size_bytes_max=100, items_max=10)
        port = server.PeerServer(PeerPortLimits(1, 3, 0, 60, 60, 60, 60), [meter], lambda: None)
        methods = {
            "s": grpc.stream_stream_rpc_method_handler(stream, *reversed(CODECS)),
            "u": grpc.unary_unary_rpc_method_handler(unary, *reversed(CODECS)),
        }
        port.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("p", methods)])
        request = frame(h2.HEADERS, h2.END_HEADERS, 1, hpack.encode([(b":path", b"/p/s")]))
        return [Socket(server._ServerConnection(port, None), h2.PREFACE + SETTINGS + request)]

    logged = []
    with patch.object(server.log, "handle", logged.append):
        run(start, data)
    assert not logged, logged[0].exc_info


def peer_dialling(data):
    async def read(call):
        with suppress(ConnectionError):
            await call.receive()
            await call.receive_each(bool)

    def start():
        socket = Socket(connection := _ClientConnection(None), SETTINGS)
        call = connection.streams[1] = ClientCall(connection, 1)
        call.send(BEYOND_THE_WINDOW.SerializeToString())
        return socket, read(call), call.drain()

    run(start, data)


def client_http2(data):
    async def unary(channel):
        with suppress(grpc.aio.AioRpcError):
            await channel.unary_unary("/p/u", *CODECS)(FoundRequest())

    async def read(call):
        with suppress(grpc.aio.AioRpcError):
            while await call.read() is not grpc.aio.EOF:
                pass
            assert not call._opened[1].data, "part of a message was dropped"

    def start():
        channel = Channel("unused", None, 1000)
        channel._connections = [connection := Http2Connection()]
        call = channel.stream_stream("/p/s", *CODECS)()
        return Socket(connection, SETTINGS), call.write(BEYOND_THE_WINDOW), read(call), unary(channel)

    run(start, data)
