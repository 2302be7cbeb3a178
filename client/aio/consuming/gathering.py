"""Lists of records by size and time, shared by the blocking and the asyncio consumer."""

from collections.abc import Callable
from typing import Any, NamedTuple

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.consuming.withholding import Source, Withholding
from quorumlog.core.consumer.cursor import LIST_RECORDS, Cursor, Reading
from quorumlog.core.consumer.positions import whole_number
from quorumlog.errors import InvalidRequest
from quorumlog.records import Record
from quorumlog.util.durations import Duration, seconds

WAIT_SECONDS = 1.0

Records = list[Record[Any, Any]]


class ListLimits(NamedTuple):
    """A list is complete when it has `size` records, or `seconds` after its first one."""

    size: int
    seconds: float


def list_limits(prefix: str, size: int | None, wait: Duration | None) -> ListLimits | None:
    """Check the program's arguments, whose names begin with `prefix`. None if it gave neither."""
    if size is None and wait is None:
        return None
    if (count := LIST_RECORDS if size is None else whole_number(f"{prefix}size", size)) < 1:
        raise InvalidRequest(f"{prefix}size={size} is out of range", hint="give at least 1")
    return ListLimits(count, WAIT_SECONDS if wait is None else seconds(f"{prefix}wait", wait))


class Gathering(Withholding):
    """Collects one list from any partitions. Until `finish`, a rebalance can take a partition without waiting."""

    def __init__(self, limits: ListLimits, on_rewind: Callable[[], None], *, in_group: bool) -> None:
        super().__init__(on_rewind)
        self._limits = limits
        self._in_group = in_group
        self._parts: list[tuple[Source, Records]] = []
        self._count = 0
        self.deadline = Deadline(None)

    @property
    def defers_end(self) -> bool:
        return self._count > 0

    def fill(self, take: Callable[[int], Records]) -> bool:
        """Add what `take` has ready. Return whether the list is complete; otherwise another chunk is needed."""
        while self._count < self._limits.size:
            try:
                records = take(self._limits.size - self._count)
            except Exception:
                # The next read meets the bad record again. A program that seeks past it must not skip the good ones.
                if self._count:
                    return True
                raise
            if not records:
                self._release_empty()
                return self.deadline.passed  # a steady flow never lets the wait for a chunk time out
            assert self._current is not None
            if not self._count:
                self.deadline = Deadline(self._limits.seconds)
            self._current.rows += len(records)
            self._count += len(records)
            self._parts.append((self._current, records))
        return True

    def _release_empty(self) -> None:
        """Let a partition be committed that had only transaction markers or skipped records."""
        for reading in [reading for reading, source in self._sources.items() if not source.rows]:
            del self._sources[reading]
            reading.commit_limit = None

    def finish(self) -> tuple[Records, list[tuple[Cursor, Reading]]]:
        """Return the list and its sources, which now count as being processed. Call it on the event loop.

        The records of a partition that the group has taken, or that the program has moved, are left out.
        """
        self._release_empty()
        for reading, source in list(self._sources.items()):
            cursor = source.cursor
            if (self._in_group and not cursor.active) or (cursor.reading is not reading and cursor.reading.sought):
                self._drop(reading)
        for reading, source in self._sources.items():
            reading.last_processed = source.last_delivered
            reading.commit_limit = None
            source.cursor.is_processing = True
        self._on_rewind()
        records = [record for source, part in self._parts if not source.dropped for record in part]
        return records, [(source.cursor, reading) for reading, source in self._sources.items()]
