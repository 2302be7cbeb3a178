"""How much of the room for sessions each user takes, so that no single one can lock out the others."""

from __future__ import annotations

from typing import Final

from quorumlog.proto import mqtt_pb2 as mq

SESSIONS_MAX: Final = 100_000
OPEN_PERCENT: Final = 90
SMALL_PERCENT: Final = 1
"""What lies beyond OPEN_PERCENT of a limit is only for users who take at most this much of it."""
USER_SHARES_MAX: Final = 48
"""The shared subscriptions that one user can begin. A topic has room for 64."""


def user_of(key: bytes) -> bytes:
    """Empty for a client without a login. Nothing tells those apart, so they have no limit of their own."""
    return key.partition(b"\0")[0]


class Usage:
    """The sessions and their estimated memory, in all and by user."""

    def __init__(self, stored: mq.Usage) -> None:
        users = stored.users[:]
        self._counts: dict[bytes, int] = dict(zip(users, stored.counts[:], strict=True))
        self._sizes: dict[bytes, int] = dict(zip(users, stored.sizes_bytes[:], strict=True))
        self.count, self.size_bytes = sum(self._counts.values()), sum(self._sizes.values())
        self.size_bytes_max = 0
        """As the latest step has set it."""

    @property
    def fullness(self) -> float:
        """1 at the limit."""
        return max(self.count / SESSIONS_MAX, self.size_bytes / self.size_bytes_max if self.size_bytes_max else 0)

    def add(self, key: bytes, size_bytes: int, count: int = 0) -> None:
        """Both may be negative."""
        user = user_of(key)
        self.count, self.size_bytes = self.count + count, self.size_bytes + size_bytes
        self._counts[user] = self._counts.get(user, 0) + count
        self._sizes[user] = self._sizes.get(user, 0) + size_bytes
        if not self._counts[user]:
            del self._counts[user], self._sizes[user]

    def has_room(self, key: bytes, size_bytes: int, count: int = 0) -> bool:
        user = user_of(key)
        own_count, own_bytes = (self._counts.get(user, 0) + count, self._sizes.get(user, 0)) if user else (0, 0)
        return (not count or _fits(self.count + count, own_count, SESSIONS_MAX)) and _fits(
            self.size_bytes + size_bytes, own_bytes + size_bytes * bool(user), self.size_bytes_max
        )

    def store(self, stored: mq.Usage) -> None:
        stored.users.extend(self._counts)
        stored.counts.extend(self._counts.values())
        stored.sizes_bytes.extend(self._sizes.values())


def _fits(total: int, own: int, limit: int) -> bool:
    return 100 * total <= limit * (100 if 100 * own <= SMALL_PERCENT * limit else OPEN_PERCENT)
