"""A program that starts the user's command, and stays the ancestor of every process that it starts, even of a daemon.

Its arguments are a socket's file descriptor and the command. It sends two lines: why the command could not start, which
is empty if it did, and later the exit code. Each byte that it receives is a signal for all its descendants. When the
socket closes, as it also does if the run is killed, it kills them. It ends when none is left.

It runs without site-packages, so it imports only the standard library.
"""

import contextlib
import ctypes
import os
import signal
import socket
import subprocess
import sys
import threading
from collections import defaultdict

_PR_SET_CHILD_SUBREAPER = 36
"""Orphans become children of this process, not of init."""
_LOOK_SECONDS = 0.02


def descendants(ancestor: int) -> list[int]:
    """The ids of a process's children, their children, and so on. Parents come before their children."""
    children = defaultdict[int, list[int]](list)
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb", buffering=0) as stat:
            _, parent, *_ = stat.read().rpartition(b")")[2].split(maxsplit=2)
            children[int(parent)].append(int(name))
    found = children.pop(ancestor, [])
    for pid in found:  # grows while it is read
        found.extend(children.pop(pid, []))
    return found


def _signal_descendants(number: int) -> bool:
    """Return whether any got the signal. Those of another user, as after sudo, do not."""
    found = False
    for pid in descendants(os.getpid()):
        with contextlib.suppress(OSError):
            os.kill(pid, number)
            found = True
    return found


def _obey(run: socket.socket, reported: threading.Event) -> None:
    with contextlib.suppress(OSError):
        while order := run.recv(1):
            _signal_descendants(order[0])
    while _signal_descendants(signal.SIGKILL) or not reported.is_set():  # again, because one may have forked meanwhile
        threading.Event().wait(_LOOK_SECONDS)
    os._exit(0)


def _tell(run: socket.socket, line: object) -> None:
    with contextlib.suppress(OSError):  # the run was killed
        run.sendall(f"{line}\n".encode())


def _keep(run: socket.socket, words: list[str]) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    try:
        command = subprocess.Popen(words, start_new_session=True)  # so a script's `kill 0` spares this process
    except OSError as error:
        _tell(run, error.strerror)
        return
    _tell(run, "")
    reported = threading.Event()
    threading.Thread(target=_obey, args=(run, reported), daemon=True).start()
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status = os.wait()
            if pid == command.pid and not reported.is_set():
                _tell(run, os.waitstatus_to_exitcode(status))
                reported.set()


if __name__ == "__main__":
    _keep(socket.socket(fileno=int(sys.argv[1])), sys.argv[2:])
