"""Streams to peers, over real sockets of this machine."""

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

from quorumlog.node.broker.core.peers.outbox import PACKET_ENTRIES_MAX, PACKET_SIZE_BYTES_MAX, Lane, Packet
from quorumlog.node.peer.flow_control import WINDOW_FRAMES_MIN
from quorumlog.node.peer.links import PeerLinks
from quorumlog.node.peer.service import PeerService
from quorumlog.proto import internal_pb2, peer_pb2
from quorumlog.testing.proxy import Proxy
from tests.node.peer.sockets import Host, links_of_node_2, relayed, serve

LARGE = Packet(snapshot_chunks=[peer_pb2.SnapshotChunk(data=bytes(2 << 20))])


@pytest.mark.slow
def test_a_peer_is_reached_whose_every_answer_takes_more_than_a_second() -> None:
    async def scene() -> int:
        server, port = await serve(Host())
        reached: asyncio.Queue[int] = asyncio.Queue(maxsize=100)
        links = links_of_node_2(reached)
        async with Proxy(lambda own, remote: 2, random.Random(1)) as proxy:
            proxy.way(1, 2).delay_seconds = 1.3
            address = f"127.0.0.1:{await proxy.listen(1, ('127.0.0.1', port))}"
            links.set_peers([internal_pb2.NodeDescriptor(node_id=1, peer_address=address)])
            try:
                return await asyncio.wait_for(reached.get(), 20)
            finally:
                await links.stop()
                await server.stop(None)

    assert asyncio.run(scene()) == 1


def test_a_sign_of_life_does_not_wait_behind_entries_that_are_stuck_in_the_network() -> None:
    async def scene() -> None:
        host = Host()
        server, port = await serve(host)
        stuck = asyncio.Event()

        def passes(chunk: bytes, size_bytes: int) -> bool:
            if size_bytes > 1 << 20:
                stuck.set()
            return size_bytes <= 1 << 20

        reached: asyncio.Queue[int] = asyncio.Queue(maxsize=100)
        links = links_of_node_2(reached)
        try:
            async with asyncio.timeout(20), relayed(port, passes) as address:
                links.set_peers([internal_pb2.NodeDescriptor(node_id=1, peer_address=address)])
                for _ in Lane:
                    await reached.get()
                    await host.heard.get()
                links.send(1, Lane.BULK, LARGE)
                await stuck.wait()
                links.send(1, Lane.CONTROL, Packet())
                assert await host.heard.get() == "packet of 2"
        finally:
            await links.stop()
            await server.stop(None)

    asyncio.run(scene())


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_a_stream_that_breaks_while_it_is_written_is_opened_again_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.node.peer.links.RECONNECT_SECONDS_MIN", 0.01)
    monkeypatch.setattr("quorumlog.node.peer.links.RECONNECT_SECONDS_MAX", 1e9)  # a pause that grew would never end

    async def scene() -> None:
        monkeypatch.setattr("quorumlog.node.net.http2.stream.MESSAGE_SIZE_BYTES_MAX", 4 << 20)
        server, port = await serve(Host())
        reached: asyncio.Queue[int] = asyncio.Queue(maxsize=100)
        links = links_of_node_2(reached)
        links.set_peers([internal_pb2.NodeDescriptor(node_id=1, peer_address=f"127.0.0.1:{port}")])
        too_large = Packet(snapshot_chunks=[peer_pb2.SnapshotChunk(data=bytes(5 << 20))])  # for this server
        try:
            async with asyncio.timeout(20):
                await reached.get()
                for _ in range(16):
                    await reached.get()
                    for _ in range(8):
                        links.send(1, Lane.BULK, too_large)
        finally:
            await links.stop()
            await server.stop(None)

    asyncio.run(scene())


class Busy(Host):
    """Node 1, which reads no frame behind a hello before it has `time`, and keeps the packets that it is given."""

    def __init__(self) -> None:
        super().__init__()
        self.time = asyncio.Event()
        self.packets: asyncio.Queue[Packet] = asyncio.Queue(maxsize=1000)

    def on_packet(self, peer: int, session_id: int, packet: Packet) -> None:
        self.packets.put_nowait(packet)

    async def until(self, correlation_id: int) -> list[list[int]]:
        """What `numbered` packets came, frame by frame, up to this one."""
        frames: list[list[int]] = []
        while not frames or correlation_id not in frames[-1]:
            frames.append([one.correlation_id for one in (await self.packets.get()).forwarded])
        return frames


@pytest.mark.slow
def test_a_frame_crosses_a_link_on_which_a_ping_waits_too_long_behind_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.node.net.http2.client.PING_SECONDS", 1.0)
    monkeypatch.setattr("quorumlog.node.peer.links.PING_TIMEOUT_SECONDS", 0.4)
    frame = Packet(snapshot_chunks=[peer_pb2.SnapshotChunk(data=bytes(12 << 20))])

    async def scene() -> None:
        host = Busy()
        server, port = await serve(host, ping_seconds_min=0.1)
        reached: asyncio.Queue[int] = asyncio.Queue(maxsize=100)
        links = links_of_node_2(reached)

        async def send_on_every_stream() -> None:
            await reached.get()
            while await reached.get():
                links.send(1, Lane.BULK, frame)

        sending = asyncio.create_task(send_on_every_stream())
        try:
            async with asyncio.timeout(40), relayed(port, lambda *_: True, 2e6) as address:
                links.set_peers([internal_pb2.NodeDescriptor(node_id=1, peer_address=address)])
                assert (await host.packets.get()).snapshot_chunks == frame.snapshot_chunks
        finally:
            sending.cancel()
            await links.stop()
            await server.stop(None)

    asyncio.run(scene())


