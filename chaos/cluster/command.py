"""The user's command of `chaos run -- COMMAND`. Neither it nor its children outlive the run."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence

from quorumlog.aio.credentials import FILE_VARIABLE, PASSWORD_VARIABLE, USER_VARIABLE
from quorumlog.aio.token_sources import VARIABLES
from quorumlog.chaos.cluster import sessions
from quorumlog.errors import InvalidRequest

_OF_ANOTHER_CLUSTER = ("QUORUMLOG_CLIENT_TLS", USER_VARIABLE, PASSWORD_VARIABLE, FILE_VARIABLE, *VARIABLES.values())
"""A run's cluster has neither TLS nor users, so the shell's settings for those would only make clients fail."""


def check_command(words: Sequence[str]) -> None:
    """Raise InvalidRequest if there is no such program, before a cluster is started for it."""
    name = words[0]
    if shutil.which(name) is not None:
        return
    if os.path.isfile(name):
        cause = "it is not executable" if os.sep in name else "it is not on the PATH"
        hint = "name its interpreter first, or make it executable and give its path, as in ./run.sh"
    else:
        cause, hint = "there is no such program", "check its name; for a shell's syntax, use: -- sh -c '...'"
    raise InvalidRequest(f"cannot start {name!r}: {cause}", hint=hint)


class Command:
    """Starts the command in a session of its own, with this program's standard streams.

    Args:
        words: the program and its arguments.
        variables: added to its environment.
        spare_stdout: send its standard output to standard error.

    Raises:
        InvalidRequest: it cannot be started.
    """

    def __init__(self, words: Sequence[str], variables: Mapping[str, str], *, spare_stdout: bool) -> None:
        inherited = {name: value for name, value in os.environ.items() if name not in _OF_ANOTHER_CLUSTER}
        try:
            self._process = subprocess.Popen(
                words, env={**inherited, **variables}, stdout=2 if spare_stdout else None, start_new_session=True
            )
        except OSError as error:
            hint = "a script needs a first line that names an installed interpreter, such as #!/bin/sh"
            raise InvalidRequest(f"cannot start {words[0]!r}: {error.strerror}", hint=hint) from error
        # Its pipe also closes if this program is killed.
        self._killer = subprocess.Popen(
            [sys.executable, "-IS", sessions.__file__, str(self._process.pid)], stdin=subprocess.PIPE, process_group=0
        )

    @property
    def exit_code(self) -> int | None:
        """None while it runs; negative for a signal."""
        return self._process.poll()

    @property
    def is_gone(self) -> bool:
        """Whether it has ended, and so have its children."""
        return not sessions.signal_session(self._process.pid, 0)

    def signal(self, number: signal.Signals) -> None:
        """Signal it and its children."""
        sessions.signal_session(self._process.pid, number)

    def end(self) -> None:
        """Kill whatever is left of it, and wait for that."""
        self._killer.communicate()
        self._process.wait()
