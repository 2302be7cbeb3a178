"""Standard streams that are closed, do not block, or cannot be written to."""

import codecs
import errno
import io
import json
import os
import select
import sys
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal, TextIO, override

from quorumlog.cli.errors import CommandFailed
from quorumlog.util.clock import SIGNAL_SECONDS

_ESCAPING: Final = "quorumlog-escape"


def guard_streams() -> None:
    """Wrap the standard streams so that they fail with clear errors.

    A closed stream is reopened on the null device in the opposite direction, so it fails only when it is used.
    """
    if sys.stdin is None:
        sys.stdin = _null("r", os.O_WRONLY)
    elif os.name == "posix":  # elsewhere `select` knows sockets only
        sys.stdin = io.TextIOWrapper(io.BufferedReader(_Input(sys.stdin.fileno(), closefd=False)), sys.stdin.encoding)
    if sys.stdout is None:
        sys.stdout = _null("w", os.O_RDONLY)
    if sys.stderr is None:
        sys.stderr = _null("w", os.O_WRONLY)  # there is nowhere to report this
    given = sys.stdout
    codecs.register_error(_ESCAPING, partial(_escape, given.errors or "strict"))
    sys.stdout = io.TextIOWrapper(
        io.BufferedWriter(_Output(given.fileno(), "w", closefd=False)),
        encoding=given.encoding,
        errors=_ESCAPING,
        line_buffering=given.isatty(),
    )


def _escape(configured: str, error: UnicodeError) -> tuple[str | bytes, int]:
    """Write what the output's encoding lacks as JSON does, unless the `configured` error handler can take it."""
    assert isinstance(error, UnicodeEncodeError)
    with suppress(UnicodeError):
        return codecs.lookup_error(configured)(error)
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end


def _null(mode: Literal["r", "w"], access: int) -> TextIO:
    return open(os.open(os.devnull, access), mode)


class _Input(io.FileIO):
    """Standard input that waits for more even where another program has left it non-blocking. `readline` would take
    each pause for the end of the line, and then of all input."""

    @override
    def readinto(self, buffer: Any, /) -> int:
        while True:
            ready, _, _ = select.select([self], [], [], SIGNAL_SECONDS)
            if ready and (size_bytes := super().readinto(buffer)) is not None:
                return size_bytes


class _Output(io.FileIO):
    """Standard output that raises once, with an error that names it. Later writes are dropped, because the
    interpreter's flush at exit would report the error again.
    """

    _failed = False

    @override
    def write(self, data: Any, /) -> int:
        if self._failed:
            return memoryview(data).nbytes
        try:
            size_bytes: int | None
            while (size_bytes := super().write(data)) is None:  # it is full, and does not block
                select.select([], [self], [], SIGNAL_SECONDS)
            return size_bytes
        except BrokenPipeError:
            self._failed = True
            raise
        except OSError as error:
            self._failed = True
            raise CommandFailed(
                f"cannot write to standard output: {reason(error)}",
                "redirect it to a disk with free space, or to /dev/null",
            ) from error


def reason(error: OSError) -> str:
    """Return why a standard stream failed, for people."""
    return "it is closed" if error.errno == errno.EBADF else error.strerror or str(error)
