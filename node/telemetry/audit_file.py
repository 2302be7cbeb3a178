"""Writes the file `audit_log`, and reports when it is large or cannot be written.

The node never rotates or shortens the file, because only the operator knows how long its events must be kept.
"""

import asyncio
import logging
import os
from collections.abc import Iterator
from contextlib import suppress
from logging.handlers import WatchedFileHandler
from pathlib import Path
from typing import Final, override

from quorumlog.common.findings import finding
from quorumlog.common.text import size
from quorumlog.proto import client_pb2 as pb

log = logging.getLogger(__name__)

LARGE_BYTES: Final = 1 << 30
"""Above this size, the node warns. The alert `QuorumlogAuditLog` has the same threshold."""
WATCH_SECONDS: Final = 1.0


class AuditFile(WatchedFileHandler):
    """A failed write fails neither a request nor the node. The constructor raises OSError."""

    def __init__(self, path: Path) -> None:
        path.touch(0o600)
        super().__init__(path)
        self.failure: str | None = None
        """Why the latest event was not written, or None if it was."""

    @override
    def emit(self, record: logging.LogRecord) -> None:
        try:
            self.reopenIfNeeded()
            if self.stream is None:  # the file was deleted, or an earlier attempt to reopen has failed
                self._open_again()
            assert self.stream is not None
            self.stream.write(f"{self.format(record)}\n")
            self.stream.flush()
        except OSError as error:
            if self.failure is None:
                log.error("audit_log = %r cannot be written: %s", self.baseFilename, error.strerror)
            self.failure = error.strerror or str(error)
        else:
            self.failure = None

    @override
    def reopenIfNeeded(self) -> None:
        """Follow a rotation. Raises OSError."""
        try:
            super().reopenIfNeeded()
        except OSError:
            # On a full disk, the old file cannot be flushed. Close it anyway: while open, it keeps the disk full.
            self._close_stream()
            self._open_again()

    async def watch(self) -> None:
        """Close the file once it is deleted. Until then it takes its space, and the next event may be days away."""
        while True:
            await asyncio.sleep(WATCH_SECONDS)
            with suppress(OSError):  # the next event reports a failing disk
                if self.stream is not None and os.fstat(self.stream.fileno()).st_nlink == 0:
                    self._close_stream()

    def _close_stream(self) -> None:
        if self.stream is not None:
            with suppress(OSError):
                self.stream.close()
            self.stream = None

    def _open_again(self) -> None:
        self.stream = self._open()
        self._statstream()

    @override
    def close(self) -> None:
        with suppress(OSError):  # events that did not fit were reported when they came
            super().close()

    def size_bytes(self) -> int:
        """The size of the current file, without the rotated ones."""
        try:
            return os.stat(self.baseFilename).st_size
        except OSError:  # it is missing between a rotation and the next event
            return 0

    def findings(self, node_id: int) -> Iterator[pb.Finding]:
        """The current warnings."""
        if self.failure is not None:
            yield finding(
                pb.WARNING,
                "AUDIT_LOG_FAILING",
                node_id,
                f"its latest audit event is only in the node's log, and not in {self.baseFilename}: {self.failure}",
                "free space on that disk, or let the node write to that folder; the next event ends this warning",
            )
        if (size_bytes := self.size_bytes()) > LARGE_BYTES:
            yield finding(
                pb.WARNING,
                "LARGE_AUDIT_LOG",
                node_id,
                f"the audit log {self.baseFilename} takes {size(size_bytes)}, and the node never shortens it",
                "move it away, and the node begins a new one; docs/reference/security.md has a rule for logrotate",
            )
