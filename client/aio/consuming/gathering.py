"""Collects records into a list until it is full or its time is up, for a program that consumes in batches.

The blocking and the asyncio consumer share it. A *chunk* is the fetched records of one partition; a list may span many.
A `Cursor` is the consumer's state of one partition, and its `Reading` is the program's progress since the last seek.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, override

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.consuming.withholding import Source, Withholding
from quorumlog.core.arguments import require_whole_number
from quorumlog.core.consumer.chunk import LIST_RECORDS
from quorumlog.core.consumer.cursor import Cursor, Reading
from quorumlog.errors import InvalidRequest
from quorumlog.records import Record
from quorumlog.util.durations import Duration, seconds

WAIT_SECONDS = 1.0
"""The default of `ListLimits.seconds`."""

Records = list[Record[Any, Any]]


class ListLimits(NamedTuple):
    """A list is complete when it has `size` records, or `seconds` after its first one."""

    size: int
    seconds: float


def list_limits(prefix: str, size: int | None, wait: Duration | None) -> ListLimits | None:
    """Check the program's arguments `{prefix}size` and `{prefix}wait`. Returns None if it gave neither."""
    if size is None and wait is None:
        return None
    count = LIST_RECORDS if size is None else require_whole_number(f"{prefix}size", size)
    if count < 1:
        raise InvalidRequest(f"{prefix}size={size} is out of range", hint="give at least 1")
    return ListLimits(count, WAIT_SECONDS if wait is None else seconds(f"{prefix}wait", wait))


class Gathering(Withholding):
    """Collects one list from any partitions. The base class keeps the collected records from being committed.

    Until `finish`, the program has seen none of them, so a rebalance can take a partition away without waiting.

    The consumer calls `withhold` before it takes records from a chunk. That adds the chunk's partition to `_sources`,
    the partitions whose commits are held back, and makes it the `_current` one.
    """

    def __init__(self, limits: ListLimits, wake_consumer: Callable[[], None], *, in_group: bool) -> None:
        super().__init__(wake_consumer)
        self._limits = limits
        self._in_group = in_group
        self._parts: list[tuple[Source, Records]] = []
        """The records collected so far, in order, each run of them with its partition."""
        self._count = 0
        """How many records `_parts` has."""
        self.deadline = Deadline(None)
        """When the list is complete even if it is not full. Unlimited until the first record."""

    @property
    @override
    def defers_end(self) -> bool:
        """Whether records were collected. The consumer must then stay open until the program has processed them."""
        return self._count > 0

    def fill(self, take: Callable[[int], Records]) -> bool:
        """Add the records that are ready. Return whether the list is complete; otherwise another chunk is needed.

        `take(n)` calls `withhold`, and returns up to n decoded records of the current chunk.
        """
        while self._count < self._limits.size:
            try:
                records = take(self._limits.size - self._count)
            except Exception:
                # A record cannot be decoded. Deliver the good ones first, or a seek past the bad one would skip them.
                # The next read meets the bad record again, and raises.
                if self._count:
                    return True
                raise
            if not records:  # the chunk is used up, or its turn is over
                self._release_empty()  # the wait may be long, and must not hold back partitions that gave nothing
                return self.deadline.passed  # checked here, as under a steady flow no wait for a chunk times out
            assert self._current is not None, "`take` has called `withhold`"
            if not self._count:
                self.deadline = Deadline(self._limits.seconds)
            self._current.record_count += len(records)
            self._count += len(records)
            self._parts.append((self._current, records))
        return True

    def finish(self) -> tuple[Records, list[tuple[Cursor, Reading]]]:
        """Return the list, which now counts as being processed, and its partitions. Call it on the event loop."""
        self._release_empty()
        for reading, source in list(self._sources.items()):
            # A rebalance has taken the partition away, and its next owner gets these records.
            was_revoked = self._in_group and not source.cursor.active
            # The program has asked for another position. A seek or a reset gives the cursor a new `Reading`, but only
            # the program's seek is `sought`. A reset leaves these records valid.
            was_sought = source.cursor.reading is not reading and source.cursor.reading.sought
            if was_revoked or was_sought:
                self._drop(reading)
        self._mark_delivered()
        self._wake_consumer()  # a rebalance may be waiting for a partition of the previous list
        records = [record for source, part in self._parts if not source.dropped for record in part]
        return records, [(source.cursor, reading) for reading, source in self._sources.items()]
