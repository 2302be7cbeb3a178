"""Decides which partition a consumer delivers next, so that no backlog keeps the other partitions waiting."""

import math
from collections import deque
from collections.abc import Callable
from operator import attrgetter

from quorumlog.core.consumer.cursor import Chunk, Cursor

# Turns are sized so that all partitions have one within a second. The lower limit keeps the cost of changing small.
ROUND_SECONDS = 1.0
TURN_SECONDS_MIN = 0.02
TURN_SECONDS_MAX = 0.1
# What is left after a crowded turn is fetched again. So that turn is long enough for a fast reader to leave nothing.
CROWDED_TURN_SECONDS = 0.3
# Fetches stay rationed for this long after the last turn that ran out of time.
RATION_SECONDS = 10.0


class Turns:
    """The partitions of one consumer take turns, in rotation. What a turn leaves over is parked until the next.

    A slow program takes hours over full buffers, and meanwhile the other partitions could not be fetched. So if the
    prefetch budget is `crowded`, the leftover is dropped instead, and each partition gets a `ration` of the budget.
    """

    def __init__(self, new_chunk: Callable[[Cursor], Chunk], prefetch_bytes: int, clock: Callable[[], float]) -> None:
        self.crowded = False
        """Whether a partition that has nothing to deliver waits for prefetch budget."""
        self._new_chunk = new_chunk
        self._prefetch_bytes = prefetch_bytes
        self._clock = clock
        self._order: deque[Cursor] = deque()
        self._current: Chunk | None = None
        self._began_crowded = False
        self._rationed_until = -math.inf

    def add(self, cursor: Cursor) -> None:
        """Put a partition last."""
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
        # A partition may hold a parked chunk, a buffer, and the budget of a fetch in flight.
        return max(1, self._prefetch_bytes // (4 * len(self._order)))

    def take(self) -> Chunk | None:
        """See `FetchCore.take`."""
        if self._current is not None:
            self._end_turn(self._current)
            self._current = None
        for visited, cursor in enumerate(self._order, 1):
            if cursor.unreadable:
                cursor.rewind()
            if cursor.parked is not None or cursor.buffered:
                self._order.rotate(-visited)
                chunk = cursor.parked or self._new_chunk(cursor)
                self._began_crowded = self.crowded
                chunk.begin_turn(self._clock, self._turn_seconds())
                # Make no calls until the caller holds the chunk: a signal handler may raise after any call, and these
                # batches would be lost, since the next fetch starts after them.
                if chunk is cursor.parked:
                    cursor.parked = None
                    cursor.buffered_bytes -= cursor.parked_bytes
                else:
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
        cursor, now = chunk.cursor, self._clock()
        cursor.backlogged = now > chunk.turn_ends and cursor.next_offset() < cursor.high_watermark
        if chunk.unfinished and cursor.parked is None:
            size_bytes = chunk.size_bytes
            cursor.parked, cursor.parked_bytes = chunk, size_bytes
            cursor.buffered_bytes += size_bytes
        if not cursor.backlogged:
            return
        # The quiet partitions come next, so that they wait for one backlog's turn and not for those of all.
        self._order = deque(sorted(self._order, key=attrgetter("backlogged")))
        if self._began_crowded and self.crowded and cursor.parked is not None:
            self._make_room(cursor, now)
        elif now <= self._rationed_until:
            self._rationed_until = now + RATION_SECONDS

    def _make_room(self, slow: Cursor, now: float) -> None:
        """Drop the records of `slow`. When rationing begins, also drop those of all that hold more than a ration."""
        begins = now > self._rationed_until
        self._rationed_until = now + RATION_SECONDS
        ration = self.ration(now) or 0
        for cursor in self._order:
            if cursor is slow or (begins and cursor.buffered_bytes > ration):
                cursor.rewind()
        self.crowded = False
