"""Keeps the program's logging handlers out of the client's background thread.

A handler may be slow, or may itself send to quorumlog while holding its lock. The background thread would then wait for
the handler, and the handler for the thread.
"""

import logging
import threading
from collections import deque
from contextvars import Context, copy_context
from typing import override

from quorumlog.core.sends import collecting, detached_collectors
from quorumlog.util.process import PROCESS

THREAD_NAME = "quorumlog-log"
_NAMES = ("quorumlog", "asyncio", "grpc._cython.cygrpc", "grpc.aio._call", "grpc._common")
_LOGGERS = [logging.getLogger(name) for name in _NAMES]
_RECORDS_MAX = 10_000
_DRAIN_SECONDS = 1.0


def cache_levels() -> None:
    """Let the background thread log without the global lock of `logging`, which a logger's first level check takes.

    `dictConfig` holds that lock while it creates and flushes handlers, and those may wait for the thread.
    """
    for logger in _LOGGERS:
        for level in (logging.DEBUG, logging.INFO, logging.WARNING, logging.ERROR):
            logger.isEnabledFor(level)


def _is_false_alarm(record: logging.LogRecord) -> bool:
    """Older grpcio wakes every event loop with one byte, and fails harmlessly in those that come late."""
    error = record.exc_info[1] if record.exc_info else None
    return isinstance(error, BlockingIOError) and "PollerCompletionQueue" in str(record.msg)


class LogRelay(logging.Filter):
    """Passes the records that the creating thread logs to another thread, which runs only while there are any."""

    def __init__(self) -> None:
        super().__init__()
        self._owner = threading.get_ident(), PROCESS.generation
        self._records: deque[tuple[Context, logging.LogRecord]] = deque(maxlen=_RECORDS_MAX)
        self._running = threading.Lock()
        self._thread: threading.Thread | None = None
        for logger in _LOGGERS:
            logger.addFilter(self)

    @override
    def filter(self, record: logging.LogRecord) -> bool:
        """Take a record of the creating thread, and let those of others through."""
        if _is_false_alarm(record):
            return False
        if (threading.get_ident(), PROCESS.generation) != self._owner:
            return True
        with collecting(detached_collectors()):  # this thread's context may be that of any message
            self._records.append((copy_context(), record))
        if self._running.acquire(blocking=False):
            thread = threading.Thread(target=self._emit, name=THREAD_NAME, daemon=True)
            try:
                thread.start()
            except RuntimeError:  # no thread starts while Python finalizes
                self._records.pop()
                self._running.release()
                return True
            self._thread = thread
        return False

    def _emit(self) -> None:
        while True:
            try:
                while self._records:
                    context, record = self._records.popleft()
                    context.run(logging.getLogger(record.name).handle, record)
            finally:
                self._running.release()
            if not (self._records and self._running.acquire(blocking=False)):
                return

    def close(self) -> None:
        """Stop relaying, and give the remaining records a moment to be written."""
        for logger in _LOGGERS:
            logger.removeFilter(self)
        if self._thread is not None:
            self._thread.join(_DRAIN_SECONDS)
