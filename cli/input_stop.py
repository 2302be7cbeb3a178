"""Ends the input of `produce` early, at the end of a record, and without losing what a pipe holds."""

import io
import select
from dataclasses import dataclass
from typing import Any, override

from quorumlog.util.clock import SIGNAL_SECONDS, monotonic

PIPE_BYTES_MAX = 1 << 20
FINISH_SECONDS = 1.0
"""How long the rest of a record may take to arrive."""
_LINE_ENDS = b"\n", b"\n\0", b"\n\0\0\0"  # also in UTF-16 and UTF-32


class InputStopped(Exception):
    """Raised in place of the end of input, at which a parser would take half a record for a whole one."""

    def __init__(self, *, in_line: bool) -> None:
        super().__init__()
        self.in_line = in_line
        self.first_line: int | None = None
        """Set by a parser that holds earlier lines of the unfinished record."""


@dataclass(slots=True)
class InputStop:
    """Shared by a signal handler, the parser and the stream below it."""

    requested: bool = False
    records: int = 0
    """How many were parsed."""

    def request(self) -> None:
        """Safe in a signal handler."""
        self.requested = True


class StoppableInput(io.RawIOBase):
    """Reads a file descriptor, which it does not close. Needs POSIX."""

    def __init__(self, descriptor: int, stop: InputStop) -> None:
        self._file = io.FileIO(descriptor, closefd=False)
        self._stop = stop
        self._tail = b"\n"
        self._drained: io.BytesIO | None = None
        self._finishing: tuple[int, float] | None = None
        """The record count when the drained bytes were used up, and the deadline for one more record."""

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: Any, /) -> int:
        data = self._next(len(buffer))
        buffer[: len(data)] = data
        self._tail = (self._tail + data[-4:])[-4:]
        return len(data)

    def _next(self, size: int) -> bytes:
        while not self._stop.requested:
            data = self._read(size, SIGNAL_SECONDS)
            if data or (data is not None and not self._stop.requested):
                return data
        if self._drained is None:
            # Only once: a busy writer would never let the pipe become empty.
            self._drained = io.BytesIO(b"" if self._file.seekable() else self._read(PIPE_BYTES_MAX, 0) or b"")
        return self._drained.read(size) or self._finish_record()

    def _finish_record(self) -> bytes:
        """Return one byte at a time, so that nothing beyond the current record is taken."""
        records, deadline = self._finishing = self._finishing or (self._stop.records, monotonic() + FINISH_SECONDS)
        in_line, left = not self._tail.endswith(_LINE_ENDS), deadline - monotonic()
        if self._stop.records > records or left <= 0 or (data := self._read(1, left if in_line else 0)) is None:
            raise InputStopped(in_line=in_line)
        if not (data or self._file.seekable()):  # the same signal may have killed the writer in mid-line
            raise InputStopped(in_line=in_line)
        return data

    def _read(self, size: int, seconds: float) -> bytes | None:
        return self._file.read(size) if select.select([self._file], [], [], seconds)[0] else None
