"""A connection whose packets are swallowed: a firewall forgot it, or a host lost its power and is back."""

import asyncio
from typing import Any

import grpc
import pytest

import quorumlog
from quorumlog.aio.producing import dispatch
from quorumlog.aio.rpc import channels
from quorumlog.node.net.binding import stop_listening
from quorumlog.proto import client_pb2_grpc as pb_grpc
from tests.harness.fake_cluster import FakeCluster, FakeNode


class Behind(FakeCluster):
    """One node behind a relay that can forget the connections it has, without a word to either side."""

    generation = 0

    def __init__(self) -> None:
        super().__init__()
        self.relayed: list[asyncio.Task[None]] = []

    async def _start(self) -> None:
        server = grpc.aio.server()
        node = FakeNode(self)  # type: ignore[abstract] # calls that are not tested are not there
        pb_grpc.add_LogServicer_to_server(node, server)
        pb_grpc.add_AdminServicer_to_server(node, server)
        port = server.add_insecure_port("127.0.0.1:0")

        async def pipe(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, generation: int) -> None:
            while data := await reader.read(65536):
                if generation == self.generation:
                    writer.write(data)

        def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self.relayed.append(asyncio.create_task(relay(reader, writer)))

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            ends = [writer]
            try:
                back, there = await asyncio.open_connection("127.0.0.1", port)
                ends.append(there)
                both = pipe(reader, there, self.generation), pipe(back, writer, self.generation)
                await asyncio.gather(*both, return_exceptions=True)
            finally:
                for end in ends:
                    end.transport.abort()
                await asyncio.gather(*(end.wait_closed() for end in ends), return_exceptions=True)

        self.relay = await asyncio.start_server(take, "127.0.0.1", 0)
        node.address = "{}:{}".format(*self.relay.sockets[0].getsockname())
        self.addresses.append(node.address)
        await server.start()
        self._servers.append(server)

    async def _stop(self) -> None:
        await super()._stop()
        await stop_listening(self.relay)
        await asyncio.gather(*self.relayed, return_exceptions=True)


@pytest.mark.slow
def test_a_producer_notices_and_takes_another_one(monkeypatch: pytest.MonkeyPatch) -> None:
    quick: dict[str, Any] = {"grpc.keepalive_time_ms": 1000, "grpc.http2.ping_timeout_ms": 500}
    options = [(name, quick.get(name, value)) for name, value in channels._OPTIONS]
    assert quick.keys() <= dict(options).keys()
    monkeypatch.setattr(channels, "_OPTIONS", options)
    monkeypatch.setattr("quorumlog.aio.http2.connection.KEEPALIVE_SECONDS", 0.5)
    monkeypatch.setattr(dispatch, "REQUEST_SECONDS", 0.5)
    with Behind() as cluster:
        cluster.create("t", 1)
        with quorumlog.connect(cluster.addresses[0]) as client, client.producer(delivery_timeout=20) as producer:
            assert producer.send("t", b"1").result(10).offset == 0
            cluster.generation += 1
            producer.send("t", b"2").result(20)
