"""The user's application in a run: its command is started, watched and ended."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Any

from quorumlog.chaos.cluster.command import Command
from quorumlog.chaos.faults.fault import Scene, wait
from quorumlog.chaos.run.sampler import Sampler

FINISH_SECONDS = 120.0
"""How long the command may go on in a healed cluster."""
STOP_SECONDS = 10.0
"""Between the signal that asks it to stop, and SIGKILL."""


class Application:
    """A command to run against the cluster.

    Args:
        words: the program and its arguments.
        say: called with each line of progress.
        spare_stdout: send its standard output to standard error.
    """

    def __init__(self, words: Sequence[str], say: Callable[[str], None], *, spare_stdout: bool) -> None:
        self._words = words
        self._say = say
        self._spare_stdout = spare_stdout
        self._command: Command | None = None
        self._overdue = False

    @property
    def has_ended(self) -> bool:
        return self._command is not None and self._command.exit_code is not None

    @property
    def facts(self) -> dict[str, Any]:
        """Its entry in run.json, once it has ended."""
        assert self._command is not None
        return {"command": list(self._words), "exit_code": self._command.exit_code, "overdue": self._overdue}

    @contextlib.asynccontextmanager
    async def running(self, scene: Scene, folder: Path) -> AsyncIterator[None]:
        """Start the command. After the block wait for it, or after an exception interrupt it.

        Raises:
            InvalidRequest: it cannot be started.
        """
        variables = {
            "QUORUMLOG_BOOTSTRAP": ",".join(node.client_advertised for node in scene.supervisor.nodes),
            "QUORUMLOG_KAFKA": ",".join(scene.kafka_addresses),
            "QUORUMLOG_AMQP": ",".join(scene.amqp_addresses),
            "QUORUMLOG_MQTT": ",".join(scene.mqtt_addresses),
        }
        async with Sampler(scene, folder) as sampler:
            if sampler.ours:
                self._say(f"the command must leave the workloads' topics alone: {', '.join(sorted(sampler.ours))}")
            self._say("the command starts with " + " ".join(f"{name}={value}" for name, value in variables.items()))
            command = self._command = Command(self._words, variables, spare_stdout=self._spare_stdout)
            stopping = signal.SIGTERM
            try:
                yield
                await self._until_ended()
            except asyncio.CancelledError:
                stopping = signal.SIGINT  # Ctrl-C does not reach another session
                raise
            finally:
                try:
                    command.signal(stopping)
                    await wait(STOP_SECONDS, lambda: command.is_gone)
                finally:
                    command.end()

    async def _until_ended(self) -> None:
        if not self.has_ended:
            self._say(f"everything is healed; the command has {FINISH_SECONDS:g} s to end")
            await wait(FINISH_SECONDS, lambda: self.has_ended)
        if not self.has_ended:
            self._overdue = True
            self._say("the command has not ended, and gets SIGTERM")
