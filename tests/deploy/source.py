"""A cluster for mirrors to copy: one node named `old`, with the record `kept` in its topic `history`."""

from pathlib import Path
from typing import NamedTuple

from tests.deploy import image
from tests.deploy.containers import Container, Mount
from tests.deploy.tools import run


class Source(NamedTuple):
    node: Container
    client_tls: Path


def start_source(containers):
    host, pki = containers.host("old"), containers.volume("old-pki")
    run("quorumlog", "cert", pki, f"--node=1={host.address},old", "--client=admin")
    own = {"NODE_ID": "1", "TLS": "/tls", "CLIENT_ADVERTISED": f"{host.address}:7070", "PEER_ADVERTISED": "old:7170"}
    environment = image.ENVIRONMENT | {f"QUORUMLOG_{name}": value for name, value in own.items()}
    mounts = Mount(pki / "node-1", "/tls"), Mount(containers.volume("old-data"), image.VOLUME, read_only=False)
    node = containers.start(host, image.ENTRYPOINT + image.COMMAND, environment, mounts, user=0)
    node.until_said("is uninitialized")
    client = "-b", f"{host.address}:7070", "--tls", pki / "client-admin"
    run("quorumlog", "cluster", "init", "--expect=1", *client)
    run("quorumlog", "topic", "create", "history", "-p", 1, *client)
    run("quorumlog", "produce", "history", *client, input="kept")
    return Source(node, pki / "client-admin")
