"""Memory accounting for requests: per call, per connection and per pool.

A size is usually known only once the data is in memory. So callers check for capacity first and report the size
afterwards, and the limit can be exceeded by one request, or by the reads in flight.
"""

import sys
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Final, override

from quorumlog.node.containment import Owner
from quorumlog.node.tls.in_use import ClientCertificate
from quorumlog.proto import client_pb2
from quorumlog.proto.errors import make_error

CALL_BYTES: Final = 48 << 10
"""Estimated memory that gRPC and asyncio use for each call, including the call's metadata."""
ITEM_BYTES: Final = 1 << 10
"""Estimated memory for each batch, partition or name in a request, including its part of the response."""
COPIES: Final = 2
"""A message is in memory twice: parsed and as bytes."""
MODEST_SHARE: Final = 1 / 64
"""Once a pool is half full, only connections that hold less than this fraction of the pool may take more."""
NO_ROOM_RETRY_MS: Final = 50
FRAMING_BYTES: Final = 512
FRAMING_SHARE: Final = 1 / 128
"""HTTP/2 and TLS add at most FRAMING_BYTES to a request, plus this fraction of the request's size."""


@dataclass(slots=True, eq=False)
class MemoryAccount:
    """The memory use and state of one connection."""

    held_bytes: int = 0
    undelivered_bytes: int = 0
    """The part of `held_bytes` that is queue messages waiting to be sent to consumers."""
    read_bytes: int = 0
    """The total size of admitted requests, with an allowance for their framing."""
    unused_bytes: int = 0
    """The most by which `read_bytes` has exceeded the bytes that the socket really received.

    The excess arises because the allowance for framing is generous. `unread_bytes` corrects for it. Otherwise a client
    could build up a large excess, which would hide the incomplete messages that gRPC has buffered for it.
    """
    trusted_calls: int = 0
    rounds_without_room: int = 0
    costly_until: float = 0.0
    hung_up: bool = False
    """Whether the connection is closed. Its calls may not have ended yet, but the node does no more work for them."""
    user: str = ""
    """The user whose connection limit this connection counts toward."""
    over_limit: bool = False
    """Whether the connection exceeds its user's connection limit. `MemoryWatch` closes it, since gRPC cannot."""
    closing: bool = False
    """Whether an operator has asked to close the connection. `MemoryWatch` closes it."""
    accepted_certificate: bytes | None = None
    """The client certificate that passed the check after the TLS handshake, so that it is not checked again."""
    certificate: ClientCertificate | None = None
    """The client's certificate, which counts as in use while the connection is open."""
    is_certificate_read: bool = False
    """Whether a gRPC call has looked for `certificate`, so that later calls need not."""
    address: str = ""
    client_id: str = ""
    """The name that a gRPC client has reported for itself."""
    failed_login: str = ""
    """The name of an existing user whose password or token was just refused. Cleared once the refusal is recorded."""
    audited_login: tuple[str | None, str, str] | None = None
    """The user, host and listener that the audit log has last counted for this connection."""
    received_bytes: int = 0
    sent_bytes: int = 0
    abort: Callable[[], object] | None = None
    """Closes a Kafka or AMQP connection after an unexpected exception in one of its requests."""

    @property
    def request_bytes(self) -> int:
        """The bytes that the connection holds, excluding undelivered queue messages."""
        return self.held_bytes - self.undelivered_bytes

    def on_read(self, size_bytes: int) -> None:
        """Count an admitted request."""
        self.received_bytes += size_bytes
        self.read_bytes += size_bytes + FRAMING_BYTES + int(size_bytes * FRAMING_SHARE)

    def unread_bytes(self, received_bytes: int) -> int:
        """Estimate the bytes still buffered in gRPC. `received_bytes` is the total that the socket has received."""
        ahead_bytes = self.read_bytes - received_bytes
        self.unused_bytes = max(self.unused_bytes, ahead_bytes)
        return self.unused_bytes - ahead_bytes


