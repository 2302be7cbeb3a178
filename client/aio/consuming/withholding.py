"""Records that a consumer has taken from several chunks, and not yet given to the program."""

from collections.abc import Callable
from dataclasses import dataclass

from quorumlog.core.consumer.cursor import Chunk, Cursor, Mark, Reading
from quorumlog.records import Record


@dataclass(slots=True)
class Source:
    """A partition that records were collected from, and the last record that the program got from it before."""

    cursor: Cursor
    given: Record | Mark | None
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
        self._current = self._sources.setdefault(reading, Source(chunk.cursor, reading.handed))
        reading.withheld = (self._current.given,)

    def abort(self) -> None:
        """Go back to where the collecting started."""
        for reading in list(self._sources):
            self._drop(reading)

    def _drop(self, reading: Reading) -> None:
        source = self._sources.pop(reading)
        source.dropped = True
        # Also for a lost partition: if it comes back, it continues from this reading.
        if source.given is None or source.given.offset < reading.next_offset():  # a failed send may have gone further
            reading.handed = reading.done = source.given
        reading.withheld = None
        if source.cursor.reading is reading:
            source.cursor.rewind()
        source.cursor.in_hand = False
        self._on_rewind()
