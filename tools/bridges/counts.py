"""What a bridge counts for its metrics."""

from collections import Counter
from typing import Literal


class BridgeCounts:
    """Labels never hold what a client has sent, so their number is fixed."""

    def __init__(self) -> None:
        self.requests: Counter[tuple[str, str]] = Counter()
        """By operation and status."""
        self.messages: Counter[tuple[str, str]] = Counter(
            {(direction, outcome): 0 for direction in ("in", "out") for outcome in ("ok", "error")}
        )
        """Message counts. They start at 0, so that the first error shows as an increase."""

    def message(self, direction: Literal["in", "out"], *, ok: bool, count: int = 1) -> None:
        """Count messages on their way into or out of the cluster."""
        self.messages[direction, "ok" if ok else "error"] += count
