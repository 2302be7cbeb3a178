"""Faults of limits: a running node gets no more of what a process needs, until it has it again or has ended."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
from abc import abstractmethod
from pathlib import Path

from quorumlog.chaos.cluster.supervisor import Node
from quorumlog.chaos.faults.processes import OneNode

GREETINGS = 8
GREETING_BYTES = 31 << 20
"""Together more than a process has lying about, each just below what a node takes: of what is above that it reads
nothing."""
GREETING_SECONDS = 15.0
"""A busy machine takes its time with greetings of that size."""
LOOK_SECONDS = 0.1


class Limit(OneNode):
    """A limit of a process is lowered to what the process has already."""

    patience_seconds = 20.0
    limit: int
    excuses = False
    """True: whatever the process says after that, and however it ends, is no bug."""
    _pid: int | None = None

    async def start(self) -> None:
        """Lower it, and look for what comes of it."""
        node = await self.find()
        self._take(node)
        self.meanwhile(self._follow(node))

    def _take(self, node: Node) -> None:
        self._pid = node.pid
        if self._pid is not None:
            self.lower(self._pid)
            if self.excuses or node.begins:  # an interpreter that may open no module says so in its own way
                node.excuse()

    async def _follow(self, node: Node) -> None:
        """Go on with the next process of the node where another fault ends this one first."""
        while True:
            if self._pid is not None:
                await self._look(node, self._pid)
            if self.bit:
                return
            await asyncio.sleep(LOOK_SECONDS)
            self._take(node)

    def lower(self, pid: int) -> int:
        """Lower the limit of a process, and return it; 0 if that has just ended."""
        try:
            has = self.used(pid)
            resource.prlimit(pid, self.limit, (has, resource.getrlimit(self.limit)[1]))
        except (ProcessLookupError, FileNotFoundError):
            return 0
        return has

    async def _look(self, node: Node, pid: int) -> None:
        while node.pid == pid:
            # What it has given back meanwhile it shall not have again.
            limit = self.lower(pid)
            if limit and await self.lacks(node) and node.pid == pid:
                self.bit = {"pid": pid, "limit": limit}
                return
            await asyncio.sleep(LOOK_SECONDS)
        # The supervisor may have started another one already.
        ended = next((one for one in node.exits if one.pid == pid), None) or await node.until_ended()
        if ended.status not in (0, -signal.SIGKILL, -signal.SIGTERM):
            self.bit = {"pid": pid, "exit_code": ended.status}

    @abstractmethod
    def used(self, pid: int) -> int:
        """What the process has of it now."""

    @abstractmethod
    async def lacks(self, node: Node) -> bool:
        """Ask for something that needs it, and return whether it is seen to lack it, though it goes on."""

    async def stop(self) -> None:
        """Give it what all processes of the run have, if it is the same one still. One that was excused ends here: what
        it does later would be excused as well.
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

    def used(self, pid: int) -> int:
        """The lowest number that is free, which is what whoever opens something gets."""
        taken = {int(name) for name in os.listdir(f"/proc/{pid}/fd")}
        return next(number for number in range(len(taken) + 1) if number not in taken)

    async def lacks(self, node: Node) -> bool:
        """Whether it takes no connection."""
        return not await self.scene.sight.greets(node.number)


class Memory(Limit):
    """A node gets no more memory. Mostly it ends of that."""

    kind = "memory"
    limit = resource.RLIMIT_AS
    excuses = True

    def used(self, pid: int) -> int:
        """Its address space in bytes."""
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[0])
        return pages * resource.getpagesize()

    async def lacks(self, node: Node) -> bool:
        """Whether it has said so, in its own way."""
        greets = self.scene.sight.greets
        await asyncio.gather(*(greets(node.number, GREETING_BYTES, GREETING_SECONDS) for _ in range(GREETINGS)))
        return bool(node.excused_bugs())
