"""When an erase pass begins, and how fast it must go. A pass removes all deleted entries from the database's files.

Of `erase_seconds`, a record may wait a third until its log is cut, and a half until the next pass begins. That pass
then has the last sixth.
"""

from __future__ import annotations

import os
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Final

from quorumlog.node.storage.kv.blob_files import BlobFile
from quorumlog.node.storage.kv.interface import FREED_BYTES_MIN, Timing

STAMP_NAME: Final = "ERASED"
"""An empty file in the database folder. Its modification time is when the last complete pass began."""
_PERIOD_SHARE: Final = 1 / 2
_WORK_SHARE: Final = 1 / 8
_RECENT_SECONDS: Final = 30.0
_GATHER_SECONDS: Final = 8.0
"""Once most of the database is deleted, a pass waits this long for more, and then takes about as long."""


class EraseSchedule:
    """Schedules the passes of one database.

    Args:
        small_bytes: more garbage than this begins no early pass unless it is recent. The collector limits it anyway.
    """

    def __init__(self, folder: Path, small_bytes: int) -> None:
        self.deleted_bytes: int | None = None
        """The total of the last `on_deleted`."""
        self.files_left: list[BlobFile] | None = None
        """What the running pass has yet to visit; None between passes."""
        self._stamp = folder / STAMP_NAME
        self._small_bytes = small_bytes
        self._began: float | None = None
        self._has_garbage = False
        self._early_at = inf
        self._recent_since, self._recent_peak_bytes = -inf, 0
        self._ends_at = self._seconds_per_file = 0.0

    def on_deleted(self, now: float, deleted_bytes: int, garbage_bytes: int, live_bytes: int) -> None:
        """Note the total that this process has deleted. The first call also stands for what earlier ones left."""
        if abs(now - self._recent_since) > _RECENT_SECONDS:
            self._recent_since, self._recent_peak_bytes = now, 0
        self._recent_peak_bytes = max(self._recent_peak_bytes, live_bytes + deleted_bytes - (self.deleted_bytes or 0))
        # Not the sum of deletions: a busy queue would have all other topics copied again and again.
        shrunk_bytes = self._recent_peak_bytes - live_bytes
        self.deleted_bytes, self._has_garbage = deleted_bytes, True
        if max(shrunk_bytes, min(garbage_bytes, self._small_bytes)) > max(live_bytes, FREED_BYTES_MIN):
            self._early_at = min(self._early_at, now + _GATHER_SECONDS)

    def is_due(self, timing: Timing) -> bool:
        """Whether to begin a pass. An early one replaces one that is running."""
        if self._began is None:
            self._began = self._read_stamp(timing.now)
        self._began = min(self._began, timing.now)  # the clock may have been set back
        regular = self._has_garbage and timing.now >= self._began + _PERIOD_SHARE * timing.erase_seconds
        return timing.now >= self._early_at or (regular and self.files_left is None)

    def begin(self, timing: Timing, files: list[BlobFile]) -> None:
        """Begin a pass over the files."""
        seconds = min(_WORK_SHARE * timing.erase_seconds, _GATHER_SECONDS if self._early_at < inf else inf)
        self._began, self._ends_at = timing.now, timing.now + seconds
        self.files_left, self._seconds_per_file = files[::-1], seconds / max(1, len(files))
        self._has_garbage, self._early_at, self._recent_peak_bytes = False, inf, 0

    def is_behind(self, now: float) -> bool:
        """Whether the next file cannot wait for the rate limit."""
        return now >= self._ends_at - self._seconds_per_file * len(self.files_left or ())

    def finish(self, *, garbage_left: bool) -> None:
        """Note that the pass has ended; with `garbage_left` another follows. A restart begins a pass again."""
        assert self._began is not None
        self.files_left, self._has_garbage = None, self._has_garbage or garbage_left
        self._write_stamp(self._began)

    def _read_stamp(self, now: float) -> float:
        try:
            return self._stamp.stat().st_mtime
        except OSError:
            self._write_stamp(now)
            return now

    def _write_stamp(self, seconds: float) -> None:
        with suppress(OSError):  # only the next start reads it
            self._stamp.touch()
            os.utime(self._stamp, (seconds, seconds))
