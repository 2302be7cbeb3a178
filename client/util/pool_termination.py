"""Runs the exit hooks when `with multiprocessing.Pool()` ends, which stops its workers with SIGTERM.

Python runs a signal handler only when the main thread next executes bytecode. That may be never: the thread may be
waiting in a C call, or the signal may come just before it waits for its next task. The pool would then hang. So a
watcher thread learns of the signal through the wakeup fd, and ends the process if the handler does not.
"""

import ctypes
import os
import signal
import threading
import warnings
from contextlib import suppress
from functools import cache

from quorumlog.errors import InvalidRequest
from quorumlog.util.clock import SIGNAL_SECONDS, sleep
from quorumlog.util.exit_hooks import run_exit_hooks, watch_worker_exit, worker_name
from quorumlog.util.locks import check_uninterrupted
from quorumlog.util.process import PROCESS, uses_gevent
from quorumlog.util.signals import StopRequest, die

_RETRY_SECONDS = 0.002
_WATCHER_SECONDS = 10.0
"""Limits the handler's wait for the watcher, which may need a lock that the interrupted code holds."""
_CALLBACKS: dict[str, object] = {}  # ctypes frees a callback that nothing refers to


def watch_pool_termination() -> None:
    """In a pool's worker, handle SIGTERM unless the program does. Any thread may call this."""
    if "PoolWorker" in worker_name() and not _install():

        def install(_: int | None) -> int:
            _install()
            return 0

        # `setdefault` is atomic. With `cache`, one of two racing threads could get a callback that is not kept.
        callback = _CALLBACKS.setdefault("install", ctypes.PYFUNCTYPE(ctypes.c_int, ctypes.c_void_p)(install))
        # Only the main thread may set a handler. This is CPython's way to have it call a function.
        ctypes.pythonapi.Py_AddPendingCall(callback, None)


def unwatch_pool_termination() -> None:
    """Let SIGTERM kill again. Call when an event loop ends with no client left.

    uvloop resets the wakeup fd when it stops, so the watcher would miss the signal.
    """
    if threading.current_thread() is threading.main_thread():
        _handler_of(PROCESS.generation).request.unregister()


@cache
def _handler_of(_generation: int) -> _Handler:
    """One for each process, so that there is at most one watcher."""
    return _Handler()


def _install() -> bool:
    """Return False if a handler is needed, but this is not the main thread."""
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        handler = _handler_of(PROCESS.generation)
        if not handler.request.register().is_active():
            return False
        if hasattr(os, "register_at_fork") and not uses_gevent():  # it needs Unix and real threads
            handler.watch_wakeup_fd()
    return True


class _Handler:
    """Runs the exit hooks and ends the process."""

    def __init__(self) -> None:
        self.request = StopRequest("pool", self)
        self._ending = threading.Lock()  # never released: its holder ends the process
        self._writer: int | None = None
        self._previous_fd = -1

    def __call__(self, *_: object) -> None:
        try:
            check_uninterrupted()
        except InvalidRequest:
            if not uses_gevent():  # try again when the interrupted send has released its lock
                self.request.signalled = False
                threading.Timer(_RETRY_SECONDS, os.kill, (os.getpid(), signal.SIGTERM)).start()
                return
        try:
            # If the watcher is already delivering, wait here, so that the task sends no more.
            if self._ending.acquire(timeout=_WATCHER_SECONDS):
                run_exit_hooks()
        finally:
            die(signal.SIGTERM)

    def watch_wakeup_fd(self) -> None:
        if self._writer is None:
            reader, self._writer = os.pipe()
            os.set_blocking(self._writer, False)
            self._start_watcher(reader)
        if (previous := signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)) != self._writer:
            self._previous_fd = previous

    def _start_watcher(self, reader: int) -> None:
        # Trio warns when it finds a wakeup fd, although it restores that afterwards.
        warnings.filterwarnings("ignore", "It looks like Trio's signal handling", RuntimeWarning)
        os.register_at_fork(after_in_child=self._uninstall)
        threading.Thread(target=self._watch, args=(reader,), name="quorumlog-sigterm", daemon=True).start()

    def _uninstall(self) -> None:
        """Keep the signals of a forked child from reaching its parent's watcher."""
        if (current := signal.set_wakeup_fd(-1)) != self._writer:
            signal.set_wakeup_fd(current)

    def _watch(self, reader: int) -> None:
        while numbers := os.read(reader, 256):
            if self._previous_fd >= 0:  # there is only one wakeup fd, and an event loop had it
                with suppress(OSError):
                    os.write(self._previous_fd, numbers)
            if signal.SIGTERM in numbers and self.request.is_active():
                sleep(SIGNAL_SECONDS)
                self._ending.acquire()
                watch_worker_exit()  # so that the next line runs the hooks
                os._exit(128 + signal.SIGTERM)
