"""Starts the demo's child processes, reads their reports, and stops them by pid."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from quorumlog.errors import Fatal

STOP_SECONDS = 45.0


class ChildFailed(Fatal):
    """A process of the demo ended with an error."""


class Child:
    """A child process and its latest report.

    Args:
        name: its name in messages.
        folder: where its standard error is saved.
    """

    def __init__(self, name: str, folder: Path) -> None:
        self.name = name
        self.last: Mapping[str, Any] = {}
        self._errors = folder / f"{name.replace(' ', '-')}.err"
        self._process: asyncio.subprocess.Process | None = None
        self._listener: asyncio.Task[None] | None = None

    async def start(self, *command: str) -> None:
        """Start `python -m ...`."""
        with self._errors.open("ab") as errors:
            # A process group of its own: Ctrl-C is for the demo, which then stops everybody in order.
            self._process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=errors,
                process_group=0,
            )
        self._listener = asyncio.create_task(self._listen(self._process))

    @property
    def pid(self) -> int:
        """The process id. Valid only after `start`."""
        assert self._process is not None
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def _listen(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        async for line in process.stdout:
            self.last = json.loads(line)

    def check(self) -> None:
        """Raise ChildFailed if the process has exited unexpectedly."""
        if self._process is not None and self._process.returncode is not None:
            raise self._failure()

    async def wait(self) -> Mapping[str, Any]:
        """Wait for the process to exit, and return its last report.

        Raises:
            ChildFailed: it failed, or did not exit in time.
        """
        process, listener = self._process, self._listener
        assert process is not None
        assert listener is not None
        try:
            async with asyncio.timeout(STOP_SECONDS):
                await listener
                await process.wait()
        except TimeoutError:
            raise ChildFailed(f"{self.name} (pid {process.pid}) did not end in {STOP_SECONDS:g} s") from None
        if process.returncode != 0:
            raise self._failure()
        return self.last

    def tell_to_stop(self) -> None:
        """Send SIGTERM."""
        if self.running:
            os.kill(self.pid, signal.SIGTERM)

    async def stop(self) -> Mapping[str, Any]:
        """Send SIGTERM, then `wait`."""
        self.tell_to_stop()
        return await self.wait()

    async def end(self) -> None:
        """Kill the process if it still runs, and wait for it."""
        if self._process is not None:
            if self._process.returncode is None:
                self._process.kill()
            await self._process.wait()
        if self._listener is not None:
            self._listener.cancel()
            await asyncio.gather(self._listener, return_exceptions=True)

    def _failure(self) -> ChildFailed:
        assert self._process is not None
        said = self._errors.read_text(errors="replace").strip().splitlines()
        last = f": {said[-1]}" if said else ""
        return ChildFailed(f"{self.name} ended with exit code {self._process.returncode}{last}", hint=str(self._errors))
