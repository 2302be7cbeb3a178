"""Counts each user's MQTT sessions and their memory, and limits them so that no user can lock out the others.

A user must leave a *reserve* free for the others, which grows with what it holds itself (`leaves_reserve`). So one user
gets at most the fraction USER_SHARE_MAX of a limit.
"""

from heapq import nlargest
from typing import Final

from quorumlog.node.mqtt.reserve import USER_SHARE_MAX, UserShare, leaves_reserve
from quorumlog.proto import mqtt_pb2 as mq

SESSIONS_MAX: Final = 100_000

# The rules of level 12. They only serve to replay its stored steps.
OPEN_PERCENT: Final = 90
"""Any user may fill a limit up to here."""
SMALL_PERCENT: Final = 1
"""A user who holds at most this much of a limit may also use the rest."""
SHARED_SUBSCRIPTIONS_PER_USER: Final = 48
"""How many shared subscriptions one user can begin, of the topic's 64."""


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
        """The limit for `size_bytes`. The leader sets it in each log entry, so that all replicas use the same."""

    @property
    def fullness(self) -> float:
        """The used fraction of the limit on sessions, or of the limit on their memory if that is higher."""
        return self._share_of(self.count, self.size_bytes)

    def _share_of(self, count: int, size_bytes: int) -> float:
        return max(count / SESSIONS_MAX, size_bytes / self.size_bytes_max if self.size_bytes_max else 0)

    def largest_users(self, count: int) -> list[UserShare]:
        """The `count` users who take most of either limit, the largest first."""
        counts = self._counts
        sizes = self._sizes
        users = nlargest(count, counts, key=counts.__getitem__) + nlargest(count, sizes, key=sizes.__getitem__)
        shares = [UserShare(one, counts[one], self._share_of(counts[one], sizes[one])) for one in dict.fromkeys(users)]
        return nlargest(count, shares, key=lambda one: one.share)

    def add(self, key: bytes, size_bytes: int, count: int = 0) -> None:
        """Add memory and `count` sessions to the user of the session `key`. Negative amounts subtract."""
        user = user_of(key)
        self.count += count
        self.size_bytes += size_bytes
        self._counts[user] = self._counts.get(user, 0) + count
        self._sizes[user] = self._sizes.get(user, 0) + size_bytes
        if not self._counts[user]:
            del self._counts[user], self._sizes[user]

    def count_of(self, user: bytes) -> int:
        return self._counts.get(user, 0)

    def has_own_limit(self, user: bytes) -> bool:
        """Whether the user must leave a reserve for others.

        The clients without a login count as one user, but may take everything while nobody else has a session.
        """
        if user:
            return True
        other_users = len(self._counts) - (1 if user in self._counts else 0)
        return other_users > 0

    def has_room(self, key: bytes, size_bytes: int, count: int) -> bool:
        """Whether the user of the session `key` may add `size_bytes` of memory and `count` sessions."""
        user = user_of(key)
        is_limited = self.has_own_limit(user)
        # A user who counts as holding 0 needs to leave no reserve, so only the totals limit it.
        own_count = (self._counts.get(user, 0) + count) if is_limited else 0
        own_bytes = (self._sizes.get(user, 0) + size_bytes) if is_limited else 0
        total_bytes = self.size_bytes + size_bytes
        if total_bytes > self.size_bytes_max and self._sizes:
            # Packet ids and progress are never refused, so a user can outgrow its share. Others must not pay for that.
            largest_bytes = max(self._sizes.values())
            is_largest = largest_bytes == self._sizes.get(user)
            if not is_largest:
                total_bytes -= max(0, largest_bytes - int(USER_SHARE_MAX * self.size_bytes_max))
        if count and not leaves_reserve(total=self.count + count, own=own_count, limit=SESSIONS_MAX):
            return False
        return leaves_reserve(total=total_bytes, own=own_bytes, limit=self.size_bytes_max)

    def has_room_before_fleets(self, key: bytes, size_bytes: int, count: int) -> bool:
        """`has_room` for replaying a stored step of level 12, which must be decided as it was then."""
        user = user_of(key)
        own_count = (self._counts.get(user, 0) + count) if user else 0
        own_bytes = (self._sizes.get(user, 0) + size_bytes) if user else 0
        if count and not _fits(self.count + count, own_count, SESSIONS_MAX):
            return False
        return _fits(self.size_bytes + size_bytes, own_bytes, self.size_bytes_max)

    def store(self, stored: mq.Usage) -> None:
        stored.users.extend(self._counts)
        stored.counts.extend(self._counts.values())
        stored.sizes_bytes.extend(self._sizes.values())


def _fits(total: int, own: int, limit: int) -> bool:
    is_small_user = 100 * own <= SMALL_PERCENT * limit
    usable_percent = 100 if is_small_user else OPEN_PERCENT
    return 100 * total <= limit * usable_percent
