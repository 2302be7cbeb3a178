"""The transport of producers, forked processes and gevent, against grpcio's server."""

import asyncio
import contextlib
import random

import grpc
import pytest
import uvloop
from hypothesis import given
from hypothesis import strategies as st

import quorumlog
from quorumlog.aio.http2.channel import Channel
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.net.options import client_port_options
from quorumlog.proto import hpack


def test_credentials_stay_out_of_the_debug_log(caplog):
    caplog.set_level("DEBUG")
    assert b"Bearer secret" in hpack.encode([(b"authorization", b"Bearer secret")])
    assert caplog.records
    assert "secret" not in caplog.text


def test_references_cannot_expand_a_block_beyond_the_limit():
    stored = b"\x40\x01n\x64" + bytes(100)  # a literal that enters the table, where 0xBE refers to it
    assert len(hpack.Decoder(1000).decode(stored + b"\xbe")) == 2
    with pytest.raises(ValueError, match="1000"):
        hpack.Decoder(1000).decode(stored + b"\xbe" * 10)


@given(st.integers(0, 20_000))
def test_headers_of_any_length_round_trip(length):
    headers = [(b"name", bytes(length))]
    assert hpack.Decoder(1 << 20).decode(hpack.encode(headers)) == headers


@contextlib.asynccontextmanager
async def echo():
    async def handle(request, context):
        if request == b"fail":
            await context.abort(grpc.StatusCode.ABORTED, "é 100%", (("why-bin", bytes(range(256))),))
        if request == b"hang":
            await asyncio.Event().wait()
        return request

    server = grpc.aio.server(options=[("grpc.max_concurrent_streams", 2), ("grpc.http.overload_protection", 0)])
    methods = {"Echo": grpc.unary_unary_rpc_method_handler(handle)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test", methods)])
    channel = Channel(f"localhost:{server.add_insecure_port('127.0.0.1:0')}", None, 4 << 20)
    await server.start()
    try:
        yield channel.unary_unary("/test/Echo", bytes, bytes)
    finally:
        await channel.close()
        await server.stop(None)


def test_calls_keep_to_the_servers_limits_and_report_its_errors():
    async def main():
        async with echo() as call:
            requests = [b"", *(random.Random(seed).randbytes(3 << 20) for seed in range(7))]
            assert await asyncio.gather(*map(call, requests)) == requests
            with pytest.raises(grpc.aio.AioRpcError, match="DEADLINE_EXCEEDED"):
                await call(b"hang", timeout=0.05)
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call(b"fail")
            assert (caught.value.code(), caught.value.details()) == (grpc.StatusCode.ABORTED, "é 100%")
            assert caught.value.trailing_metadata()["why-bin"] == bytes(range(256))

    asyncio.run(main())


@pytest.mark.parametrize("memory_bytes", [512 << 20, 4 << 30], ids=["fixed windows", "growing windows"])
def test_a_stream_exchanges_more_than_the_windows_and_outlasts_a_graceful_stop(memory_bytes, tmp_path):
    messages = [random.Random(size).randbytes(size) for size in (0, 1, 16_380, 70_000, 3 << 20)] * 6
    config = NodeConfig(1, tmp_path, "127.0.0.1:0", "127.0.0.1:0", memory_bytes=memory_bytes)

    async def handle(_requests, context):
        while (request := await context.read()) is not grpc.aio.EOF:
            await context.write(request)

    async def main():
        service = grpc.method_handlers_generic_handler("test", {"Echo": grpc.stream_stream_rpc_method_handler(handle)})
        server = grpc.aio.server(handlers=[service], options=client_port_options(config, 10))
        channel = Channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}", None, 4 << 20)
        await server.start()
        call = channel.stream_stream("/test/Echo", bytes, bytes)()
        for message in messages:
            await call.write(message)
        assert [await call.read() for _ in messages] == messages
        stopping = asyncio.create_task(server.stop(30))
        while channel.get_state() is grpc.ChannelConnectivity.READY:  # noqa: ASYNC110 # until the GOAWAY
            await asyncio.sleep(0.01)
        await call.write(b"last", last=True)
        assert [await call.read(), await call.read()] == [b"last", grpc.aio.EOF]
        await channel.close()
        await stopping

    asyncio.run(asyncio.wait_for(main(), 60))


