"""The state of one `Consumer.to_arrow` call, shared by the blocking and the asyncio consumer."""

from collections.abc import Callable
from typing import Any, override

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.consuming.subscription import ConsumerSettings
from quorumlog.aio.consuming.withholding import Source, Withholding
from quorumlog.core.arguments import require_whole_number
from quorumlog.core.consumer.cursor import Reading
from quorumlog.errors import InvalidRequest
from quorumlog.records import Record
from quorumlog.util.arrow import TableBuilder
from quorumlog.util.durations import Timeout, limit


class TableRead(Withholding):
    """Collects records until a count or a deadline, and keeps them from being committed until `finish`.

    `drop_lost`, `finish` and `abort` must run on the event loop, where partitions are revoked and committed.

    Raises:
        InvalidRequest: the read is endless or unsafe.
    """

    def __init__(
        self,
        settings: ConsumerSettings,
        max_records: int | None,
        timeout: Timeout,
        wake_consumer: Callable[[], None],
        schema: Any,
    ) -> None:
        if all(end is None for end in (settings.fetch.stop, settings.fetch.stop_offset, max_records, timeout)):
            raise InvalidRequest(
                "to_arrow() would never return",
                hint='create the consumer with stop="latest", or pass max_records or timeout',
            )
        if settings.group is not None and settings.commit != "manual":
            raise InvalidRequest(
                "to_arrow() with automatic commits would commit records before you have the table",
                hint='create the consumer with commit="manual", and call commit() once the table is stored',
            )
        super().__init__(wake_consumer)
        self.builder = TableBuilder(schema)
        self.deadline = Deadline(limit("timeout", timeout))
        self.remaining = None if max_records is None else require_whole_number("max_records", max_records)
        self._in_group = settings.group is not None
        self._ended = False
        self._lists: list[tuple[Source, int]] = []
        """The source and length of each list, in the table's order."""

    @property
    def done(self) -> bool:
        """Whether the count, the deadline or the consumer's stop is reached."""
        return self._ended or self.remaining == 0

    def add(self, records: list[Record[Any, Any]]) -> None:
        """Take the next records of one partition. An empty list ends the read."""
        if records:
            assert self._current is not None
            self._current.record_count += len(records)
            self._lists.append((self._current, len(records)))
        self.builder.add(records)
        if self.remaining is not None:
            self.remaining -= len(records)
        self._ended = not records or self.deadline.passed

    def drop_lost(self) -> None:
        """Drop the rows of partitions that the group has taken away. They no longer count towards `max_records`."""
        for reading, source in list(self._sources.items()):
            if self._in_group and not source.cursor.active:
                self._drop(reading)

    def finish(self, table: Any) -> Any:
        """Return `table` without the rows of lost partitions, and let the others be committed."""
        self.drop_lost()
        if any(source.dropped for source, _ in self._lists):
            kept, start = [], 0
            for source, rows in self._lists:
                if not source.dropped:
                    kept += table.slice(start, rows).to_batches()
                start += rows
            table = table.from_batches(kept, table.schema)
        for reading in self._sources:
            reading.withheld = None
        return table

    @override
    def _drop(self, reading: Reading) -> None:
        if self.remaining is not None:
            self.remaining += self._sources[reading].record_count
        super()._drop(reading)
