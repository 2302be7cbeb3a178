"""Loopback ports that no other test process or local cluster gets, even while nothing listens on them."""

from quorumlog.node.dev.cluster import PEER_PORT_DISTANCE
from quorumlog.node.dev.ports import PortClaims

CLAIMS = PortClaims()
"""Released after each test file."""


def free_ports(count: int) -> list[int]:
    return CLAIMS.spare(count)


def free_dev_port() -> int:
    """A `--port` for `quorumlog dev` with up to three nodes."""
    while True:
        ports = free_ports(3)
        if CLAIMS.claim([port + PEER_PORT_DISTANCE for port in ports]):
            return ports[0]
