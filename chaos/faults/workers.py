"""Faults of the user's workers: killed in the middle of their work, or paused."""

import asyncio
import contextlib
import random
from functools import partial
from itertools import cycle
from typing import Any, override

from quorumlog.chaos.cluster.supervisor import BACKOFF_SECONDS
from quorumlog.chaos.cluster.workers import BACKLOG_SECONDS, Worker
from quorumlog.chaos.faults.fault import Fault, Layout, wait
from quorumlog.chaos.faults.processes import STOPPED_SECONDS, process_state
from quorumlog.testing.proxy import Direction
from quorumlog.util.clock import monotonic

FIRST_KILL_SECONDS = 8.0
"""A worker that shows no sign of work for this long gets its first kill anyway."""
NEXT_KILL_SECONDS = 20.0
"""The same for the later kills. It is longer, because each kill makes a consumer group wait for a session to end."""
TRAFFIC_SECONDS = 1.0
"""How long a kill or a pause waits for the request or reply that triggers it."""
ACK_SECONDS = 6.0
"""How long a kill waits for an ack. Kafka's clients commit every 5 seconds by default."""
REQUESTS_BEFORE_KILL = (2, 4)
"""If a worker's acks cannot be recognized, a kill follows a random number of requests in this range instead."""
WORKERS_MAX = 1000
"""A schedule draws a worker's index below this, and a run takes it modulo the number of its workers."""


class WorkerKill(Fault):
    """SIGKILL each worker again and again, whenever it has been at work for `every_seconds`. It is restarted at once.

    Most kills come just after the worker has sent an ack, or has been sent a job. A kill at a random
    time would rarely fall between an early ack and the end of a short job.
    """

    kind = "worker_kill"
    needs_worker = True
    patience_seconds = FIRST_KILL_SECONDS + BACKLOG_SECONDS + ACK_SECONDS
    """How much longer than planned the fault may last if it has had no effect yet: the waits before a first kill."""

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Choose how long a worker works between two kills."""
        return {"every_seconds": round(rng.uniform(1.2, 2.0), 2)}

    @override
    async def start(self) -> None:
        self.targets = [worker.name for worker in self.scene.workers]
        self.meanwhile(self._kill_all())  # runs in the background until the fault stops

    async def _kill_all(self) -> None:
        await asyncio.gather(*map(self._kill_repeatedly, self.scene.workers))

    async def _kill_repeatedly(self, worker: Worker) -> None:
        """Let the worker work, wait for the moment to strike, and kill it. The kinds of moment take turns."""
        work_timeout_seconds = FIRST_KILL_SECONDS
        # Every other kill follows an ack, because that is where a worker that acks too early loses a job.
        moments = (self._after_an_ack, _after_a_reply, self._after_an_ack, self._at_random)
        for wait_for_moment in cycle(moments):
            # Wait until it has worked for `every_seconds` in a row, counted from now, or until the timeout.
            has_worked = partial(worker.has_worked, self.parameters["every_seconds"], since=monotonic())
            await wait(work_timeout_seconds, until=has_worked)
            command_before = worker.command  # each restart makes a new one
            pids = worker.pids()  # looked up now, so that the kill follows its moment at once
            await wait_for_moment(worker)
            if pids and worker.command is command_before:
                worker.kill(pids)
                self.effect["kills"] = self.effect.get("kills", 0) + 1
                work_timeout_seconds = NEXT_KILL_SECONDS

    async def _after_an_ack(self, worker: Worker) -> None:
        """Return just after the worker's next ack, or after a timeout. A short pause first lets jobs pile up for it."""
        await worker.gather_backlog()
        with contextlib.suppress(TimeoutError):
            if worker.has_acked:
                async with asyncio.timeout(ACK_SECONDS):
                    await worker.next_ack()
                return
            for _ in range(self.scene.rng.randint(*REQUESTS_BEFORE_KILL)):
                async with asyncio.timeout(TRAFFIC_SECONDS):
                    await worker.next_traffic(Direction.REQUEST)

    async def _at_random(self, worker: Worker) -> None:
        await asyncio.sleep(self.scene.rng.uniform(0.0, TRAFFIC_SECONDS))


class WorkerPause(Fault):
    """SIGSTOP one worker just after something was delivered to it, and SIGCONT it when the fault is over."""

    kind = "worker_pause"
    needs_worker = True
    _worker: Worker | None = None
    """The worker that is paused now."""

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Choose the worker to pause."""
        return {"worker": rng.randrange(WORKERS_MAX)}

    @override
    async def start(self) -> None:
        """Send SIGSTOP, and verify that the processes have stopped."""
        worker = self.scene.workers[self.parameters["worker"] % len(self.scene.workers)]
        self.targets = [worker.name]
        # It may be down just now. Wait for it, at most for the longest delay before a restart.
        await wait(BACKOFF_SECONDS[-1], lambda: worker.command is not None)
        await _after_a_reply(worker)
        worker.pause()
        self._worker = worker
        pids = worker.pids()

        def stopped() -> list[int]:
            return [pid for pid in pids if process_state(pid) == "T"]  # Linux's letter for a stopped process

        await wait(STOPPED_SECONDS, lambda: bool(stopped()))
        if stopped():
            self.effect = {"pids": stopped(), "state": "T"}

    @override
    async def stop(self) -> None:
        worker, self._worker = self._worker, None
        if worker is not None:
            worker.resume()


async def _after_a_reply(worker: Worker) -> None:
    """Return just after a node next sends the worker something, which may be a job, or after a timeout."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(TRAFFIC_SECONDS):
            await worker.next_traffic(Direction.REPLY)
