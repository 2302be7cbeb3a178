"""The interface between a TCP connection and the sans-IO protocol that runs on it."""

from collections.abc import Callable, Iterable
from typing import Protocol

from quorumlog.node.api.client_api import Cancel
from quorumlog.node.broker.core.resources.request_memory import MemoryAccount

Split = Callable[[bytes], Iterable[bytes]]


class Link(Protocol):
    """An accepted connection, after its TLS handshake if there is one."""

    listener: str
    host: str
    """The client's IP address."""
    principal: str | None
    """The common name in the client's certificate."""
    account: MemoryAccount
    """For reservations in `ClientApi.pool`. The link itself reserves for unsent output."""
    writable: bool
    """False while the client is behind with reading."""

    @property
    def costly_work_waits(self) -> bool:
        """Whether the node pauses after costly work of any connection."""

    @property
    def throttled(self) -> bool:
        """Whether the connection has used too much event-loop time, and must pause."""

    def write(self, data: bytes, split: Split | None = None) -> None:
        """Send data, unless the connection is closed. With TLS, each piece from `split` gets records of its own."""

    def acknowledge(self) -> None:
        """Send TCP's ACK now, not with the next write. Until then, Nagle's algorithm holds a client's packets back."""

    def set_reading(self, reading: bool) -> None:
        """Pause or resume `on_data`."""

    def call_later(self, seconds: float, action: Callable[[], None]) -> Cancel:
        """Run `action` on the event loop, unless the node has stopped. Only a timer with a delay can be cancelled."""

    def warn(self, message: str) -> None:
        """Log a fault of the client, under a rate limit."""

    def close(self, reason: str | None = None) -> None:
        """Close the connection. The first reason is logged."""


class StreamHandler(Protocol):
    """The protocol's side of a connection."""

    @property
    def busy(self) -> bool:
        """Whether a silent connection is waiting for the node, and so is not idle."""

    def on_data(self, data: bytes) -> None:
        """Bytes have arrived."""

    def on_writable(self) -> None:
        """`Link.writable` has become true."""

    def on_stopping(self) -> None:
        """The node stops, and is about to close the connection."""

    def is_drained(self, silent_seconds: float) -> bool:
        """Whether a stopping node may close the connection, which has had no traffic for `silent_seconds`."""

    def on_closed(self) -> None:
        """The connection has ended, from either side. Called once."""


def other_protocol(first_bytes: bytes) -> str | None:
    """Recognize a misdirected client by its first four bytes, and name the fix."""
    if first_bytes.startswith(b"\x16\x03"):
        return "the client speaks TLS, but this port is plain text: turn TLS off in the client, or set tls on the node"
    if first_bytes == b"AMQP":
        return "the client speaks AMQP: connect it to amqp_address"
    if first_bytes[:1] + first_bytes[2:] == b"\x10\0\4":
        return "the client speaks MQTT: connect it to mqtt_address"
    if first_bytes == b"PRI ":
        return "the client speaks gRPC or HTTP/2: connect it to client_address"
    if first_bytes in (b"GET ", b"POST", b"PUT ", b"HEAD", b"OPTI", b"DELE", b"CONN", b"PATC"):
        return "the client speaks HTTP: health checks and metrics are at http_address"
    return None
