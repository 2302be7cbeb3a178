"""Signals all processes of a session, since a command's children may have process groups of their own.

Run as a program, it kills the session that its argument names once its standard input closes. That needs only the
standard library.
"""

import contextlib
import os
import signal
import sys
from pathlib import Path


def signal_session(session: int, number: int) -> bool:
    """Signal each live process of the session, and return whether there was one. Signal 0 only looks."""
    found = False
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            state, _, _, its_session, *_ = (path / "stat").read_bytes().rpartition(b")")[2].split()
            if int(its_session) == session and state != b"Z":
                os.kill(int(path.name), number)
                found = True
    return found


if __name__ == "__main__":
    sys.stdin.read()
    while signal_session(int(sys.argv[1]), signal.SIGKILL):  # again, because one may have forked meanwhile
        pass
