"""Keeps the locks of `logging`, and the program's handlers, from blocking the client.

A handler may be slow, or may itself send to quorumlog while it holds its lock. `dictConfig` also holds the global lock
of `logging` while it creates, flushes and closes handlers. The client would wait for such a lock, and its holder for
the client. Anything may log in the client's threads, libraries and the program's callbacks too, so this changes the
class `Logger`. Only those threads and the client's own loggers behave differently.
"""

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from contextvars import Context, copy_context
from functools import cache, wraps
from types import MethodType
from typing import Any, NamedTuple

from quorumlog.core.sends import collecting, detached_collectors
from quorumlog.errors import Closed
from quorumlog.util.exit_hooks import on_exit
from quorumlog.util.process import PROCESS
from quorumlog.util.threads import CALL_THREAD_NAME, LOOP_THREAD_NAME, running_loop

THREAD_NAME = "quorumlog-log"
_OWN_LOGGERS = frozenset(
    ("quorumlog", "asyncio", "grpc._cython.cygrpc", "grpc.aio._call", "grpc._common", "hpack.hpack", "hpack.table")
)
"""The client's work logs to these, also in an event loop of the program."""
_OWN_LINES_MAX = 10_000
"""While this many lines wait, further ones of `_OWN_LOGGERS` are dropped. Those of the program never are."""
_BUSY_SECONDS = 0.1
"""A handler that keeps its lock for this long may be waiting for the client."""
_DRAIN_SECONDS = 1.0

type _Handle = Callable[[logging.Logger, logging.LogRecord], None]


@cache
def guard_logging() -> None:
    """Replace the methods of `logging` that take a lock on the way from a log call to its handlers."""
    check_level = logging.Logger.isEnabledFor
    find_logger = logging.Manager.getLogger

    @wraps(check_level)
    def is_enabled_for(logger: Any, level: int) -> bool:
        if (enabled := logger._cache.get(level)) is None:
            if not _is_for_client(logger.name):
                return check_level(logger, level)
            # Not cached: without the lock, the result could outlast a change of levels.
            enabled = level > logger.manager.disable and level >= logger.getEffectiveLevel()
        return bool(enabled) and not logger.disabled

    @wraps(find_logger)
    def get_logger(manager: logging.Manager, name: str) -> logging.Logger:
        known = manager.loggerDict.get(name) if _is_for_client(name) else None
        return known if isinstance(known, logging.Logger) else find_logger(manager, name)

    logging.Logger.isEnabledFor = is_enabled_for  # type: ignore[method-assign, assignment]
    logging.Manager.getLogger = get_logger  # type: ignore[method-assign, assignment]
    logging.Logger.handle = _GuardedHandle(logging.Logger.handle)  # type: ignore[method-assign, assignment]


def _is_for_client(logger_name: str) -> bool:
    return logger_name in _OWN_LOGGERS or _in_clients_thread()


def _in_clients_thread() -> bool:
    return threading.current_thread().name in (LOOP_THREAD_NAME, CALL_THREAD_NAME)


class _GuardedHandle:
    """Stands for `Logger.handle`. A wrapper would add a frame to all log calls, and some handlers count the frames."""

    def __init__(self, handle: _Handle) -> None:
        self._handle = handle

    def __get__(self, logger: logging.Logger | None, owner: object = None) -> Callable[..., None]:
        if logger is None:
            return lambda logger, record: self.__get__(logger)(record)
        is_guarded = _in_clients_thread() or (logger.name in _OWN_LOGGERS and running_loop() is not None)
        return MethodType(self._handle_or_relay if is_guarded else self._handle, logger)

    def _handle_or_relay(self, logger: logging.Logger, record: logging.LogRecord) -> None:
        if _is_false_alarm(record):
            return
        relay = _relay()
        # A handler that sends may wait for the result, which it cannot do in the loop of a blocking client.
        is_own_line = logger.name in _OWN_LOGGERS and threading.current_thread().name == LOOP_THREAD_NAME
        if not is_own_line and not relay.lines:
            with ExitStack() as held:
                if all(_acquire(lock, held) for lock in _handler_locks([logger])):
                    self._handle(logger, record)
                    return
        if logger.name in _OWN_LOGGERS and len(relay.lines) >= _OWN_LINES_MAX:
            return
        with collecting(detached_collectors()):  # this thread's context may be that of any message
            relay.add(_Line(logger, record, self._handle, copy_context()))


def _is_false_alarm(record: logging.LogRecord) -> bool:
    """Older grpcio wakes every event loop with one byte, and fails harmlessly in those that come late."""
    error = record.exc_info[1] if record.exc_info else None
    return isinstance(error, BlockingIOError) and "PollerCompletionQueue" in str(record.msg)


def _handler_locks(loggers: Iterable[logging.Logger]) -> Iterator[Any]:
    """Yield the re-entrant locks of the handlers that get these loggers' records."""
    logger: logging.Logger | None
    for logger in loggers:
        while logger is not None:
            locks = (getattr(handler, "lock", None) for handler in logger.handlers)
            yield from (lock for lock in locks if hasattr(lock, "_is_owned"))
            logger = logger.parent if logger.propagate else None


def _acquire(lock: threading.RLock, held: ExitStack) -> bool:
    if acquired := lock.acquire(timeout=_BUSY_SECONDS):
        held.callback(lock.release)
    return acquired


class _Line(NamedTuple):
    logger: logging.Logger
    record: logging.LogRecord
    handle: _Handle
    context: Context


class _Relay:
    """Gives lines to their handlers in another thread, which runs only while there are any."""

    def __init__(self) -> None:
        self.lines: deque[_Line] = deque()
        """In their order. The first stays here until its handlers have returned."""
        self._running = threading.Lock()
        """Held while a thread works through `lines`."""
        self._thread: threading.Thread | None = None

    def add(self, line: _Line) -> None:
        self.lines.append(line)
        if self._running.acquire(blocking=False):
            thread = threading.Thread(target=self._emit, name=THREAD_NAME, daemon=True)
            try:
                thread.start()
            except RuntimeError:  # no thread starts while Python finalizes
                self._emit()
            else:
                self._thread = thread

    def _emit(self) -> None:
        while True:
            try:
                while self.lines:
                    self._emit_first()
            finally:
                self._running.release()
            if not (self.lines and self._running.acquire(blocking=False)):
                return

    def _emit_first(self) -> None:
        line = self.lines[0]
        try:
            with suppress(Closed):  # the handler has closed its client since the line was logged
                line.context.run(line.handle, line.logger, line.record)
        finally:
            self.lines.popleft()

    def drain(self) -> None:
        if self._thread is None or self._thread is threading.current_thread():
            return
        if not any(lock._is_owned() for lock in _handler_locks({line.logger for line in self.lines.copy()})):
            self._thread.join(_DRAIN_SECONDS)


_RELAYS: dict[int, _Relay] = {}
"""By process: a forked child has neither its parent's thread, nor must it write the parent's lines."""


def _relay() -> _Relay:
    return _RELAYS.get(PROCESS.generation) or _RELAYS.setdefault(PROCESS.generation, _Relay())


@on_exit
def drain_log() -> None:
    """Give the relayed lines a moment to be written, unless they wait for a handler's lock that the caller holds."""
    _relay().drain()
