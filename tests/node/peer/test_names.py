"""Peers are reached while the name server is slow or down."""

import asyncio
import socket
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace

import grpc
import pytest

from quorumlog.node.clock import SystemClock
from quorumlog.node.net.options import CHANNEL_OPTIONS
from quorumlog.node.net.resolver import Resolver
from quorumlog.node.peer.bootstrap_calls import identify_through
from quorumlog.node.runtime.peer_names import FILE_NAME, follow_names, load_addresses, name_findings
from quorumlog.node.storage.datadir.files import DataFolder
from quorumlog.proto import client_pb2, internal_pb2, peer_pb2
from quorumlog.proto.client_pb2_grpc import AdminStub
from tests.node.peer.sockets import Host, links_of_node_2, serve
from tests.node.tls.pki import running

BROKER = SimpleNamespace(node_id=2, clock=SystemClock())


async def until(condition):
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


def codes(links):
    return [one.code for one in name_findings(BROKER, links)]


@asynccontextmanager
async def started(files, port):
    links = links_of_node_2(reached := asyncio.Queue())
    load_addresses(files, links.transport.resolver)
    links.set_peers([internal_pb2.NodeDescriptor(node_id=1, peer_address=f"peer.test:{port}")])
    following = asyncio.create_task(follow_names(files, BROKER, links))
    try:
        async with asyncio.timeout(60):
            yield links, reached
    finally:
        following.cancel()
        await links.stop()


def test_a_slow_look_up_outlives_its_dial_and_its_address_outlives_a_restart(monkeypatch, tmp_path):
    real, answering, down, asked = socket.getaddrinfo, threading.Event(), threading.Event(), []

    def look_up(host, *arguments, **options):
        if host == "peer.test":
            asked.append(host)
            answering.wait(60)
            if down.is_set():
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return real("127.0.0.1", *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr("quorumlog.node.peer.links.HELLO_SECONDS", 0.2)
    monkeypatch.setattr("quorumlog.node.runtime.peer_names.SLOW_SECONDS", 0.4)
    monkeypatch.setattr("quorumlog.node.runtime.peer_names.REFRESH_SECONDS", 0.05)

    async def scene():
        host, files = Host(), DataFolder(tmp_path)
        host.identify = lambda: peer_pb2.IdentifyResponse(node_id=1)
        server, port = await serve(host)
        try:
            async with started(files, port) as (links, reached):
                await until(lambda: asked and codes(links) == ["NAME_LOOKUPS_SLOW"])
                assert len(asked) == 1
                answering.set()
                await reached.get()
                await until(lambda: files.read(FILE_NAME))
            down.set()
            async with started(files, port) as (links, reached):
                await reached.get()
                await until(lambda: codes(links) == ["NAME_LOOKUPS_FAIL"])
                assert (await identify_through(next(iter(links.all)).channel())).node_id == 1
                down.clear()
                await until(lambda: not codes(links))
        finally:
            await server.stop(None)

    asyncio.run(scene())


@pytest.mark.slow
def test_a_node_listens_on_the_last_address_of_its_own_name(monkeypatch, tmp_path):
    real, known = socket.getaddrinfo, {"own.test": "127.0.0.1", "127.0.0.1": "127.0.0.1"}

    def look_up(host, *arguments, **options):
        if host not in known:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return real(known[host], *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    named = {f"{port}_address": "own.test:0" for port in ("client", "peer", "amqp", "http", "console")}

    async def scene():
        async with running(1, tmp_path, amqp_address="own.test:0") as node, asyncio.timeout(60):
            async with grpc.aio.insecure_channel(node._servers.client_address, CHANNEL_OPTIONS) as channel:
                founders = [{"node_id": 1, "address": node._servers.peer_address}]
                await AdminStub(channel).InitCluster(client_pb2.InitClusterRequest(nodes=founders))
            await until((tmp_path / FILE_NAME).exists)
        del known["own.test"]
        async with running(1, tmp_path, **named) as node:
            for address in node._servers.client_address, node._servers.peer_address, node.telemetry.web.address:
                host, port = address.split(":")
                assert host == "own.test"
                socket.create_connection(("127.0.0.1", int(port))).close()

    asyncio.run(scene())


@pytest.mark.parametrize("saved", [b"\xff", b"{", b"[1]", b'{"a": 1}', b'{"a": []}', b'{"a": [1, "b"]}'])
def test_damaged_addresses_are_ignored(tmp_path, saved):
    (tmp_path / FILE_NAME).write_bytes(saved)
    load_addresses(DataFolder(tmp_path), resolver := Resolver())
    assert not resolver.addresses
