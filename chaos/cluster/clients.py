"""The client programs of a run: started, watched, stopped by pid."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from quorumlog.chaos.cluster.processes import spawn
from quorumlog.errors import Fatal
from quorumlog.util.clock import monotonic

POLL_SECONDS = 0.05
STOP_SECONDS = 30.0


class ClientFailed(Fatal):
    """A client program ended although nobody told it to, or did not end when it was told to."""


class ClientProgram:
    """One workload in a process of its own. Whenever it is started it is told how often that has been, as its
    processes must not have the names of those before.

    Args:
        name: how messages and its log call it.
        log: the file that what it says is appended to.
        command: its module and arguments.
    """

    def __init__(self, name: str, log: Path, *command: str) -> None:
        self.name = name
        self._log = log
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None
        self._life = 0
        self._lives = 0

    @property
    def pid(self) -> int | None:
        """The process id, once it was started."""
        return None if self._process is None else self._process.pid

    def start(self) -> None:
        """Start it."""
        self._lives += 1
        self._life = self._lives
        self._log.parent.mkdir(parents=True, exist_ok=True)
        self._process = spawn([sys.executable, "-m", *self._command, "--life", str(self._life)], self._log)

    def twin(self) -> ClientProgram:
        """Return another one, not yet started, that takes itself for the one that runs."""
        log = self._log.with_name(f"{self.name}-twin-{self._lives}.log")
        twin = ClientProgram(self.name, log, *self._command, "--twin-of", str(self._life))
        twin._lives = self._lives
        self._lives += 1
        return twin

    def said(self) -> list[str]:
        """The lines of its log."""
        return self._log.read_text(errors="replace").splitlines()

    def check(self) -> None:
        """Raise ClientFailed if it has ended."""
        if self._process is not None and self._process.poll() is not None:
            raise self._failed(f"ended with exit code {self._process.returncode}")

    async def stop(self) -> None:
        """Tell it to finish what it has begun, and wait.

        Raises:
            ClientFailed: it ended with an error, or not in time.
        """
        process = self._process
        if process is None:
            return
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGTERM)
        deadline = monotonic() + STOP_SECONDS
        while process.poll() is None:
            if monotonic() >= deadline:
                raise self._failed(f"(pid {process.pid}) did not end in {STOP_SECONDS:g} s")
            await asyncio.sleep(POLL_SECONDS)
        if process.returncode not in (0, -signal.SIGTERM):  # it may not have listened yet
            raise self._failed(f"ended with exit code {process.returncode}")

    def signal(self, number: signal.Signals) -> None:
        """Send it a signal, if it runs."""
        if self._process is not None:
            self._process.send_signal(number)

    def end(self) -> None:
        """End it whatever it does."""
        if self._process is not None and self._process.poll() is None:
            self._process.kill()
            self._process.wait()

    def _failed(self, how: str) -> ClientFailed:
        said = self.said()
        return ClientFailed(f"the workload {self.name} {how}: {said[-1] if said else ''}", hint=f"see {self._log}")
