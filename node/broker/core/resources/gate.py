"""The conditions under which a node rejects writes."""

from dataclasses import dataclass


@dataclass(slots=True)
class ProduceGate:
    """Reasons for this node not to take records."""

    stopping: bool = False
    disk_full: str | None = None
    disk_total_bytes: int | None = None
    disk_free_bytes: float = float("inf")
    copy_floor_bytes: int = 0
    """With less free space than this, no new replica is built on this node."""
    quarantine_bytes: int = 0
    """The disk space that `quarantine/` takes. Only an operator frees it."""
    pressure: float = 0.0
    """The database's write pressure at the last tick. Cached, because a query costs more than checking a small
    batch."""
