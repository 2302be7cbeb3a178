"""Tracks the space of bulk deletions that has not come back yet.

A *bulk deletion* removes a replica, or trims much more of one than usual. Retention frees whole blob files if it is
given time, but nothing will empty the files that a bulk deletion leaves, so their live entries are copied at once.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

MARK_NAME: Final = "RECLAIMING"
"""An empty file in the database folder. It exists while space is owed, so that a restart continues the work."""
GATHER_SECONDS: Final = 3.0
"""The work begins this long after a deletion, because a topic's other partitions usually follow."""


class BulkDeletions:
    """The writing thread calls `add`; the collecting thread calls the rest.

    Args:
        bytes_min: deletions wait until they add up to this much.
    """

    def __init__(self, folder: Path, bytes_min: int) -> None:
        self._mark = folder / MARK_NAME
        self._bytes_min = bytes_min
        self.added_bytes = 0
        """The size of all bulk deletions of this process."""
        self._begun_bytes = 0
        """The part of `added_bytes` that `begin` has moved to `owed_bytes`."""
        self.owed_bytes = 0
        """The garbage that is still to be freed by copying."""
        self._earlier_garbage_bytes = 0
        """The garbage before the waiting deletions; 0 if that is not known."""
        self.interrupted = self._mark.exists()
        """Whether an earlier process left work of unknown size, which has not been begun again."""
        self._noticed_at: float | None = None
        """When `is_due` first saw the waiting deletions, in Unix seconds."""

    def add(self, size_bytes: int) -> None:
        """Count a bulk deletion that has just been written."""
        was_waiting = self.is_waiting()
        self.added_bytes += size_bytes
        if self.is_waiting() and not was_waiting:
            self._write_mark()

    def is_due(self, now: float | None) -> bool:
        """Whether to call `begin`. Without `now`, there is no wait for further deletions."""
        if self.interrupted:
            return True
        if not self.is_waiting():
            return False
        if now is None:
            return True
        if self._noticed_at is None:
            self._noticed_at = now
        return abs(now - self._noticed_at) >= GATHER_SECONDS  # the clock may have been set back

    def note_garbage(self, garbage_bytes: int) -> None:
        """Remember the garbage that was there before the next deletions. Measure it before this call."""
        if not self.is_waiting():
            self._earlier_garbage_bytes = garbage_bytes

    def begin(self, added_bytes: int, garbage_bytes: int) -> None:
        """Owe the deletions up to `added_bytes`, whose keys a compaction has dropped, leaving `garbage_bytes`.

        Only what they added to the garbage is owed: the rest has gone with whole files.
        """
        left_bytes = min(added_bytes - self._begun_bytes, max(0, garbage_bytes - self._earlier_garbage_bytes))
        self.owed_bytes = garbage_bytes if self.interrupted else min(self.owed_bytes + left_bytes, garbage_bytes)
        self._earlier_garbage_bytes = 0
        self._begun_bytes = added_bytes
        self.interrupted = False
        self._noticed_at = None
        self._write_mark()  # `finish` may have raced with `add`

    def finish(self) -> None:
        """Record that all space which is worth copying for has come back."""
        self.owed_bytes = 0
        if not self.is_waiting() and not self.interrupted:
            with suppress(OSError):
                self._mark.unlink()

    def is_waiting(self) -> bool:
        """Whether enough has been deleted since `begin` to begin again."""
        return self.added_bytes - self._begun_bytes >= self._bytes_min

    def _write_mark(self) -> None:
        with suppress(OSError):  # without the mark, a restart leaves the garbage to the ordinary collection
            self._mark.touch()
