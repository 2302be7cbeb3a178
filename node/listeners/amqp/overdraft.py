"""Half-read messages can fill the memory pool by themselves. Unless one may go on, all wait for each other."""

from __future__ import annotations

from typing import Final

from quorumlog.node.api.context import MemoryPool

TURN_SECONDS: Final = 1.0
POOL_SHARE_MAX: Final = 3 / 4


class Overdraft:
    """Lets one connection of a node at a time read on without room."""

    def __init__(self, pool: MemoryPool) -> None:
        self._pool = pool
        self._holder: object = None
        self._until = 0.0

    def allows(self, connection: object, now: float) -> bool:
        """Ask for the turn."""
        if self._holder is None or now >= self._until:
            self._holder, self._until = connection, now + TURN_SECONDS
        return self._holder is connection and self._pool.held_bytes < self._pool.size_bytes_max * POOL_SHARE_MAX

    def release(self, connection: object) -> None:
        """Give the turn back, if the connection has it."""
        if self._holder is connection:
            self._holder = None
