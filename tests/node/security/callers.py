"""Callers with an address of their own on loopback, and what the audit log says of them."""

import http.client
import json
import socket
from base64 import b64encode
from contextlib import closing


def http_status(address, request, login=None, body=None, *, source="127.0.0.1", headers=(), tls=None):
    options = {"timeout": 60, "source_address": (source, 0)} | ({"context": tls} if tls else {})
    headers = {"Content-Type": "application/json", **dict(headers)}
    if login:
        headers["Authorization"] = b"Basic " + b64encode(login.encode())
    with closing((http.client.HTTPSConnection if tls else http.client.HTTPConnection)(address, **options)) as opened:
        opened.request(*request.split(), body and json.dumps(body), headers)
        with opened.getresponse() as response:
            response.read()
            return response.status


def connect_from(source, address, first_bytes=b""):
    host, port = address.split(":")
    opened = socket.create_connection((host, int(port)), 30, (source, 0))
    opened.sendall(first_bytes)
    return opened


def audited(cluster, **fields):
    """The events of all nodes that have these fields."""
    lines = (line for line in cluster.logs().splitlines() if '{"time"' in line and line.endswith("}"))
    events = (json.loads(line[line.index('{"time"') :]) for line in lines)
    return [event for event in events if all(event.get(name) == value for name, value in fields.items())]
