"""Whether the archiver keeps up with a partition.

The size of the lag does not tell: records wait until a file is due, and an old topic begins with all of its records.
What tells is a lag that does not shrink although one file follows another.
"""

from dataclasses import dataclass
from typing import Final

BEHIND_SECONDS: Final = 300.0
"""A shorter burst of records is no reason to warn."""


@dataclass(slots=True)
class Pace:
    """One partition's lag, in offsets, since the archiver last caught up with it. Times are monotonic seconds."""

    lowest_lag: int | None = None
    """The lowest lag that a file has left. None while the archiver is caught up."""
    lowest_at: float = 0.0
    """When that file was written."""
    is_behind: bool = False
    """Whether the files of at least BEHIND_SECONDS have not brought the lag below `lowest_lag`."""

    def note_caught_up(self) -> None:
        """No file is due."""
        self.lowest_lag = None
        self.is_behind = False

    def note_file(self, lag: int, now: float) -> None:
        """A file was written, and `lag` offsets still wait."""
        if not lag:
            self.note_caught_up()
        elif self.lowest_lag is None or lag < self.lowest_lag:
            self.lowest_lag = lag
            self.lowest_at = now
            self.is_behind = False
        else:
            self.is_behind = now - self.lowest_at >= BEHIND_SECONDS
