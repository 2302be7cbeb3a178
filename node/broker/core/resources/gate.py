"""The conditions under which a node rejects writes."""

from collections.abc import Callable
from dataclasses import dataclass, field

from quorumlog.proto import client_pb2 as pb


@dataclass(slots=True)
class ProduceGate:
    """Reasons for this node not to take records."""

    stopping: bool = False
    disk_full: str | None = None
    disk_total_bytes: int | None = None
    disk_free_bytes: float = float("inf")
    copy_floor_bytes: int = 0
    """With less free space than this, no new replica is built on this node."""
    held_partitions: dict[int, Callable[[], pb.Error | None]] = field(default_factory=dict)
    """By Raft group id: gives the refusal of a partition that has, or may have, overdue records on a filling disk."""
    quarantine_bytes: int = 0
    """The disk space that `quarantine/` takes. Only an operator frees it."""
    pressure: float = 0.0
    """The database's write pressure at the last tick. Cached, because a query costs more than checking a small
    batch."""
