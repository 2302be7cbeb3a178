"""Locks that whoever sends shares with the client's own thread.

Python runs a signal handler in the middle of what the main thread does. Where that is a send it holds such a lock: the
client's own thread comes to wait for it, so that a handler that waits for that thread would wait for ever.
"""

import contextlib
import threading
import weakref
from collections import defaultdict
from contextlib import AbstractContextManager
from math import inf
from typing import Protocol, cast

from quorumlog.errors import InvalidRequest
from quorumlog.util.clock import SIGNAL_SECONDS, monotonic
from quorumlog.util.process import PROCESS


class Lock(AbstractContextManager[bool], Protocol):
    """A reentrant one, because that knows whether this thread holds it. Nobody takes it twice."""

    def _is_owned(self) -> bool: ...


# By process: a thread of a forked child can get the id of a thread that held a lock in the parent.
_LOCKS: "defaultdict[int, weakref.WeakValueDictionary[int, Lock]]" = defaultdict(weakref.WeakValueDictionary)


def new_lock() -> Lock:
    """Return a lock that `check_uninterrupted` looks at."""
    lock = cast("Lock", threading.RLock())
    _LOCKS[PROCESS.generation][id(lock)] = lock
    return lock


def check_uninterrupted() -> None:
    """Raise InvalidRequest in a signal handler that has interrupted this thread while it held one of the locks."""
    for reference in _LOCKS[PROCESS.generation].valuerefs():
        lock = reference()
        if lock is not None and lock._is_owned():
            raise interrupted()


class Latch:
    """What one thread waits for until another one opens it.

    threading.Event and Future have a lock inside. Whoever waits for them holds it for a moment: a signal handler that
    comes just then, and waits for the other thread in turn, would find that waiting for the lock.
    """

    __slots__ = ("_lock",)

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def open(self) -> None:
        """Let the waiting thread go on."""
        with contextlib.suppress(RuntimeError):  # it is open
            self._lock.release()

    def wait(self, timeout: float | None) -> bool:
        """Wait, for `timeout` seconds at most (None: no limit), and return whether it was opened. Once only."""
        until = inf if timeout is None else monotonic() + timeout
        while (left := until - monotonic()) > SIGNAL_SECONDS:
            if self._lock.acquire(timeout=SIGNAL_SECONDS):
                return True
        return self._lock.acquire(timeout=max(0.0, left))


def interrupted() -> InvalidRequest:
    """Return the error for such a handler."""
    return InvalidRequest(
        "a signal handler that has interrupted a send cannot use the client",
        hint="set a flag or raise an exception in the handler, and use the client afterwards",
    )
