"""How much of the capacity for sessions each user takes, so that no single one can lock out the others."""

from __future__ import annotations

from heapq import nlargest
from typing import Final

from quorumlog.node.mqtt.reserve import USER_SHARE_MAX, UserShare, leaves_reserve
from quorumlog.proto import mqtt_pb2 as mq

SESSIONS_MAX: Final = 100_000
OPEN_PERCENT: Final = 90
SMALL_PERCENT: Final = 1
"""Below the feature level MQTT_FLEETS: what lies beyond OPEN_PERCENT of a limit is only for users who take at most
this much of it.
"""
USER_SHARES_MAX: Final = 48
"""Below that level: the shared subscriptions that one user can begin, of the topic's 64."""


def user_of(key: bytes) -> bytes:
    """The user in a session's key. Empty for a client without a login."""
    return key.partition(b"\0")[0]


def client_id_of(key: bytes) -> bytes:
    return key.partition(b"\0")[2]


class Usage:
    """The sessions and their estimated memory, in all and by user.

    Invariant: `_counts` and `_sizes` have the same users in the same order, each with at least one session.
    """

    def __init__(self, stored: mq.Usage) -> None:
        users = stored.users[:]
        self._counts: dict[bytes, int] = dict(zip(users, stored.counts[:], strict=True))
        """By user: how many sessions it has."""
        self._sizes: dict[bytes, int] = dict(zip(users, stored.sizes_bytes[:], strict=True))
        """By user: their memory, in bytes."""
        self.count = sum(self._counts.values())
        self.size_bytes = sum(self._sizes.values())
        self.size_bytes_max = 0
        """The limit for `size_bytes`, as the latest step has set it."""

    @property
    def fullness(self) -> float:
        """1 at the limit."""
        return self._share_of(self.count, self.size_bytes)

    def _share_of(self, count: int, size_bytes: int) -> float:
        return max(count / SESSIONS_MAX, size_bytes / self.size_bytes_max if self.size_bytes_max else 0)

    def largest_users(self, count: int) -> list[UserShare]:
        """Those who take most of either limit, the largest first."""
        counts = self._counts
        sizes = self._sizes
        users = nlargest(count, counts, key=counts.__getitem__) + nlargest(count, sizes, key=sizes.__getitem__)
        shares = [UserShare(one, counts[one], self._share_of(counts[one], sizes[one])) for one in dict.fromkeys(users)]
        return nlargest(count, shares, key=lambda one: one.share)

    def add(self, key: bytes, size_bytes: int, count: int = 0) -> None:
        """Both may be negative."""
        user = user_of(key)
        self.count += count
        self.size_bytes += size_bytes
        self._counts[user] = self._counts.get(user, 0) + count
        self._sizes[user] = self._sizes.get(user, 0) + size_bytes
        if not self._counts[user]:
            del self._counts[user], self._sizes[user]

    def has_own_limit(self, user: bytes) -> bool:
        """The clients without a login count as one user, but may take everything while nobody else has a session."""
        return bool(user) or len(self._counts) > (user in self._counts)

    def has_room(self, key: bytes, size_bytes: int, count: int) -> bool:
        """Whether a session's user may add so much."""
        user = user_of(key)
        is_limited = self.has_own_limit(user)
        own_count = self._counts.get(user, 0) + count if is_limited else 0
        own_bytes = self._sizes.get(user, 0) + size_bytes if is_limited else 0
        total_bytes = self.size_bytes + size_bytes
        if total_bytes > self.size_bytes_max and self._sizes:
            # Packet ids and progress are never refused. What one user has gained that way is not held against others.
            largest_bytes = max(self._sizes.values())
            if largest_bytes != self._sizes.get(user):
                total_bytes -= max(0, largest_bytes - int(USER_SHARE_MAX * self.size_bytes_max))
        if count and not leaves_reserve(total=self.count + count, own=own_count, limit=SESSIONS_MAX):
            return False
        return leaves_reserve(total=total_bytes, own=own_bytes, limit=self.size_bytes_max)

    def had_room(self, key: bytes, size_bytes: int, count: int) -> bool:
        """`has_room` below the feature level MQTT_FLEETS, where replicas must decide like those of 0.6."""
        user = user_of(key)
        own_count = self._counts.get(user, 0) + count if user else 0
        own_bytes = self._sizes.get(user, 0) + size_bytes if user else 0
        if count and not _fits(self.count + count, own_count, SESSIONS_MAX):
            return False
        return _fits(self.size_bytes + size_bytes, own_bytes, self.size_bytes_max)

    def store(self, stored: mq.Usage) -> None:
        stored.users.extend(self._counts)
        stored.counts.extend(self._counts.values())
        stored.sizes_bytes.extend(self._sizes.values())


def _fits(total: int, own: int, limit: int) -> bool:
    return 100 * total <= limit * (100 if 100 * own <= SMALL_PERCENT * limit else OPEN_PERCENT)
