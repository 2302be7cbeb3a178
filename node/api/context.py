"""What a listener knows about a request, and the memory accounting that it needs for one."""

from __future__ import annotations

from dataclasses import dataclass

from quorumlog.node.broker.core.request_memory import ITEM_BYTES, UNLIMITED, MemoryPool, Reservation
from quorumlog.proto import client_pb2

__all__ = ["ITEM_BYTES", "MemoryPool", "RequestContext", "RequestRejected", "Reservation"]


@dataclass(frozen=True, slots=True)
class RequestContext:
    """The caller of a request or a stream."""

    listener: str
    principal: str | None = None
    """The authenticated name; None for an anonymous caller."""
    reservation: Reservation = UNLIMITED


class RequestRejected(Exception):
    """The request did not reach its handler, and had no effect."""

    def __init__(self, error: client_pb2.Error) -> None:
        super().__init__(error.message)
        self.error = error
