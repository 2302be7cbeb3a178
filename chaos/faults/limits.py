"""Resource limit faults: a running node gets no more file descriptors or memory."""

import asyncio
import os
import resource
import signal
from abc import abstractmethod
from pathlib import Path
from typing import override

from quorumlog.chaos.cluster.supervisor import Node
from quorumlog.chaos.faults.processes import OneNode

GREETINGS = 8
GREETING_BYTES = 31 << 20
"""The size of each Hello. Together they exceed a process's spare memory. Each is just under the node's message limit,
since a larger one would not be read.
"""
GREETING_SECONDS = 15.0
"""The timeout of such a Hello, which is slow on a busy machine."""
LOOK_SECONDS = 0.1


class Limit(OneNode):
    """Lowers a resource limit of a node's process to its current usage."""

    patience_seconds = 20.0
    limit: int
    excuses = False
    """Whether the process's later log lines and exit do not count as bugs."""
    _pid: int | None = None

    @override
    async def start(self) -> None:
        """Lower the limit, and watch for the effect."""
        node = await self.find()
        self._take(node)
        self.meanwhile(self._follow(node))

    def _take(self, node: Node) -> None:
        self._pid = node.pid
        if self._pid is not None:
            self.lower(self._pid)
            if self.excuses or node.begins:  # a starting interpreter logs a traceback if it cannot open a module
                node.excuse()

    async def _follow(self, node: Node) -> None:
        """Go on with the next process of the node where another fault ends this one first."""
        while True:
            if self._pid is not None:
                await self._look(node, self._pid)
            if self.effect:
                return
            await asyncio.sleep(LOOK_SECONDS)
            self._take(node)

    def lower(self, pid: int) -> int:
        """Lower the limit of a process, and return it; 0 if that has just ended."""
        try:
            has = self.used(pid)
            resource.prlimit(pid, self.limit, (has, resource.getrlimit(self.limit)[1]))
        except ProcessLookupError, FileNotFoundError:
            return 0
        return has

    async def _look(self, node: Node, pid: int) -> None:
        while node.pid == pid:
            # Lower it again, so that the process cannot reuse what it has freed.
            limit = self.lower(pid)
            if limit and await self.lacks(node) and node.pid == pid:
                self.effect = {"pid": pid, "limit": limit}
                return
            await asyncio.sleep(LOOK_SECONDS)
        # The supervisor may have started another one already.
        ended = next((one for one in node.exits if one.pid == pid), None) or await node.until_ended()
        if ended.status not in (0, -signal.SIGKILL, -signal.SIGTERM):
            self.effect = {"pid": pid, "exit_code": ended.status}

    @abstractmethod
    def used(self, pid: int) -> int:
        """The process's current usage of the resource."""

    @abstractmethod
    async def lacks(self, node: Node) -> bool:
        """Send a request that needs the resource, and return whether the running node shows a shortage."""

    @override
    async def stop(self) -> None:
        """Restore the limit if the same process still runs. An excused process is ended, or its later bugs would be
        excused too.
        """
        await super().stop()
        pid, self._pid = self._pid, None
        if self.node is not None and pid is not None and self.node.pid == pid:
            resource.prlimit(pid, self.limit, resource.getrlimit(self.limit))
            if self.node.excused:
                self.node.signal(signal.SIGKILL)


class Descriptors(Limit):
    """A node can open nothing more: no connection, no file."""

    kind = "descriptors"
    limit = resource.RLIMIT_NOFILE

    @override
    def used(self, pid: int) -> int:
        """The lowest free descriptor number, which the next open would get."""
        taken = {int(name) for name in os.listdir(f"/proc/{pid}/fd")}
        return next(number for number in range(len(taken) + 1) if number not in taken)

    @override
    async def lacks(self, node: Node) -> bool:
        """Whether it takes no connection."""
        return not await self.scene.sight.greets(node.number)


class Memory(Limit):
    """A node can allocate no more memory, and usually exits."""

    kind = "memory"
    limit = resource.RLIMIT_AS
    excuses = True

    @override
    def used(self, pid: int) -> int:
        """Its address space in bytes."""
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[0])
        return pages * resource.getpagesize()

    @override
    async def lacks(self, node: Node) -> bool:
        """Send large requests, and return whether the node has logged an exception."""
        greets = self.scene.sight.greets
        await asyncio.gather(*(greets(node.number, GREETING_BYTES, GREETING_SECONDS) for _ in range(GREETINGS)))
        return bool(node.excused_bugs())
