"""The peers' HTTP/2 against grpcio in both roles, and its parser against any way to split the input."""

import asyncio
import random
import socket
from contextlib import asynccontextmanager, suppress
from unittest.mock import Mock

import grpc
import pytest
import uvloop
from google.protobuf.wrappers_pb2 import BytesValue
from hypothesis import given
from hypothesis import strategies as st

from quorumlog.node.net.http2.client import ClientCall, _ClientConnection, open_call
from tests.harness import http2
from tests.harness.http2 import frame, framed
from tests.node.peer.sockets import peer_server, relayed

METHOD = "/Test/Stream"
CODECS = BytesValue.SerializeToString, BytesValue.FromString
MESSAGES = [BytesValue(value=random.Random(size).randbytes(size)) for size in (0, 1, 8189, 16_384, 3 << 20, 70_000, 2)]


def run(scene):
    async def main():
        # Not returned: asyncio's runner takes the repr of its task's result, which costs seconds for large messages.
        results.append(await asyncio.wait_for(scene, 60))

    results = []
    uvloop.run(main())
    return results[0]


async def echo(_requests, context):
    while (message := await context.read()) is not grpc.aio.EOF:
        await context.write(message)


@asynccontextmanager
async def serving(behaviour, server=None):
    server = server or peer_server(window_bytes=0)
    methods = {"Stream": grpc.stream_stream_rpc_method_handler(behaviour, *reversed(CODECS))}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Test", methods)])
    port = (server.add_insecure_port if isinstance(server, grpc.aio.Server) else server.listen)("127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


@pytest.mark.parametrize("options", [(), (("grpc.http2.bdp_probe", 0), ("grpc.http2.hpack_table_size.decoder", 0))])
def test_concurrent_grpcio_calls_exchange_more_than_the_windows(options):
    async def exchange(channel):
        return [one async for one in channel.stream_stream(METHOD, *CODECS)(iter(MESSAGES))]

    async def scene():
        async with serving(echo) as address, grpc.aio.insecure_channel(address, options) as channel:
            return await asyncio.gather(*(exchange(channel) for _ in range(5)))

    assert run(scene()) == [MESSAGES] * 5


@pytest.mark.parametrize("server", [grpc.aio.server, peer_server], ids=["grpcio", "own"])
def test_the_client_exchanges_more_than_the_windows(server, monkeypatch):
    monkeypatch.setattr("quorumlog.node.net.http2.connection.CONNECTION_WINDOW_BYTES", 1 << 20)

    async def scene():
        async with serving(echo, server()) as address:
            call = await open_call(address, METHOD, None, 5)
            for message in MESSAGES * 3:
                call.send(message.SerializeToString())
            received = [BytesValue.FromString(await call.receive()) for _ in MESSAGES * 3]
            call.close()
            with pytest.raises(ConnectionError, match="Method not found"):
                await (await open_call(address, "/Test/Other", None, 5)).receive()
            return received

    assert run(scene()) == MESSAGES * 3


def test_a_status_follows_the_message_that_is_being_written():
    async def serve(_requests, context):
        writer = asyncio.create_task(context.write(MESSAGES[4]))
        await asyncio.sleep(0)
        try:
            trailers = [("x-bin", b"\0\xff")]
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "100% größer\r\n!", trailers)
        finally:
            writer.cancel()

    async def scene():
        async with serving(serve) as address, grpc.aio.insecure_channel(address) as channel:
            call = channel.stream_stream(METHOD, *CODECS)()
            return await call.read(), await call.code(), await call.details(), (await call.trailing_metadata())["x-bin"]

    assert run(scene()) == (MESSAGES[4], grpc.StatusCode.INVALID_ARGUMENT, "100% größer\r\n!", b"\0\xff")


@pytest.mark.parametrize("end", ["reset", "disconnect"])
def test_a_call_that_ends_cancels_its_task(end):
    async def scene():
        tasks = asyncio.Queue()

        async def serve(_requests, _context):
            tasks.put_nowait(asyncio.current_task())
            await asyncio.Future()

        async with serving(serve) as address, http2.connected(address) as connection:
            stream = connection.open(METHOD)
            task = await tasks.get()
            if end == "reset":
                connection.write(frame(http2.RESET, 0, stream, bytes(4)))
            elif end == "disconnect":
                connection.writer.close()
            await asyncio.wait([task])
            return task.cancelled()

    assert run(scene())


