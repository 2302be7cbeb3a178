"""Hooks that run when the process ends, also in worker processes that skip `atexit`."""

import atexit
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from quorumlog.util.clock import SIGNAL_SECONDS
from quorumlog.util.process import PROCESS, uses_gevent

_PF_FORKNOEXEC = 0x40
_EXIT_HOOKS: list[Callable[[], None]] = []
_os_exit: Callable[[int], NoReturn] | None = None


def on_exit(hook: Callable[[], None]) -> Callable[[], None]:
    """Call `hook` when the process ends. Hooks that were added later run first."""
    if not _EXIT_HOOKS:
        atexit.register(_run_exit_hooks)  # not at import: it must run before logging and tracing shut down
    _EXIT_HOOKS.append(hook)
    return hook


def _run_exit_hooks() -> None:
    for hook in reversed(_EXIT_HOOKS):
        hook()


def watch_worker_exit() -> None:
    """Make the exit hooks run in a worker process too, which ends without calling `atexit` functions.

    multiprocessing, Celery and other forking libraries have no common hook, but all end with `os._exit`.
    """
    global _os_exit  # noqa: PLW0603
    if _os_exit is None and (PROCESS.generation or _worker_name() or _was_forked()):
        original = _os_exit = os._exit

        def exit_after_hooks(status: int) -> NoReturn:
            try:
                _run_exit_hooks()
            finally:
                original(status)

        os._exit = exit_after_hooks


def watch_pool_termination() -> None:
    """Make the exit hooks run when `with multiprocessing.Pool()` ends, which stops its workers with SIGTERM."""
    if "PoolWorker" in _worker_name() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        with suppress(ValueError):  # not the main thread
            _PoolTermination().install()


class _PoolTermination:
    """On SIGTERM, runs the exit hooks and ends the process.

    Python runs a signal handler only when the main thread next executes bytecode. That may be never: the thread may be
    in a C call, or the signal may come just before it waits for its next task. The pool would then wait for ever. So a
    watcher thread learns of the signal through the wakeup fd, and takes over if the handler does not start.
    """

    def __init__(self) -> None:
        self._ending = threading.Lock()  # never released: its holder ends the process

    def install(self) -> None:
        signal.signal(signal.SIGTERM, self._on_sigterm)
        if uses_gevent() or not hasattr(os, "register_at_fork"):  # no real threads, or Windows
            return
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        previous = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        os.register_at_fork(after_in_child=partial(self._uninstall, writer))
        threading.Thread(target=self._watch, args=(reader, previous), name="quorumlog-sigterm", daemon=True).start()

    def _uninstall(self, writer: int) -> None:
        """Keep the signals of a forked child from reaching its parent's watcher."""
        if (current := signal.set_wakeup_fd(-1)) != writer:
            signal.set_wakeup_fd(current)
        if self._is_handler():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)

    def _is_handler(self) -> bool:
        return signal.getsignal(signal.SIGTERM) == self._on_sigterm

    def _on_sigterm(self, *_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        self._ending.acquire()
        try:
            _run_exit_hooks()
        finally:
            signal.raise_signal(signal.SIGTERM)

    def _watch(self, reader: int, previous: int) -> None:
        while numbers := os.read(reader, 256):
            if previous >= 0:  # there is only one wakeup fd, and an event loop had it
                with suppress(OSError):
                    os.write(previous, numbers)
            if signal.SIGTERM in numbers and self._is_handler():
                time.sleep(SIGNAL_SECONDS)
                self._ending.acquire()
                watch_worker_exit()  # so that the next line runs the hooks
                os._exit(128 + signal.SIGTERM)


def _was_forked() -> bool:
    """Detect a fork that came before this module was imported, as in an RQ job. Only Linux tells."""
    try:
        flags = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[6])
    except (OSError, IndexError, ValueError):
        return False
    return bool(flags & _PF_FORKNOEXEC)


def _worker_name() -> str:
    """Return the name that multiprocessing or Celery gave this process; empty in a main process."""
    modules = (sys.modules.get(name) for name in ("multiprocessing.process", "billiard.process"))
    names = (str(module.current_process().name) for module in modules if module is not None)
    return next((name for name in names if name != "MainProcess"), "")
