"""Moves work that could wait for a lock of `logging` out of the client's event loop, to another thread."""

import logging
import threading
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from functools import partial

from quorumlog.util.process import PROCESS
from quorumlog.util.threads import in_blocking_clients_loop

THREAD_NAME = "quorumlog-log"
_DRAIN_SECONDS = 1.0
_LOCKED_SECONDS = 0.5
"""A thread that keeps the global lock of `logging` for this long may be waiting for the client."""


class Relay[T: Callable[[], object]]:
    """Makes calls in their order, in a thread that runs only while there are any."""

    def __init__(self) -> None:
        self.calls: deque[T] = deque()
        """The first stays here until it has returned."""
        self._running = threading.Lock()
        """Held while a thread works through `calls`."""
        self._thread: threading.Thread | None = None

    def add(self, call: T) -> None:
        """Make the call after those that were added before."""
        self.calls.append(call)
        if self._running.acquire(blocking=False):
            thread = threading.Thread(target=self._run, name=THREAD_NAME, daemon=True)
            try:
                thread.start()
            except RuntimeError:  # no thread starts while Python finalizes
                self._run()
            else:
                self._thread = thread

    def _run(self) -> None:
        while True:
            try:
                while self.calls:
                    try:
                        self.calls[0]()
                    finally:
                        self.calls.popleft()
            finally:
                self._running.release()
            if not (self.calls and self._running.acquire(blocking=False)):
                return

    def drain(self) -> None:
        """Give the remaining calls a moment."""
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(_DRAIN_SECONDS)


class Relays[T: Callable[[], object]]:
    """A relay for each process: a forked child has neither its parent's thread, nor must it make the parent's calls."""

    def __init__(self) -> None:
        self._by_process: dict[int, Relay[T]] = {}

    def current(self) -> Relay[T]:
        """Return the relay of this process."""
        return self._by_process.get(PROCESS.generation) or self._by_process.setdefault(PROCESS.generation, Relay())


CALLBACKS = Relays[Callable[[], object]]()


def logging_is_locked(wait_seconds: float = 0.0) -> bool:
    """Whether another thread holds the global lock of `logging`, as `dictConfig` does while it closes handlers."""
    lock = vars(logging)["_lock"]
    if not lock.acquire(timeout=wait_seconds):
        return True
    lock.release()
    return False


def call_or_relay(callback: Callable[[], None]) -> None:
    """Call a function of the program. It may log, so a blocking client's loop relays it while `logging` is locked."""
    if in_blocking_clients_loop() and (CALLBACKS.current().calls or logging_is_locked(_LOCKED_SECONDS)):
        CALLBACKS.current().add(partial(copy_context().run, callback))
    else:
        callback()
