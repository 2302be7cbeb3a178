"""Decides which partition a consumer delivers next, so that no backlog keeps the other partitions waiting.

A `Cursor` is the consumer's state of one partition. A `Chunk` is its fetched records, as the program iterates them.
A *turn* is the time for which the program gets records of one chunk.
"""

import math
from collections import deque
from collections.abc import Callable
from operator import attrgetter

from quorumlog.core.consumer.chunk import Chunk
from quorumlog.core.consumer.cursor import Cursor

# Turns are sized so that each partition has one within a second. The lower limit keeps the cost of switching small.
ROUND_SECONDS = 1.0
TURN_SECONDS_MIN = 0.02
TURN_SECONDS_MAX = 0.1
# While the prefetch budget is used up ("crowded"), records left after a turn are dropped and must be fetched again.
# Such a turn is longer, so that a fast reader can finish its chunk.
CROWDED_TURN_SECONDS = 0.3
# Fetches stay rationed for this long after the last turn that ran out of time.
RATION_SECONDS = 10.0


class Turns:
    """The partitions of one consumer take turns. A chunk that is unfinished after its turn is *parked* until the next.

    Parked chunks count against `prefetch_bytes`. With a slow program they could fill that budget for hours, and other
    partitions could not be fetched. So if the budget is `crowded`, the unfinished chunk is dropped instead, and for a
    while each partition may fetch only an equal share of the budget, its `ration`.
    """

    def __init__(self, new_chunk: Callable[[Cursor], Chunk], prefetch_bytes: int, clock: Callable[[], float]) -> None:
        self.crowded = False
        """Whether a partition that has nothing to deliver waits for prefetch budget."""
        self._new_chunk = new_chunk
        self._prefetch_bytes = prefetch_bytes
        self._clock = clock
        self._order: deque[Cursor] = deque()
        """The partitions, beginning with the next to get a turn."""
        self._current: Chunk | None = None
        """The chunk that has its turn now."""
        self._began_crowded = False
        """The value of `crowded` when the current turn began."""
        self._rationed_until = -math.inf
        """When rationing ends, in seconds of `clock`."""

    def add(self, cursor: Cursor) -> None:
        """Add a partition at the end of the rotation."""
        self._order.append(cursor)

    def remove(self, cursor: Cursor) -> None:
        """Give a partition no more turns."""
        self._order.remove(cursor)

    def is_empty(self, cursor: Cursor) -> bool:
        """Whether a partition neither has its turn, nor records for the next one."""
        return not cursor.buffered_bytes and (self._current is None or self._current.cursor is not cursor)

    def ration(self, now: float) -> int | None:
        """Return how many bytes a partition may fetch at once; None if fetches are not rationed."""
        if now > self._rationed_until or not self._order:
            return None
        # A partition may hold a parked chunk, a buffer and a fetch in flight, so each is limited to a quarter
        # of the partition's equal share of the budget.
        return max(1, self._prefetch_bytes // (4 * len(self._order)))

    def take(self) -> Chunk | None:
        """End the current turn, and return the next partition's chunk, or None if no partition has records.

        Raises the error of a partition that has one, when its turn comes.
        """
        if self._current is not None:
            self._end_turn(self._current)
            self._current = None
        for visited, cursor in enumerate(self._order, 1):
            # Some fetched records were discarded undelivered. Rewinding drops the rest, and fetches them again.
            if cursor.unreadable:
                cursor.rewind()
            if cursor.parked is not None or cursor.buffered:
                self._order.rotate(-visited)  # the next search begins after this partition
                chunk = cursor.parked if isinstance(cursor.parked, Chunk) else self._new_chunk(cursor)
                self._began_crowded = self.crowded
                chunk.begin_turn(self._clock, self._turn_seconds())
                # Make no calls until the caller holds the chunk: a signal handler may raise after any call, and these
                # batches would be lost, since the next fetch starts after them.
                if chunk is cursor.parked:
                    cursor.parked = None
                    cursor.buffered_bytes -= cursor.parked_bytes
                else:
                    # The new chunk is empty, so this swap moves the buffered batches into it.
                    chunk.batches, cursor.buffered = cursor.buffered, chunk.batches
                    cursor.buffered_bytes = 0
                self._current = chunk
                return chunk
            if cursor.error is not None:
                self._order.rotate(-visited)
                raise cursor.error.with_traceback(None)  # or the traceback grows with every raise
        return None

    def _turn_seconds(self) -> float:
        if self.crowded:
            return CROWDED_TURN_SECONDS
        return min(TURN_SECONDS_MAX, max(TURN_SECONDS_MIN, ROUND_SECONDS / len(self._order)))

    def _end_turn(self, chunk: Chunk) -> None:
        """Park what is left of the chunk. If its partition has a backlog, let the others go first."""
        cursor = chunk.cursor
        now = self._clock()
        # A partition has a backlog if its turn ran out of time, and its log has more records.
        cursor.backlogged = now > chunk.turn_ends and cursor.next_offset() < cursor.high_watermark
        if chunk.unfinished and cursor.parked is None:
            size_bytes = chunk.size_bytes
            cursor.parked = chunk
            cursor.parked_bytes = size_bytes
            cursor.buffered_bytes += size_bytes
        if not cursor.backlogged:
            return
        # Partitions without a backlog move to the front, so that they wait for one full turn at most.
        self._order = deque(sorted(self._order, key=attrgetter("backlogged")))
        if self._began_crowded and self.crowded and cursor.parked is not None:
            self._make_room(cursor, now)
        elif now <= self._rationed_until:
            self._rationed_until = now + RATION_SECONDS

    def _make_room(self, slow: Cursor, now: float) -> None:
        """Drop the fetched records of `slow`. When rationing begins, do so for each partition above its ration too."""
        rationing_begins = now > self._rationed_until
        self._rationed_until = now + RATION_SECONDS
        ration = self.ration(now) or 0
        for cursor in self._order:
            if cursor is slow or (rationing_begins and cursor.buffered_bytes > ration):
                cursor.rewind()
        self.crowded = False
