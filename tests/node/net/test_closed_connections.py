"""A closed connection gives its memory back without waiting for the garbage collector."""

import asyncio
import gc
import socket
import ssl
import time
from collections import Counter

import grpc
import pytest
import uvloop

from dev.bench.memory import probe, running_site
from quorumlog.chaos.sim.clients.kafka.client import request
from quorumlog.node.listeners.kafka.layout import Field
from quorumlog.node.runtime.event_loop import EventLoop
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import QueuesStub
from tests.harness.ports import free_ports
from tests.harness.waiting import until
from tests.node.net import visits
from tests.node.starting import deciding, found
from tests.node.tls.pki import Pki, running

pytestmark = pytest.mark.slow
PER_CLIENT = tuple(
    f"quorumlog.node.{name}"
    for name in ("listeners.", "net.tcp", "api.amqp.session", "api.mqtt.", "api.messaging.", "api.streams")
)
"""The modules whose objects belong to a connection or a stream."""
CONNECTIONS = 200
LEFT_BYTES_MAX = 12_000
"""For each connection. OpenSSL's state takes about 30 kB."""


def clients_objects():
    kinds = Counter(map(type, gc.get_objects()))
    del kinds[Field]  # Kafka's layouts are parsed at their first use, and kept
    return Counter({kind: count for kind, count in kinds.items() if str(kind.__module__).startswith(PER_CLIENT)})


async def survivors_of(clients, site):
    """Let the clients come and go with the collector off, and return the objects that they leave behind."""
    gc.collect()
    gc.disable()
    try:
        before = clients_objects()
        for visit in clients:
            await asyncio.wait_for(visit(site), 60)
        deadline = time.monotonic() + 20
        while (left := clients_objects() - before) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.2)  # sessions are released after a commit
        return left
    finally:
        gc.enable()


def node_settings():
    """Returns the ports by listener, and the settings. A timer that is not cancelled outlasts the test."""
    ports = dict(zip(("client", "mqtt", "amqp", "kafka"), free_ports(4), strict=True))
    addresses = {f"{listener}_address": f"127.0.0.1:{port}" for listener, port in ports.items()}
    return ports, addresses | {"handshake_timeout_seconds": 600}


def test_nothing_is_left_of_the_clients_of_any_protocol(tmp_path):
    ports, settings = node_settings()

    async def scene():
        async with running(1, tmp_path, **settings) as node:
            await found(node)
            await deciding(node)
            async with grpc.aio.insecure_channel(settings["client_address"]) as channel:
                await QueuesStub(channel).CreateQueue(pb.CreateQueueRequest(name=visits.QUEUE, partitions=1))
                return await survivors_of((*visits.OVER_TCP, visits.grpc_streams), visits.Site(ports, channel))

    assert not uvloop.run(scene(), loop_factory=EventLoop)


def test_nothing_is_left_of_clients_with_tls(tmp_path):
    ports, settings = node_settings()
    pki = Pki(tmp_path / "pki")
    tls = pki.node(1)
    files = pki.client()
    context = ssl.create_default_context(cafile=files / "ca.crt")
    context.load_cert_chain(files / "tls.crt", files / "tls.key")

    async def scene():
        async with running(1, tmp_path / "data", tls=tls, **settings) as node:
            await found(node)
            await deciding(node)
            clients = visits.mqtt_sensor, visits.mqtt_over_websocket, visits.probes
            return await survivors_of(clients, visits.Site(ports, tls=context))

    assert not uvloop.run(scene(), loop_factory=EventLoop)


@pytest.mark.processes
@pytest.mark.sweep(quick=0)
def test_closed_tls_connections_free_their_state():
    def used_bytes():
        """What the node has allocated, without RocksDB's memtables."""
        sizes = probe(site.cluster.node(1))["bytes"]
        return sizes["malloc used"] - sizes["memtables"]

    def connect():
        with context.wrap_socket(socket.create_connection((host, int(port))), server_hostname=host) as secure:
            secure.sendall(request("ApiVersions", 0))
            assert secure.recv(4)

    with running_site(nodes=1) as site:
        host, port = site.cluster.kafka_bootstrap.split(":")
        context = site.ssl_context()
        connect()  # the first one loads modules
        before = used_bytes()
        for _ in range(CONNECTIONS):
            connect()
        until(lambda: used_bytes() - before < CONNECTIONS * LEFT_BYTES_MAX, "the memory is freed", pause=0.5)
