"""A bare Kafka connection, for requests and responses that no client library exposes."""

import socket
import struct
from collections import deque

from quorumlog.chaos.sim.clients.kafka.client import BY_NAME, request, response


def framed(body):
    return struct.pack(">i", len(body)) + body


class Wire:
    def __init__(self, address, tls=None):
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), 30)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self.file = self.socket.makefile("rb")
        self._sent, self._awaited = 0, deque()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.file.close()
        self.socket.close()

    def send(self, name, version, /, **fields):
        self._sent += 1
        self.socket.sendall(request(name, version, self._sent, **fields))
        if fields.get("acks") != 0:
            self._awaited.append((BY_NAME[name], version, self._sent))

    def receive(self):
        api, version, expected_id = self._awaited.popleft()
        size, correlation_id = struct.unpack(">ii", self.file.read(8))
        assert correlation_id == expected_id
        return response(api.name, version, self.file.read(size - 4))

    def call(self, name, version, /, **fields):
        self.send(name, version, **fields)
        return self.receive()

    def is_closed(self):
        try:
            return self.file.read(1) == b""
        except ConnectionError:
            return True


def call(cluster, node_id, api, version, /, **fields):
    with Wire(cluster.addresses[node_id]) as wire:
        return wire.call(api, version, **fields)