def numbered(number: int) -> Packet:
    return Packet(forwarded=[peer_pb2.Forwarded(correlation_id=number)])


@contextlib.asynccontextmanager
async def linked_to(host: Busy, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[PeerLinks]:
    receive = PeerService._receive

    async def receive_when_there_is_time(*arguments: Any) -> None:
        await host.time.wait()
        await receive(*arguments)

    monkeypatch.setattr(PeerService, "_receive", receive_when_there_is_time)
    server, port = await serve(host)
    reached: asyncio.Queue[int] = asyncio.Queue(maxsize=100)
    links = links_of_node_2(reached)
    links.set_peers([internal_pb2.NodeDescriptor(node_id=1, peer_address=f"127.0.0.1:{port}")])
    try:
        async with asyncio.timeout(30):
            for _ in Lane:
                await reached.get()
            yield links
    finally:
        await links.stop()
        await server.stop(None)


@pytest.mark.slow
@pytest.mark.parametrize("lane", Lane)
def test_what_is_said_to_a_busy_peer_reaches_it_in_few_frames(lane: Lane, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scene() -> list[list[int]]:
        host = Busy()
        async with linked_to(host, monkeypatch) as links:
            for number in range(500):
                links.send(1, lane, numbered(number))
                await asyncio.sleep(0.002)  # time enough to write it
            host.time.set()
            return await host.until(499)

    frames = asyncio.run(scene())
    assert [number for frame in frames for number in frame] == list(range(500))
    assert len(frames) < 250


@pytest.mark.parametrize("half", [{"size_bytes": PACKET_SIZE_BYTES_MAX // 2}, {"entries": PACKET_ENTRIES_MAX // 2}])
def test_packets_that_have_waited_make_no_frame_larger_than_a_packet_may_be(
    half: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scene() -> list[list[int]]:
        host = Busy()
        host.time.set()
        async with linked_to(host, monkeypatch) as links:
            for _ in range(WINDOW_FRAMES_MIN):
                links.send(1, Lane.BULK, Packet())
            for number in range(5):
                links.send(1, Lane.BULK, dataclasses.replace(numbered(number), **half))
            return (await host.until(4))[WINDOW_FRAMES_MIN:]

    assert asyncio.run(scene()) == [[0, 1], [2, 3], [4]]


@pytest.mark.parametrize("receipts", [True, False], ids=["by receipts alone", "without receipts"])
def test_frames_keep_going(receipts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PAUSE_SECONDS", "PAUSE_SECONDS_MAX"):
        monkeypatch.setattr(f"quorumlog.node.peer.flow_control.{name}", 1e6 if receipts else 0.02)
    if not receipts:
        monkeypatch.setattr("quorumlog.node.peer.flow_control.ReceiveWindow.on_read", lambda *_: None)

    async def scene() -> list[list[int]]:
        host = Busy()
        async with linked_to(host, monkeypatch) as links:
            for number in range(100):
                links.send(1, Lane.CONTROL, numbered(number))
                await asyncio.sleep(0.002)
            host.time.set()
            return await host.until(99)

    assert [number for frame in asyncio.run(scene()) for number in frame] == list(range(100))


@pytest.mark.parametrize("dials", [True, False])
def test_entries_reach_a_new_process_although_the_old_one_never_closed_its_streams(monkeypatch, dials):
    monkeypatch.setattr("quorumlog.node.net.http2.client.PING_SECONDS", 3600)

    async def scene():
        new, reached = Busy(), asyncio.Queue()
        new.welcome = lambda: peer_pb2.Welcome(node_id=1, session_id=9)
        (old_server, old_port), (new_server, new_port) = await serve(Host()), await serve(new)
        links = links_of_node_2(reached)
        try:
            async with asyncio.timeout(20):
                links.set_peers([internal_pb2.NodeDescriptor(node_id=1, peer_address=f"127.0.0.1:{old_port}")])
                for _ in Lane:
                    await reached.get()
                links.set_peers([internal_pb2.NodeDescriptor(node_id=1, peer_address=f"127.0.0.1:{new_port}")])
                if dials:
                    links.on_dialled_by(1, 9)
                else:  # the end of only one stream gets through
                    next(iter(links.all))._lanes[Lane.CONTROL]._call.close()
                for _ in Lane:
                    await reached.get()
                links.on_dialled_by(1, 9)  # the same process again closes nothing
                links.send(1, Lane.BULK, Packet(forwarded=[peer_pb2.Forwarded(correlation_id=1)]))
                assert await new.until(1) == [[1]]
        finally:
            await links.stop()
            await asyncio.gather(old_server.stop(None), new_server.stop(None))

    asyncio.run(scene())
