"""The process that the client runs in: fork detection and gevent detection.

`quorumlog` imports this module, so that it sees every later fork. Keep its own imports cheap.
"""

import os
import sys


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
