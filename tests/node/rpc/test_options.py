"""gRPC passes over an option whose name it does not know, so those that matter are tried."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

import grpc
import pytest

from quorumlog.aio import channels
from quorumlog.node.rpc.options import CHANNEL_OPTIONS, SERVER_OPTIONS
from quorumlog.node.rpc.peer_service import PeerService
from quorumlog.proto import peer_pb2
from quorumlog.proto.peer_pb2_grpc import PeerStub, add_PeerServicer_to_server
from tests.node.rpc.test_peer_service import Host

PING = b"\0\0\x08\x06\0\0\0\0\0"
"""The header of one (RFC 9113, 6.7)."""

Options = Iterable[tuple[str, int]]


def hastened(options: Options) -> Options:
    """With a tenth of the time between pings: gRPC sends none more often than that."""
    return [
        (name, value // 10 if "keepalive_time" in name or "ping_interval" in name else value) for name, value in options
    ]


@pytest.mark.parametrize("options", [CHANNEL_OPTIONS, channels._OPTIONS], ids=["of a node", "of a client"])
def test_a_stream_on_which_nothing_is_said_is_pinged_and_stays_open(options: Options) -> None:
    async def scene() -> None:
        server = grpc.aio.server(options=list(hastened(SERVER_OPTIONS)))
        add_PeerServicer_to_server(PeerService(Host(), 1), server)
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        pings = asyncio.Semaphore(0)
        writers: list[asyncio.StreamWriter] = []

        async def pass_on(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writers.append(writer)
            while chunk := await reader.read(1 << 16):
                writer.write(chunk)
                if PING in chunk:
                    pings.release()

        async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(pass_on(reader, far_writer), pass_on(far_reader, writer))

        network = await asyncio.start_server(connect, "127.0.0.1", 0)
        address = f"127.0.0.1:{network.sockets[0].getsockname()[1]}"
        try:
            async with asyncio.timeout(40), grpc.aio.insecure_channel(address, list(hastened(options))) as channel:
                call = PeerStub(channel).Stream()
                await call.write(peer_pb2.Frame(hello=peer_pb2.Hello(node_id=2)))
                await call.read()
                for _ in range(8):  # by itself a channel pauses for a minute after two, a server hangs up after three
                    await pings.acquire()
                assert not call.done()
        finally:
            network.close()
            for writer in writers:
                writer.close()
            await server.stop(None)

    asyncio.run(scene())
