"""A machine with a disk, a clock, and a supervisor that keeps the shipped server running on it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from quorumlog.chaos.outages.disk import Disk
from quorumlog.chaos.outages.network import Network
from quorumlog.chaos.outages.process import Process
from quorumlog.chaos.sim.clocks import NodeClock
from quorumlog.node.config import NodeConfig
from quorumlog.node.errors import OlderCopy, StorageFailed
from quorumlog.node.server import NodeServer

RESTART_SECONDS: Final = 1.0


class Machine:
    """`process` is None while nothing runs.

    Args:
        coordination: as in NodeConfig.
    """

    def __init__(self, network: Network, node_id: int, *, coordination: bool) -> None:
        self.host = host = f"node{node_id}"
        self.config = NodeConfig(
            node_id, Path("/data"), f"{host}:7070", f"{host}:7170", host=host, coordination=coordination
        )
        self._network = network
        self._timeline = network.timeline
        self.disk = Disk(self._timeline.rng)
        self.clock = NodeClock(self._timeline.clock)
        self.process: Process | None = None
        self.server: NodeServer | None = None
        self._stopping = asyncio.Event()
        self._killed: Process | None = None

    def start(self) -> None:
        """Start the server, unless it runs."""
        if self.process is None:
            self._timeline.tell(f"{self.host} starts")
            self._stopping = asyncio.Event()
            self.process = process = Process(self._timeline, self.host, self.clock, self.disk)
            process.create_task(self._serve()).add_done_callback(lambda task: self._on_exit(process, task))

    def terminate(self) -> None:
        """Tell the server to stop, as SIGTERM does; the supervisor starts it again."""
        self._timeline.tell(f"{self.host} is told to stop")
        self._stopping.set()

    def kill(self) -> None:
        """End the process at once, with some of what was not synced. It is not started again."""
        process, self.process, self.server = self.process, None, None
        if process is not None:
            self._timeline.tell(f"{self.host} is gone")
            self._network.reset(lambda one: one is process)
            process.alive = False
            self._killed = process
            self._timeline.after(0.0, self.clear_away)

    def clear_away(self) -> None:
        """Finish what `kill` has begun, before anything else happens: that may have been called in a task, and tasks
        cannot be unwound inside another one."""
        process, self._killed = self._killed, None
        if process is not None:
            process.end()
            self.disk.crash()

    async def _serve(self) -> None:
        """As `quorumlog node` does."""
        server = self.server = NodeServer(self.config)
        await server.start()
        stopping = self._stopping
        server.failed.add_done_callback(lambda _: stopping.set())
        await stopping.wait()
        await server.stop()
        if server.failed.done():
            raise server.failed.result()

    def _on_exit(self, process: Process, task: asyncio.Task[None]) -> None:
        def restart() -> None:
            if self.process is process:
                self.kill()
                self._timeline.after(RESTART_SECONDS, self.start)

        error = None if task.cancelled() else task.exception()
        if isinstance(error, StorageFailed | OlderCopy):
            self._timeline.tell(f"{self.host} exits: {error}")
        elif error is not None and process.alive:
            self._timeline.fail(error)
        self._timeline.after(0.0, restart)
