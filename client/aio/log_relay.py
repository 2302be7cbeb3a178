"""Keeps the locks of `logging`, and the program's handlers, from blocking the client's own lines.

A handler may be slow, or may itself send to quorumlog while it holds its lock. `dictConfig` also holds the global lock
of `logging` while it creates, flushes and closes handlers. The client would wait for such a lock, and its holder for
the client. Only the logger objects in `_LOGGERS` are changed, never a class of `logging`.
"""

import logging
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

from quorumlog.core.sends import collecting, detached_collectors
from quorumlog.errors import Closed
from quorumlog.util.exit_hooks import on_exit
from quorumlog.util.relay import CALLBACKS, Relays
from quorumlog.util.threads import in_blocking_clients_loop, running_loop

_NAMES = ("quorumlog", "asyncio", "grpc._cython.cygrpc", "grpc.aio._call", "grpc._common", "hpack.hpack", "hpack.table")
_LOGGERS = [logging.getLogger(name) for name in _NAMES]
"""The client's work logs to these. tests/client/test_exit_hooks.py names any that is missing."""
_LINES_MAX = 10_000
"""While this many lines wait, further ones are dropped."""
_BUSY_SECONDS = 0.1
"""A handler that keeps its lock for this long may be waiting for the client."""


@dataclass(frozen=True)
class _Line:
    logger: logging.Logger
    record: logging.LogRecord
    context: Context

    def __call__(self) -> None:
        with suppress(Closed):  # the handler has closed its client since the line was logged
            self.context.run(_handle, self.logger, self.record)


_LINES = Relays[_Line]()


@cache
def guard_logging() -> None:
    """Give the client's loggers their own versions of the two methods that take a lock."""
    for logger in _LOGGERS:
        vars(logger).update(isEnabledFor=partial(_is_enabled_for, logger), handle=partial(_handle_or_relay, logger))


def _is_enabled_for(logger: logging.Logger, level: int) -> bool:
    """The standard method takes the global lock to fill a cache, which each change of a level empties."""
    return not logger.disabled and level >= logger.getEffectiveLevel() and level > logger.manager.disable


def _handle(logger: logging.Logger, record: logging.LogRecord) -> None:
    type(logger).handle(logger, record)


def _handle_or_relay(logger: logging.Logger, record: logging.LogRecord) -> None:
    if _is_false_alarm(record):
        return
    relay = _LINES.current()
    # A handler that sends may wait for the result, which it cannot do in the loop of a blocking client.
    if not in_blocking_clients_loop():
        if running_loop() is None:
            _handle(logger, record)
            return
        with ExitStack() as held:
            if not relay.calls and all(_acquire(lock, held) for lock in _handler_locks([logger])):
                _handle(logger, record)
                return
    if len(relay.calls) < _LINES_MAX:
        with collecting(detached_collectors()):  # this thread's context may be that of any message
            relay.add(_Line(logger, record, copy_context()))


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


@on_exit
def drain_relays() -> None:
    """Give relayed callbacks and lines a moment, unless the lines wait for a handler's lock that the caller holds."""
    CALLBACKS.current().drain()
    relay = _LINES.current()
    if not any(lock._is_owned() for lock in _handler_locks({line.logger for line in relay.calls.copy()})):
        relay.drain()
