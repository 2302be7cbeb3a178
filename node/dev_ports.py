"""Chooses the Kafka ports of `quorumlog dev`, and writes them into a node.toml."""

from __future__ import annotations

import random
import re
from collections.abc import Collection, Sequence
from typing import Final

from quorumlog.node.net.binding import bind

KAFKA_PORT: Final = 9092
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
        first = random.SystemRandom().choice(SPARE_PORTS)
        ports = list(range(first, first + len(ports)))
    return ports


def with_kafka_port(config: str, port: int) -> str:
    """Return the text of a node.toml with that Kafka port."""
    others = re.sub(r"(?m)^[ \t]*kafka_(address|advertised)\b.*\n?", "", config).rstrip("\n")
    return f'{others}\nkafka_address = "localhost:{port}"\nkafka_advertised = "127.0.0.1:{port}"\n'
