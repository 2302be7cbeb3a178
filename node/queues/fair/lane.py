"""A *lane*: the offsets of one key's waiting messages of one priority."""

from array import array
from bisect import bisect_left
from collections.abc import Mapping
from heapq import heappop, heappush
from typing import Final

LANE_BYTES: Final = 512
"""The memory of a lane without its offsets, but with its entries in heaps and dictionaries."""
OFFSET_BYTES: Final = 8

type Rank = tuple[int, int, int, int]
"""A lane's leases, turn, first offset and key hash. The lowest goes next. It is a plain tuple, because every delivery
makes one.
"""


class KeyLane:
    """Its ready messages go before those in the backlog."""

    __slots__ = ("_listed", "_position", "_ready", "key", "rank", "ready_count", "turn")

    def __init__(self, key: int, turn: int) -> None:
        self.key = key
        """The hash of the key."""
        self.turn = turn
        """When it is served among lanes with as many leases; see `Line.next_turn`."""
        self.rank: Rank | None = None
        """Its valid entry in one of its line's heaps; None while it may not be served."""
        self._listed = array("q")
        """From `_position` on: the ascending offsets of its messages in the backlog."""
        self._position = 0
        """The offsets before this index have left the backlog. They are deleted many at a time."""
        self._ready: list[int] | None = None
        """A heap of the offsets of its open messages that wait for a worker. Stale ones are skipped."""
        self.ready_count = 0
        """How many of those are not stale."""

    @property
    def count(self) -> int:
        """How many of its messages wait."""
        return len(self._listed) - self._position + self.ready_count

    # Messages in the backlog.

    def first_listed(self) -> int | None:
        return self._listed[self._position] if self._position < len(self._listed) else None

    def next_listed(self, count_max: int) -> memoryview:
        """Its first offsets in the backlog, without a copy. Drop the result before the lane changes."""
        return memoryview(self._listed)[self._position : self._position + count_max]

    def extend(self, offsets: list[int]) -> None:
        """Add ascending offsets at the end."""
        self._listed.fromlist(offsets)

    def discard(self, offsets: list[int]) -> int:
        """Remove those of these ascending offsets that it lists. Returns how many offsets that frees in memory."""
        listed = self._listed
        start = self._position
        if listed[start : start + len(offsets)].tolist() == offsets:
            return self._advance(start + len(offsets))
        start = bisect_left(listed, offsets[0], start)
        stop = start
        spared = array("q")
        for offset in offsets:
            index = bisect_left(listed, offset, stop)
            if index < len(listed) and listed[index] == offset:
                spared += listed[stop:index]
                stop = index + 1
        listed[start:stop] = spared
        return stop - start - len(spared)

    def discard_below(self, offset: int) -> int:
        """Like `discard`, for all lower offsets."""
        return self._advance(bisect_left(self._listed, offset, self._position))

    def _advance(self, position: int) -> int:
        if 2 * position < len(self._listed):
            self._position = position
            return 0
        del self._listed[:position]
        self._position = 0
        return position

    @property
    def size_bytes(self) -> int:
        return LANE_BYTES + OFFSET_BYTES * len(self._listed)

    # Open messages.

    def first_ready(self, keys: Mapping[int, int]) -> int:
        """The lowest of its ready offsets. It must have one.

        `keys` has the key of each ready offset. That tells stale ones, including those that have moved to another lane.
        """
        ready = self._ready
        assert ready is not None
        while keys.get(ready[0]) != self.key:
            heappop(ready)
        return ready[0]

    def add_ready(self, offset: int) -> None:
        if self._ready is None:
            self._ready = []
        heappush(self._ready, offset)
        self.ready_count += 1

    def remove_ready(self, offset: int) -> None:
        assert self._ready is not None
        self.ready_count -= 1
        if not self.ready_count:
            self._ready = None
        elif self._ready[0] == offset:
            heappop(self._ready)
