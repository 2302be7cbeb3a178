"""A closed connection gives its memory back without waiting for the garbage collector."""

import socket

import pytest

from dev.bench.memory import probe, running_site
from quorumlog.chaos.sim.clients.kafka.client import request
from tests.harness.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.processes]
CONNECTIONS = 200
LEFT_BYTES_MAX = 12_000
"""For each connection. OpenSSL's state takes about 30 kB."""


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
