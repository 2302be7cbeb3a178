"""Client faults: a program is killed and restarted, paused past its session timeout, or run twice."""

import asyncio
import random
import signal
from typing import Any, override

from quorumlog.chaos.cluster.clients import ClientProgram
from quorumlog.chaos.faults.fault import Fault, Layout
from quorumlog.chaos.workloads.consuming import SESSION_SECONDS
from quorumlog.chaos.workloads.program import TAKES

STILL_SECONDS = SESSION_SECONDS + 2.0
"""A consumer group member that is silent this long has lost its partitions."""


class _OneClient(Fault):
    """Aimed at the program of a workload."""

    needs_workload = True

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the workload."""
        return {"workload": rng.choice(layout.workloads)}

    def find(self) -> ClientProgram:
        """Pick the target program; a random one if a replay lacks the scheduled workload."""
        clients = self.scene.clients
        client = clients.get(self.parameters["workload"]) or self.scene.rng.choice(list(clients.values()))
        self.targets = [f"client {client.name}"]
        return client


class ClientKill(_OneClient):
    """SIGKILL a client and restart it under a new name. The outcomes of its open operations stay unknown."""

    kind = "client_kill"

    @override
    async def start(self) -> None:
        client = self.find()
        pid = client.pid
        client.end()
        client.start()
        self.effect = {"killed": pid, "started": client.pid}


class ClientPause(_OneClient):
    """SIGSTOP a client, and SIGCONT it after its consumer group has expelled it."""

    kind = "client_pause"
    patience_seconds = 4 * STILL_SECONDS
    _client: ClientProgram | None = None

    @override
    async def start(self) -> None:
        self._client = self.find()
        self.meanwhile(self._hold(self._client))

    async def _hold(self, client: ClientProgram) -> None:
        """Pause the client for STILL_SECONDS. If it is killed meanwhile, pause its successor."""
        while not self.effect:
            pid = client.pid
            client.signal(signal.SIGSTOP)
            await asyncio.sleep(STILL_SECONDS)
            if client.pid == pid:
                self.effect = {"pid": pid, "still_seconds": STILL_SECONDS}

    @override
    async def stop(self) -> None:
        await super().stop()
        client, self._client = self._client, None
        if client is not None:
            client.signal(signal.SIGCONT)


class ClientTwin(_OneClient):
    """Run a second copy of a client, with the same producer ids, epochs, sequences and member ids."""

    kind = "client_twin"
    patience_seconds = 20.0
    _twin: ClientProgram | None = None

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw a workload that has such identities, if there is one."""
        known = [workload for workload in layout.workloads if workload != "metadata"]
        return {"workload": rng.choice(known or layout.workloads)}

    @override
    async def start(self) -> None:
        self._twin = self.find().twin()
        self._twin.start()

    @property
    @override
    def has_taken_effect(self) -> bool:
        """Whether it has taken an identity."""
        return self._twin is not None and bool(_taken(self._twin))

    @override
    async def stop(self) -> None:
        """Stop the twin; the original keeps running."""
        twin, self._twin = self._twin, None
        if twin is None:
            return
        try:
            await twin.stop()
        finally:
            twin.end()
        if taken := _taken(twin):
            self.effect = {"identities": taken}


def _taken(twin: ClientProgram) -> list[str]:
    return [line for line in twin.said() if TAKES in line]
