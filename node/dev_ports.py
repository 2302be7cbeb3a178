"""Chooses the Kafka, AMQP and console ports of `quorumlog dev`, and writes them into a node.toml."""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from quorumlog.node.net.binding import bind

PROTOCOLS: Final = {"kafka": ("Kafka", 9092), "amqp": ("AMQP", 5672)}
"""By listener: its name for people, and its usual port."""
LISTENERS: Final = PROTOCOLS | {"console": ("the console", 7370)}
SPARE_PORTS: Final = range(12_000, 32_000)
"""Below the ephemeral ports, so that a node that was killed finds its port free again."""


def is_free(port: int) -> bool:
    """Whether a node could listen there, on both loopback addresses."""
    try:
        for probe in bind("localhost", port):
            probe.close()
    except OSError:
        return False
    return True


def choose_ports(preferred: Sequence[int], reserved: Collection[int]) -> list[int]:
    """Return the preferred ports if all are free, and otherwise as many others. 0 is never free."""
    ports = list(preferred)
    while not all(port and port not in reserved and is_free(port) for port in ports):
        first = secrets.choice(SPARE_PORTS)
        ports = list(range(first, first + len(ports)))
    return ports


def with_ports(config: str, ports: Mapping[str, int]) -> str:
    """Return the text of a node.toml with these ports, by listener. 0 turns one off."""
    for listener, port in ports.items():
        config = re.sub(rf"(?m)^[ \t]*{listener}_(address|advertised)\b.*\n?", "", config).rstrip("\n")
        config += f'\n{listener}_address = "localhost:{port}"\n' if port else "\n"
        if listener == "kafka":
            config += f'kafka_advertised = "127.0.0.1:{port}"\n'
    return config