class MemoryPool:
    """The memory shared by the connections of one or more ports, with a `MemoryAccount` per remote address."""

    def __init__(self, size_bytes_max: int) -> None:
        self.size_bytes_max = size_bytes_max
        self.held_bytes = 0
        self.undelivered_bytes = 0
        self.accounts: dict[str, MemoryAccount] = {}
        self.find_closed: Callable[[], None] = lambda: None
        """Finds closed connections, which gRPC does not report, and stops counting them toward their users' limits."""

    def open(self, address: str, base_bytes: int = CALL_BYTES) -> Reservation:
        """Return the reservation for a new call. It takes `base_bytes` from the pool, even if the pool is full."""
        return Reservation(self, self.accounts.setdefault(address, MemoryAccount(address=address)), base_bytes)

    def has_room(self, account: MemoryAccount) -> bool:
        """Whether the connection may take more memory.

        Undelivered messages reduce the pool's capacity, but do not count towards any connection's share.
        """
        if account.request_bytes < self.size_bytes_max * MODEST_SHARE:
            return self.held_bytes < self.size_bytes_max
        return self.held_bytes < (self.size_bytes_max + self.undelivered_bytes) // 2

    def end_round(self, disconnected: Container[str]) -> None:
        """Forget closed connections. For each open one, count the consecutive rounds in which `has_room` was False.

        A round is one check by `MemoryWatch`.
        """
        for address, account in self.accounts.copy().items():
            if account.hung_up or (address in disconnected and not account.held_bytes):
                del self.accounts[address]
            account.rounds_without_room = 0 if self.has_room(account) else account.rounds_without_room + 1


class Reservation(Owner):
    """The memory of one call, and the owner of its work. What it still holds is released when it is closed."""

    name = "a request"

    def __init__(self, pool: MemoryPool, account: MemoryAccount, base_bytes: int = CALL_BYTES) -> None:
        self._pool = pool
        self.account = account
        self._held_bytes = 0
        self._undelivered_bytes = 0
        self._closed = False
        self.on_close: Callable[[], None] | None = None
        self.abort: Callable[[], object] | None = None
        """Fails only this call, where the protocol can."""
        self.trusted = False
        self.request_bytes = 0
        """Bytes held for the call's latest request, and released when the next one arrives."""
        self.hold(base_bytes)

    @property
    def is_over(self) -> bool:
        """Whether the call or its connection has ended."""
        return self._closed or self.account.hung_up

    @property
    def has_room(self) -> bool:
        """Whether the call may take more memory; False once it has ended."""
        return not self.is_over and self._pool.has_room(self.account)

    def hold(self, size_bytes: int) -> None:
        """Add to the memory that the call holds."""
        if not self._closed:
            self._held_bytes += size_bytes
            self.account.held_bytes += size_bytes
            self._pool.held_bytes += size_bytes

    def release(self, size_bytes: int) -> None:
        """Return memory to the pool."""
        self.hold(-size_bytes)
        if self.account.rounds_without_room and self.has_room:
            self.account.rounds_without_room = 0

    def mark_undelivered(self, size_bytes: int) -> None:
        """Count bytes that the call already holds as undelivered queue messages. A negative size reverses this.

        The consumers' credit limits how much can be undelivered.
        """
        if not self._closed:
            self._undelivered_bytes += size_bytes
            self.account.undelivered_bytes += size_bytes
            self._pool.undelivered_bytes += size_bytes

    @override
    def fail(self, error: Exception) -> None:
        if not self._closed and (abort := self.abort or self.account.abort) is not None:
            abort()

    def trust(self) -> None:
        """Exempt a cluster member's stream from the limits: Raft bounds it, and replication must never be blocked."""
        self.trusted = True
        self.account.trusted_calls += 1

    def close(self) -> None:
        """Release all of the call's memory and run `on_close`, now that the call has ended."""
        self.mark_undelivered(-self._undelivered_bytes)
        self.release(self._held_bytes)
        self.account.trusted_calls -= self.trusted
        self._closed = True
        self.abort = None
        if self.on_close is not None:
            self.on_close()
            self.on_close = None


UNLIMITED: Final = MemoryPool(sys.maxsize).open("")
"""The reservation for internal requests, which come through no port."""


def no_room() -> client_pb2.Error:
    """The error for a request that finds the memory pool full."""
    return make_error(
        client_pb2.THROTTLED,
        "the node's memory pool for client requests and unread responses is full",
        hint="retry with smaller requests; if this persists, raise the node's memory_bytes",
        retry_after_ms=NO_ROOM_RETRY_MS,
    )
