"""Keeps a consumer from committing records that it has collected for a list or table, but not yet delivered.

A *chunk* is the fetched records of one partition. A `Cursor` is the consumer's state of that partition, and its
`Reading` is the program's progress since the last seek. A `Mark` is a record's position without the record.

Normally a record counts as delivered once it is taken from its chunk. While records of several chunks are collected,
`Reading.commit_limit` holds each partition's commits back, and the collection can be undone.
"""

from collections.abc import Callable
from dataclasses import dataclass

from quorumlog.core.consumer.chunk import Chunk
from quorumlog.core.consumer.cursor import Cursor, Mark, Reading
from quorumlog.records import Record


@dataclass(slots=True)
class Source:
    """A partition from which records are being collected."""

    cursor: Cursor
    last_delivered: Record | Mark | None
    """The last record that the program got from it before the collecting began."""
    rows: int = 0
    """How many records were collected from it."""
    dropped: bool = False
    """Whether its collected records were given up, and must not be delivered."""


class Withholding:
    """The base of a collector of records. Only `withhold` may be called outside the event loop.

    `on_rewind` is called after partitions were rewound or released, so that a waiting rebalance can go on.
    """

    def __init__(self, on_rewind: Callable[[], None]) -> None:
        self._on_rewind = on_rewind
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
        self._current = self._sources.setdefault(reading, Source(chunk.cursor, reading.last_taken))
        # A 1-tuple, because a plain None means no limit, whereas `(None,)` means that nothing was delivered yet.
        reading.commit_limit = (self._current.last_delivered,)

    def abort(self) -> None:
        """Give up all collected records, and rewind each partition to where the collecting started."""
        for reading in list(self._sources):
            self._drop(reading)

    def _drop(self, reading: Reading) -> None:
        source = self._sources.pop(reading)
        source.dropped = True
        # Reset the progress even for a revoked partition: if it comes back, it continues from this `Reading`.
        # But never move it forward. It is already further back if the program sent something while it handled an
        # earlier record, and that send has failed.
        if source.last_delivered is None or source.last_delivered.offset < reading.next_offset():
            reading.last_taken = source.last_delivered
            reading.last_processed = source.last_delivered
        reading.commit_limit = None
        if source.cursor.reading is reading:  # a seek since then would have replaced it
            source.cursor.rewind()
        source.cursor.is_processing = False  # a rebalance need not wait for these records
        self._on_rewind()
