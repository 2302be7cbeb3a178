"""Reads of old records, off the loop; and how long they keep their readers waiting."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol, TypeVar

from quorumlog.node.clock import Clock
from quorumlog.node.storage.interface import Storage

HANGING_SECONDS: Final = 10.0
"""A read that takes longer is told of. Nothing else would: the node leads on, and takes records."""

T = TypeVar("T")


class ColdReader(Protocol):
    """Reads off the loop: threads in the server, virtual time in a simulator."""

    def submit(self, read: Callable[[Storage], T], done: Callable[[T], None]) -> None:
        """Call `read`, then `done` with what it gave from the driving thread. Whatever `read` raises ends the node."""


class TimedReads:
    """A ColdReader that knows since when its reads are under way."""

    def __init__(self, cold: ColdReader, clock: Clock) -> None:
        self._cold = cold
        self._clock = clock
        self._began: dict[object, float] = {}  # the oldest first

    def submit(self, read: Callable[[Storage], T], done: Callable[[T], None]) -> None:
        """See ColdReader."""

        def on_read(result: T) -> None:
            del self._began[on_read]
            done(result)

        self._began[on_read] = self._clock.now()
        self._cold.submit(read, on_read)

    def waited_seconds(self) -> float:
        """For how long the oldest read has been under way; 0 without any."""
        now = self._clock.now()
        return now - next(iter(self._began.values()), now)