def test_grpcio_ends_a_call_at_its_deadline_without_help_from_the_server():
    async def scene():
        tasks = asyncio.Queue()

        async def serve(_requests, _context):
            tasks.put_nowait(asyncio.current_task())
            await asyncio.Future()

        async with serving(serve) as address, grpc.aio.insecure_channel(address) as channel:
            await channel.channel_ready()
            call = channel.stream_stream(METHOD)(timeout=1)
            await asyncio.wait([task := await tasks.get()])
            return await call.code(), task.cancelled()

    assert run(scene()) == (grpc.StatusCode.DEADLINE_EXCEEDED, True)


@pytest.mark.parametrize(
    "unused",
    [
        frame(http2.DATA, 8, 1, bytes(6)),
        frame(http2.HEADERS, 0, 3, b"\x83"),
        frame(http2.CONTINUATION, http2.END_HEADERS, 1),
        frame(http2.HEADERS, http2.END_HEADERS, 3, b"\x83" * 20_000)[:100],
    ],
    ids=["padding", "split headers", "continuation", "large headers"],
)
def test_a_frame_that_no_peer_sends_closes_the_connection_with_a_reason(unused):
    async def scene():
        async with serving(echo) as address, http2.connected(address) as connection:
            connection.open(METHOD)
            connection.write(unused)
            await connection.reading
            return connection.farewell

    assert run(scene()).startswith(b"invalid HTTP/2")


@pytest.mark.parametrize("seconds_max", [0.05, 3600])  # the long timeout is only for a ping behind data
def test_the_client_gives_up_a_connection_that_has_gone_silent(monkeypatch, seconds_max):
    monkeypatch.setattr("quorumlog.node.net.http2.client.PING_TIMEOUT_SECONDS", 0.1)
    monkeypatch.setattr("quorumlog.node.net.http2.client.PING_SECONDS", 0.02)

    async def scene():
        call = None
        async with serving(echo) as address, relayed(int(address.split(":")[1]), lambda *_: call is None) as relay:
            call = await open_call(relay, METHOD, None, seconds_max)
            await call.receive()

    with pytest.raises(ConnectionError, match="keepalive timeout"):
        run(scene())


@pytest.mark.slow
@given(st.lists(st.integers(0, 40) | st.integers(0, 40_000), max_size=8), st.integers())
def test_messages_survive_any_framing_and_packet_boundaries(sizes, seed):
    rng = random.Random(seed)
    messages = [rng.randbytes(size) for size in sizes]

    def pieces(data):
        while data:
            size = rng.randrange(rng.choice([4, 30, 30_000]))
            yield data[:size]
            data = data[size:]

    wire = frame(http2.SETTINGS, 0, 0)
    for piece in pieces(b"".join(map(framed, messages))):
        wire += frame(http2.DATA, 0, 1, piece) + rng.choice([b"", frame(http2.DATA, 0, 3, b"closed")])
    wire += frame(http2.DATA, http2.END_STREAM, 1)

    async def scene():
        connection, received = _ClientConnection(None), []
        connection.connection_made(Mock(is_closing=lambda: False))
        call = connection.streams[1] = ClientCall(connection, 1)
        reading = asyncio.create_task(call.receive_each(lambda message: received.append(message) is None))
        for piece in pieces(wire):
            await asyncio.sleep(0)
            connection.data_received(piece)
        await reading
        return received, call.input_ended

    assert run(scene()) == (messages, True)


@pytest.mark.slow
@pytest.mark.parametrize("iterations", range(6))
@pytest.mark.parametrize("run_loop", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_connection_that_arrives_while_the_server_stops_is_closed(run_loop, iterations):
    async def scene():
        async with serving(echo) as address:
            client.connect(("127.0.0.1", int(address.rpartition(":")[2])))
            for _ in range(iterations):
                await asyncio.sleep(0)

    with socket.socket() as client:
        client.settimeout(10)
        run_loop(scene())
        with suppress(ConnectionResetError), client.makefile("rb") as received:
            received.read()  # times out if the other end stays open
        assert client.recv(1) == b""
