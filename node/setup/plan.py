"""Which hosts and nodes a cluster has, and the settings that follow from that."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from ipaddress import ip_address
from typing import Final

from quorumlog.node.config.fields import FIELDS
from quorumlog.node.setup.host.machine import SetupFailed

PORTS: Final = {
    "client": 7070,
    "peer": 7170,
    "http": 7270,
    "console": 7370,
    "kafka": 9092,
    "amqp": 5671,
    "mqtt": 8883,
}
"""The listeners that are turned on, each with the port of a host's first node. Further nodes count up from there.

A new row reaches existing hosts with their next bundle. Name it in host/settings.py too.
"""
NODES_PER_HOST_MAX: Final = 64


@dataclass(slots=True)
class Host:
    """A machine. `name` is what nodes and clients dial, and `aliases` are further names for its certificates."""

    name: str
    aliases: list[str] = field(default_factory=list)
    rack: str = ""
    nodes: list[int] = field(default_factory=list)
    leaving: bool = False

    def address(self, listener: str, node_id: int, host: str = "") -> str:
        host = host or self.name
        return f"{f'[{host}]' if ':' in host else host}:{PORTS[listener] + self.nodes.index(node_id)}"


@dataclass(slots=True)
class Plan:
    """What `setup create` was told, and how far `setup finish` has come."""

    hosts: list[Host] = field(default_factory=list)
    last_node_id: int = 0
    """Ids are not reused, because that would make a removed node's certificate valid again."""
    bundle_number: int = 0
    cluster_id: str = ""
    """Set once the cluster is initialized and has its administrator."""
    joined: list[int] = field(default_factory=list)

    @property
    def staying(self) -> list[Host]:
        return [host for host in self.hosts if not host.leaving]

    def addresses(self, listener: str) -> dict[int, str]:
        """By node id, without the hosts that leave."""
        return {node_id: host.address(listener, node_id) for host in self.staying for node_id in host.nodes}

    def find(self, name: str) -> Host | None:
        return next((host for host in self.hosts if name in (host.name, *host.aliases)), None)

    def add(self, given: Host, nodes: int | None) -> None:
        """Add a host, or give a known one more names, a rack or more nodes."""
        if (host := self.find(given.name)) is None:
            self.hosts.append(host := Host(given.name))
        if nodes is not None and nodes < len(host.nodes):
            raise SetupFailed(f"{host.name} has {len(host.nodes)} nodes, and --nodes only adds some")
        for alias in given.aliases:
            if (other := self.find(alias)) is None:
                host.aliases.append(alias)
            elif other is not host:
                raise SetupFailed(f"{alias} is a name of both {other.name} and {host.name}: give it to one")
        host.rack = given.rack or host.rack
        host.leaving = False
        while len(host.nodes) < (nodes or 1):
            self.last_node_id += 1
            host.nodes.append(self.last_node_id)

    def remove(self, name: str) -> None:
        """Mark a host, which `setup finish` then drains and removes."""
        if (host := self.find(name)) is None:
            raise SetupFailed(f"{name} is none of the hosts: {', '.join(one.name for one in self.hosts)}")
        host.leaving = True

    def settings(self, host: Host, node_id: int) -> dict[str, object]:
        """A node's settings, but for the paths, which the host adds."""
        # Debian resolves a machine's own name to loopback, where nobody else could reach a listener.
        listens = host.name if _is_address(host.name) else "0.0.0.0"
        result: dict[str, object] = {"node_id": node_id, "host": host.name} | ({"rack": host.rack} if host.rack else {})
        for listener in PORTS:
            result[f"{listener}_address"] = host.address(listener, node_id, listens)
            if listens != host.name and f"{listener}_advertised" in FIELDS:
                result[f"{listener}_advertised"] = host.address(listener, node_id)
        if names := [name for name in host.aliases if not _is_address(name)]:
            result["console_hosts"] = names
        return result | {"peers": list(self.addresses("peer").values()), "login_required": True}

    def encode(self) -> bytes:
        return json.dumps(asdict(self), indent=2).encode() + b"\n"

    @classmethod
    def decode(cls, text: str) -> Plan:
        """Raises ValueError, TypeError or KeyError."""
        fields = json.loads(text)
        return cls(**fields | {"hosts": [Host(**host) for host in fields["hosts"]]})


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