@contextlib.asynccontextmanager
async def echo_streams():
    async def handle(_requests, context):
        while (request := await context.read()) is not grpc.aio.EOF:
            if request == b"fail":
                await context.abort(grpc.StatusCode.ABORTED, "as asked")
            await context.write(request)

    service = grpc.method_handlers_generic_handler("test", {"Echo": grpc.stream_stream_rpc_method_handler(handle)})
    server = grpc.aio.server(handlers=[service])
    channel = Channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}", None, 4 << 20)
    await server.start()
    try:
        yield channel.stream_stream("/test/Echo", bytes, bytes)
    finally:
        await channel.close()
        await server.stop(None)


def test_writing_at_once_keeps_to_flow_control_and_reading_each_reports_the_end():
    async def main():
        async with echo_streams() as open_call:
            call = open_call()
            assert not call.try_write(b"before the call is open")
            await call.write(b"")
            written = [b""]
            while call.try_write(message := b"%08d" % len(written) * 100):  # no window update arrives meanwhile
                written.append(message)
            await call.write(b"fail")
            heard = []
            with pytest.raises(grpc.aio.AioRpcError, match="as asked"):
                await call.read_each(heard.append)
            assert heard == written
            assert len(written) > 1
            assert not call.try_write(b"after its end")

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.parametrize("kind", [ValueError, asyncio.CancelledError, SystemExit])
def test_what_a_reader_raises_ends_its_reading_but_no_other_call_of_the_connection(kind):
    def handle(_message):
        raise kind

    async def main():
        async with echo_streams() as open_call:
            other, failing = open_call(), open_call()
            await other.write(b"before")
            assert await other.read() == b"before"
            await failing.write(b"first")
            with pytest.raises(kind):
                await failing.read_each(handle)
            await other.write(b"after")
            assert await other.read() == b"after"

    asyncio.run(asyncio.wait_for(main(), 60))


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        (b"HTTP/1.1 400 Bad\r\n", "invalid HTTP/2"),
        (bytes.fromhex("000006040000000000000500000000"), "frame size"),
        (bytes.fromhex("00000101080000000109"), "padding"),
        (bytes.fromhex("000000040000000000"), "ping"),
    ],
)
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_wrong_or_silent_server_fails_the_call(run, reply, cause, monkeypatch):
    if cause == "ping":
        monkeypatch.setattr("quorumlog.aio.http2.connection.KEEPALIVE_SECONDS", 0.02)

    async def serve(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            writer.write(reply)
            await reader.read()

    async def main():
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            channel = Channel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", None, 100)
            with pytest.raises(grpc.aio.AioRpcError, match=cause):
                await channel.unary_unary("/test/Echo", bytes, bytes)(b"", timeout=10)
            await channel.close()

    run(main())


def test_a_call_does_not_wait_for_the_servers_settings():
    async def serve(reader, writer):
        with contextlib.closing(writer):
            heard.append(await reader.readuntil(b"the request"))

    async def main():
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            channel = Channel(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", None, 100)
            with pytest.raises(grpc.aio.AioRpcError, match="socket closed"):
                await channel.unary_unary("/test/Echo", bytes, bytes)(b"the request", timeout=30)
            await channel.close()

    heard = []
    asyncio.run(main())
    assert len(heard) == 1


def test_the_client_survives_a_restart_of_the_nodes(fake, monkeypatch):
    monkeypatch.setattr("quorumlog.aio.rpc.channels.grpcio_can_run", lambda: False)
    fake.create("t", 1)
    with quorumlog.connect(fake.bootstrap) as client:
        producer, consumer = client.producer(), client.consumer("t")
        for value in (b"before", b"after"):
            producer.send("t", value).result(20)
            assert next(consumer).value == value
            fake.restart()
