"""Faults of clients: a program is killed and begins anew, stands still until nobody counts on it any more, or is there
twice."""

from __future__ import annotations

import asyncio
import random
import signal
from typing import Any

from quorumlog.chaos.cluster.clients import ClientProgram
from quorumlog.chaos.faults.fault import Fault, Layout
from quorumlog.chaos.workloads.consuming import SESSION_SECONDS
from quorumlog.chaos.workloads.program import TAKES

STILL_SECONDS = SESSION_SECONDS + 2.0
"""A member that says nothing for so long has lost its partitions to others."""


class _OneClient(Fault):
    """Aimed at the program of a workload."""

    @classmethod
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the workload."""
        return {"workload": rng.choice(layout.workloads)}

    def find(self) -> ClientProgram:
        """Take aim; at one drawn now where a schedule is replayed with other workloads."""
        clients = self.scene.clients
        client = clients.get(self.parameters["workload"]) or self.scene.rng.choice(list(clients.values()))
        self.targets = [f"client {client.name}"]
        return client


class ClientKill(_OneClient):
    """SIGKILL. What it had begun stays unknown, and it starts at once under another name."""

    kind = "client_kill"

    async def start(self) -> None:
        """Kill it and start it."""
        client = self.find()
        pid = client.pid
        client.end()
        client.start()
        self.bit = {"killed": pid, "started": client.pid}


class ClientPause(_OneClient):
    """SIGSTOP, and SIGCONT when its group has gone on without it: what it does then comes too late."""

    kind = "client_pause"
    patience_seconds = 4 * STILL_SECONDS
    _client: ClientProgram | None = None

    async def start(self) -> None:
        """Pause it."""
        self._client = self.find()
        self.meanwhile(self._hold(self._client))

    async def _hold(self, client: ClientProgram) -> None:
        """Let it stand still for long enough; one that is killed meanwhile has a successor, which is paused as well."""
        while not self.bit:
            pid = client.pid
            client.signal(signal.SIGSTOP)
            await asyncio.sleep(STILL_SECONDS)
            if client.pid == pid:
                self.bit = {"pid": pid, "still_seconds": STILL_SECONDS}

    async def stop(self) -> None:
        """Let it go on."""
        await super().stop()
        client, self._client = self._client, None
        if client is not None:
            client.signal(signal.SIGCONT)


class ClientTwin(_OneClient):
    """A second program takes itself for the one that runs: it has its producer ids, epochs and sequences, and the ids
    of its members."""

    kind = "client_twin"
    patience_seconds = 20.0
    _twin: ClientProgram | None = None

    @classmethod
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw a workload that has such identities, if there is one."""
        known = [workload for workload in layout.workloads if workload != "metadata"]
        return {"workload": rng.choice(known or layout.workloads)}

    async def start(self) -> None:
        """Start it."""
        self._twin = self.find().twin()
        self._twin.start()

    @property
    def has_bitten(self) -> bool:
        """Whether it has taken an identity."""
        return self._twin is not None and bool(_taken(self._twin))

    async def stop(self) -> None:
        """Stop it; the other one goes on."""
        twin, self._twin = self._twin, None
        if twin is None:
            return
        try:
            await twin.stop()
        finally:
            twin.end()
        if taken := _taken(twin):
            self.bit = {"identities": taken}


def _taken(twin: ClientProgram) -> list[str]:
    return [line for line in twin.said() if TAKES in line]
