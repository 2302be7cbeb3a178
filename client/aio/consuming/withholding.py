"""Records that a consumer has taken from several chunks, and not yet given to the program."""

from collections.abc import Callable
from dataclasses import dataclass

from quorumlog.core.consumer.cursor import Chunk, Cursor, Mark, Reading
from quorumlog.records import Record


@dataclass(slots=True)
class Source:
    """A partition that records were collected from, and the last record that the program got from it before."""

    cursor: Cursor
    last_delivered: Record | Mark | None
    rows: int = 0
    dropped: bool = False


class Withholding:
    """Keeps collected records from being committed. Only `withhold` may be called outside the event loop."""

    def __init__(self, on_rewind: Callable[[], None]) -> None:
        self._on_rewind = on_rewind
        self._sources: dict[Reading, Source] = {}
        self._current: Source | None = None

    @property
    def defers_end(self) -> bool:
        """Whether the consumer must stay open at its stop, because the program has yet to process these records."""
        return False

    def withhold(self, chunk: Chunk) -> None:
        """Call before each list is taken from `chunk`."""
        reading = chunk.reading
        self._current = self._sources.setdefault(reading, Source(chunk.cursor, reading.last_taken))
        reading.commit_limit = (self._current.last_delivered,)

    def abort(self) -> None:
        """Go back to where the collecting started."""
        for reading in list(self._sources):
            self._drop(reading)

    def _drop(self, reading: Reading) -> None:
        source = self._sources.pop(reading)
        source.dropped = True
        # Also for a lost partition: if it comes back, it continues from this reading.
        # But a failed send may have gone back further.
        if source.last_delivered is None or source.last_delivered.offset < reading.next_offset():
            reading.last_taken = reading.last_processed = source.last_delivered
        reading.commit_limit = None
        if source.cursor.reading is reading:
            source.cursor.rewind()
        source.cursor.is_processing = False
        self._on_rewind()
