"""The process that the client runs in: fork detection, gevent detection and exit hooks.

`quorumlog` imports this module, so that it sees every later fork. Keep its own imports cheap.
"""

import atexit
import os
import sys
from collections.abc import Callable
from typing import NoReturn


class _Process:
    """`generation` is 0 in the process that imported the package, and changes with each fork.

    A counter is cheaper than `os.getpid()` on every send.
    """

    generation = 0


class _ProcessWithoutHooks:
    """For Windows, which has no fork hooks, and uWSGI, which by default does not call them."""

    _first_pid = os.getpid()

    @property
    def generation(self) -> int:
        return os.getpid() - self._first_pid


def _watch_forks() -> _Process | _ProcessWithoutHooks:
    if "uwsgi" in sys.modules or not hasattr(os, "register_at_fork"):
        return _ProcessWithoutHooks()
    process = _Process()

    def forked() -> None:
        process.generation += 1

    os.register_at_fork(after_in_child=forked)
    return process


PROCESS = _watch_forks()


def check_process(generation: int, what: str) -> None:
    """Raise ForkedProcess unless `what`, created at `generation`, belongs to this process."""
    if generation != PROCESS.generation:
        from quorumlog.errors import ForkedProcess

        raise ForkedProcess(
            f"this {what} belongs to the process that forked this one",
            hint="create a new one after the fork; only blocking clients and their producers can be inherited",
        )


def uses_gevent() -> bool:
    """Whether gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def machine_name() -> str:
    """Return the host name, which is also the default `host` of a node on this machine."""
    import socket

    return socket.gethostname()


# -- exit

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
    import contextlib
    import signal

    def terminate(*_: object) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        try:
            _run_exit_hooks()
        finally:
            signal.raise_signal(signal.SIGTERM)

    if "PoolWorker" in _worker_name() and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        with contextlib.suppress(ValueError):  # not the main thread
            signal.signal(signal.SIGTERM, terminate)


def _was_forked() -> bool:
    """Detect a fork that came before this module was imported, as in an RQ job. Only Linux tells."""
    from pathlib import Path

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
