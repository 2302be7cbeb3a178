"""A machine with a disk, a clock, and a supervisor that keeps the shipped server running on it."""

import asyncio
from pathlib import Path
from typing import Final, override

from quorumlog.chaos.outages.disk import Disk, StorageOnDisk
from quorumlog.chaos.outages.network import Network
from quorumlog.chaos.outages.process import Process
from quorumlog.chaos.sim.cluster.stage import Stage, WatchedNode
from quorumlog.node.config.settings import NodeConfig
from quorumlog.node.errors import StorageFailed
from quorumlog.node.server import NodeServer

RESTART_SECONDS: Final = 1.0


class Machine(WatchedNode):
    """`process` is None while nothing runs.

    Args:
        coordination: as in NodeConfig.
    """

    def __init__(self, world: Stage, network: Network, node_id: int, *, coordination: bool) -> None:
        super().__init__(world, node_id)
        host = f"node{node_id}"
        self.host = host
        self.config = NodeConfig(
            node_id, Path("/data"), f"{host}:7070", f"{host}:7170", host=host, coordination=coordination
        )
        self._network = network
        self.disk = Disk(world.rng)
        self.process: Process | None = None
        self._stopping = asyncio.Event()
        self._killed: Process | None = None

    @override
    def _new_storage(self, database_id: bytes) -> StorageOnDisk:
        return StorageOnDisk(database_id, self._on_write, self.disk)

    def start(self) -> None:
        """Start the server, unless it runs."""
        if self.process is None:
            self.world.tell(f"{self.host} starts")
            self._stopping = asyncio.Event()
            process = Process(self.world, self.host, self.clock, self.disk)
            self.process = process
            process.create_task(self._serve()).add_done_callback(lambda task: self._on_exit(process, task))

    def terminate(self) -> None:
        """Tell the server to stop, as SIGTERM does; the supervisor starts it again."""
        self.world.tell(f"{self.host} is told to stop")
        self._stopping.set()

    def kill(self) -> None:
        """End the process at once, with some of what was not synced. It is not started again."""
        process, self.process = self.process, None
        if process is not None:
            self.world.tell(f"{self.host} is gone")
            self._network.reset(lambda one: one is process)
            process.alive = False
            self._killed = process
            self.world.after(0.0, self.clear_away)

    def clear_away(self) -> None:
        """Unwind a killed process before anything else happens. `kill` cannot, because it may run in a task, and tasks
        cannot be unwound inside another.
        """
        process, self._killed = self._killed, None
        if process is not None:
            process.end()
            self.broker = None
            self.opened = None
            self.lose_unsynced()

    async def _serve(self) -> None:
        server = NodeServer(self.config)
        server.failed.add_done_callback(lambda failed: self._on_failure(failed.result()))
        await server.start()
        await server.serve_until(self._stopping)

    def _on_failure(self, error: BaseException) -> None:
        """Only StorageFailed is an expected exit. Disks here are never rolled back, so no node may report that."""
        if isinstance(error, StorageFailed):
            self.world.tell(f"{self.host} exits: {error}")
        else:
            self.world.fail(error)

    def _on_exit(self, process: Process, task: asyncio.Task[None]) -> None:
        def restart() -> None:
            if self.process is process:
                self.kill()
                self.world.after(RESTART_SECONDS, self.start)

        if not task.cancelled() and (error := task.exception()) is not None and process.alive:
            self._on_failure(error)
        self.world.after(0.0, restart)
