"""A small parent process for the user's command, through which a chaos run can signal all that the command starts.

It stays the ancestor of all those processes, even of a daemon. Its arguments are the file descriptor of a socket to
the run, and the command. On that socket:

- It sends one line with the reason why the command could not start, or an empty line. Later it sends the exit code.
- Each byte that it receives is the number of a signal to send to all its descendants.
- When the socket closes, as it also does if the run is killed, it kills all descendants. It ends when none is left.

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
_KILL_INTERVAL_SECONDS = 0.02


def descendants(ancestor: int) -> list[int]:
    """The ids of a process's children, their children, and so on. Parents come before their children."""
    children = defaultdict[int, list[int]](list)
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb", buffering=0) as stat:
            # The format is "pid (name) state parent ...", and the name may contain any character.
            _state, parent, *_ = stat.read().rpartition(b")")[2].split(maxsplit=2)
            children[int(parent)].append(int(name))
    pids = children.pop(ancestor, [])
    for pid in pids:  # grows while it is read
        pids.extend(children.pop(pid, []))
    return pids


def _signal_descendants(number: int) -> bool:
    """Return whether any descendant got the signal. A process of another user, as after sudo, does not."""
    has_signalled = False
    for pid in descendants(os.getpid()):
        with contextlib.suppress(OSError):
            os.kill(pid, number)
            has_signalled = True
    return has_signalled


def _relay_signals(run: socket.socket, exit_reported: threading.Event) -> None:
    """Pass on the run's signals. When its socket closes, kill all descendants and end this process."""
    with contextlib.suppress(OSError):
        while received := run.recv(1):
            _signal_descendants(received[0])
    # Repeat the kill, because a process may have forked meanwhile.
    while _signal_descendants(signal.SIGKILL) or not exit_reported.is_set():
        threading.Event().wait(_KILL_INTERVAL_SECONDS)  # a plain sleep
    os._exit(0)


def _send_line(run: socket.socket, line: object) -> None:
    with contextlib.suppress(OSError):  # the run was killed
        run.sendall(f"{line}\n".encode())


def _run_command(run: socket.socket, argv: list[str]) -> None:
    """Start the command, and reap children until none is left."""
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    try:
        command = subprocess.Popen(argv, start_new_session=True)  # so a script's `kill 0` spares this process
    except OSError as error:
        _send_line(run, error.strerror)
        return
    _send_line(run, "")
    exit_reported = threading.Event()
    threading.Thread(target=_relay_signals, args=(run, exit_reported), daemon=True).start()
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status = os.wait()
            if pid == command.pid and not exit_reported.is_set():
                _send_line(run, os.waitstatus_to_exitcode(status))
                exit_reported.set()


if __name__ == "__main__":
    _run_command(socket.socket(fileno=int(sys.argv[1])), sys.argv[2:])
