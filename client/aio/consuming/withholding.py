"""Keeps a consumer from committing records that it has collected for a list or table, but not yet delivered.

A *chunk* is the fetched records of one partition. A `Cursor` is the consumer's state of that partition, and its
`Reading` is the program's progress since the last seek.

Normally a record counts as delivered once it is taken from its chunk. While records of several chunks are collected,
`Reading.withheld` holds each partition's commits back, and the collection can be undone.
"""

from collections.abc import Callable
from dataclasses import dataclass

from quorumlog.core.consumer.chunk import Chunk
from quorumlog.core.consumer.cursor import Cursor, Reading, Withheld


@dataclass(slots=True)
class Source(Withheld):
    """A partition from which records are being collected."""

    cursor: Cursor
    record_count: int = 0
    """How many records were collected from it."""
    dropped: bool = False
    """Whether its collected records were given up, and must not be delivered."""


class Withholding:
    """The base of a collector of records. Only `withhold` and `_release_empty` may run outside the event loop.

    `wake_consumer` lets a rebalance that waits for a partition look at it again, and a rewound partition be fetched.
    """

    def __init__(self, wake_consumer: Callable[[], None]) -> None:
        self._wake_consumer = wake_consumer
        self._sources: dict[Reading, Source] = {}
        """The partitions whose commits are held back."""
        self._current: Source | None = None
        """The partition of the chunk that was last given to `withhold`."""

    @property
    def defers_end(self) -> bool:
        """Whether the consumer must stay open after its last record, until collected records are processed."""
        return False

    def withhold(self, chunk: Chunk) -> None:
        """Hold back the commits of the chunk's partition. Call it each time before records are taken from `chunk`."""
        reading = chunk.reading
        self._current = self._sources.setdefault(reading, Source(reading.last_taken, chunk.cursor))
        reading.withheld = self._current

    def abort(self) -> None:
        """Give up all collected records, and rewind each partition to where the collecting started."""
        for reading in list(self._sources):
            self._drop(reading)

    def _release_empty(self) -> None:
        """Allow commits again for each partition that gave only transaction markers or skipped records."""
        for reading, source in list(self._sources.items()):
            if not source.record_count:
                # Make no call between these lines: after Ctrl-C, `abort` releases only what is in `_sources`.
                del self._sources[reading]
                reading.withheld = None

    def _mark_delivered(self) -> None:
        """Count the collected records as delivered and being processed, and all earlier ones as processed."""
        for reading, source in self._sources.items():
            reading.last_processed = source.delivered_before
            reading.withheld = None
            source.cursor.is_processing = True

    def _drop(self, reading: Reading) -> None:
        """Give up the records collected from one partition, so that they are fetched again or go to its next owner."""
        source = self._sources.pop(reading)
        source.dropped = True
        # Reset the progress even for a revoked partition: if it comes back, it continues from this `Reading`.
        # But never move it forward. It is already further back if the program sent something while it handled an
        # earlier record, and that send has failed.
        if source.delivered_before is None or source.delivered_before.offset < reading.next_offset():
            reading.last_taken = source.delivered_before
            reading.last_processed = source.delivered_before
        reading.withheld = None
        if source.cursor.reading is reading:  # a seek since then would have replaced it
            source.cursor.rewind()
        source.cursor.is_processing = False  # a rebalance need not wait for these records
        self._wake_consumer()
