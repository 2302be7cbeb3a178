"""Connections whose other end has gone, on real sockets."""

import asyncio
import socket
import sys
from contextlib import ExitStack

import pytest

from quorumlog.common.tls import read_tls
from quorumlog.node.net.acceptor import ACCEPTS_PER_ITERATION
from quorumlog.node.net.dead_connections import Keepalive
from quorumlog.node.net.tls_stream import TlsStream
from tests.node.tls.pki import Pki, running

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO")

IP_MINTTL = 21


def pair(stack):
    with socket.create_server(("127.0.0.1", 0)) as listening:
        client = stack.enter_context(socket.create_connection(listening.getsockname()))
        return client, stack.enter_context(listening.accept()[0])


@pytest.mark.slow
def test_a_silent_drop_is_noticed_in_any_state_and_a_client_that_does_not_read_stays():
    async def scene(stack):
        dead, clients, transports = asyncio.Queue(), {}, {}
        for name in "quiet", "busy", "lost idle", "lost sending", "lost busy":
            clients[name], accepted = pair(stack)
            transports[name], _ = await asyncio.get_running_loop().connect_accepted_socket(asyncio.Protocol, accepted)
            stack.callback(Keepalive(transports[name], 1, lambda name=name: dead.put_nowait(name)).cancel)
            if "busy" in name:
                transports[name].write(bytes(16 << 20))
        await asyncio.sleep(0.6)  # the windows fill, and those that stay are the longest without progress
        lost = {name for name in clients if "lost" in name}
        for name in lost:
            clients[name].setsockopt(socket.SOL_IP, IP_MINTTL, 255)  # its kernel now ignores all packets
        transports["lost sending"].write(b"delivery")
        try:
            async with asyncio.timeout(60):
                assert {await dead.get() for _ in lost} == lost
            assert dead.empty()
            assert not transports["busy"].is_closing()
        finally:
            for transport in transports.values():
                transport.abort()

    with ExitStack() as stack:
        asyncio.run(scene(stack))


@pytest.mark.slow
def test_a_port_skips_the_handshake_of_a_client_that_has_left_and_closes_a_lost_connection(tmp_path):
    tls = Pki(tmp_path / "pki").node(1)
    hello = TlsStream(read_tls(tls), certificates_required=True, server_name="localhost")
    hello.decrypt(b"")
    first_bytes = hello.output()
    settings = {"amqp_address": "127.0.0.1:0", "keepalive_seconds": 1, "handshake_timeout_seconds": 600}

    async def scene():
        async with running(1, tmp_path / "data", tls=tls, **settings) as node, asyncio.timeout(60):
            address, loop = node._tcp._acceptors[0]._listening.getsockname(), asyncio.get_running_loop()
            with socket.create_connection(address) as left, socket.create_connection(address) as lost:
                for client in left, lost:
                    client.sendall(first_bytes)
                    client.setblocking(False)
                left.shutdown(socket.SHUT_WR)  # before the node, which shares this loop, has accepted it
                assert [await loop.sock_recv(client, 1) for client in (left, lost)] == [b"", b"\x16"]
                lost.setsockopt(socket.SOL_IP, IP_MINTTL, 255)
                while node._tcp.links:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)

    asyncio.run(scene())


@pytest.mark.slow
def test_other_work_runs_between_the_handshakes_of_a_crowd(tmp_path):
    tls = Pki(tmp_path / "pki").node(1)
    hello = TlsStream(read_tls(tls), certificates_required=True, server_name="localhost")
    hello.decrypt(b"")
    first_bytes = hello.output()
    settings = {"amqp_address": "127.0.0.1:0", "handshake_timeout_seconds": 600}

    async def scene(stack):
        async with running(1, tmp_path / "data", tls=tls, **settings) as node, asyncio.timeout(60):
            address, links = node._tcp._acceptors[0]._listening.getsockname(), node._tcp.links
            crowd = [stack.enter_context(socket.create_connection(address)) for _ in range(4 * ACCEPTS_PER_ITERATION)]
            while len(links) < len(crowd):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            for client in crowd:
                client.sendall(first_bytes)
            begun = 0
            while begun < len(crowd):
                await asyncio.sleep(0)
                before, begun = begun, sum(link._tls.has_input for link in links)
                assert begun - before <= ACCEPTS_PER_ITERATION
            assert {client.recv(1) for client in crowd} == {b"\x16"}

    with ExitStack() as stack:
        asyncio.run(scene(stack))
