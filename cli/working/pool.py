"""Runs jobs in child processes, and replaces those. The leases stay in this process, which no handler can block."""

import asyncio
import logging
from collections import deque
from contextlib import nullcontext
from functools import partial
from math import inf

from quorumlog import aio
from quorumlog.aio.queueing.batcher import Batcher
from quorumlog.cli.errors import CommandFailed
from quorumlog.cli.working.messages import Setup
from quorumlog.cli.working.process import ChildProcess, spawned
from quorumlog.cli.working.stopping import Stopper
from quorumlog.core.queues.batch import JobBatch
from quorumlog.core.queues.batch_handling import BatchHandling
from quorumlog.core.queues.handling import Handling, Settler
from quorumlog.core.queues.job import Job
from quorumlog.core.queues.work import Work
from quorumlog.util.threads import in_thread

STARTS_MAX = 5
"""This many failed starts in a row end the worker."""
RESTART_SECONDS = 0.5
IDLE_CHECK_SECONDS = 1.0

_log = logging.getLogger("quorumlog")


class ProcessPool:
    """Keeps `handling.concurrency` children, each for at most `jobs_max` jobs."""

    def __init__(
        self, worker: aio.Worker, handling: Handling, setup: Setup, jobs_max: int | None, stopper: Stopper
    ) -> None:
        self._stopper = stopper
        self._worker = worker
        self._handling = handling
        self._setup = setup
        self._jobs_max = jobs_max
        self._idle = 0
        self._batcher = None if handling.batching is None else Batcher(worker, handling, stopper.admit)
        self._suspects: deque[Job] = deque()
        """Jobs whose batch has ended its child, and that have no further attempt. Each is to run again alone."""

    def busy(self) -> bool:
        """Whether any child starts, works or exits."""
        return self._idle < self._handling.concurrency

    async def run(self) -> None:
        """Work until the worker is stopped and no job runs."""
        slots = [self._keep_child() for _ in range(self._handling.concurrency)]
        with self._batcher or nullcontext():
            outcomes = await asyncio.gather(*slots, return_exceptions=True)
        for outcome in outcomes:
            if outcome is not None:
                raise outcome

    async def _keep_child(self) -> None:
        failures = 0
        try:
            while not self._worker._stopped:
                if (failure := await self._use_child()) is None:
                    failures = 0
                elif (failures := failures + 1) < STARTS_MAX:
                    _log.warning("a child process did not start: %s", failure)
                    await asyncio.sleep(RESTART_SECONDS * failures)
                else:
                    hint = "see its output above; each process imports the handler's module"
                    raise CommandFailed(f"a child process failed to start {failures} times: {failure}", hint)
        except BaseException:
            self._worker.stop()
            raise

    async def _use_child(self) -> str | None:
        """Run jobs in one child process. Return the cause if it did not start."""
        started = False
        try:
            async with spawned(self._setup) as child:
                await child.wait_until(lambda: child.ready or self._worker._stopped)
                if started := child.ready:
                    await self._feed(child)
                elif self._worker._stopped:
                    return None
                child.pass_signal(self._stopper.signal_number)
                await child.exit()
        except OSError as error:
            if started:
                raise
            return str(error)
        if child.error is not None:
            raise child.error
        return None if started else child.cause_of_death()

    async def _feed(self, child: ChildProcess) -> None:
        left = self._jobs_max or inf
        while left > 0 and (jobs := await self._next_jobs(child)):
            left -= len(jobs)
            if self._batcher is None:
                self._handling.pace.begin(jobs[0])
            is_done = await child.run(jobs, self._handling.time_limit, lambda: self._stopper.signal_number)
            self._handling.pace.end(jobs[0])
            if not is_done:
                late = child.alive
                await (child.interrupt() if late else child.exit())
                await child.kill()  # before a job can be retried
                # A handler that exits at a shutdown has released its jobs.
                has_quit = self._worker._stopped and not late and all(job._failed for job in jobs)
                if child.error is not None or has_quit:
                    return
                if not late and len(jobs) > 1 and self._has_one_attempt(jobs[0]):
                    _log.warning("%r is split, because its process ended: %s", JobBatch(jobs), child.cause_of_death())
                    self._suspects.extend(jobs)
                    return
                if self._batcher is None:
                    await in_thread(partial(_fail, self._handling, jobs[0], child, late=late))
                else:
                    await in_thread(partial(_fail, BatchHandling(self._handling), JobBatch(jobs), child, late=late))
                return

    def _has_one_attempt(self, job: Job) -> bool:
        """Otherwise the jobs of a batch have another, because only first attempts share one."""
        return any(one.queue.name == job.queue and one.queue.policy.max_attempts == 1 for one in self._worker._queues)

    def _next_suspect(self) -> Job | None:
        while self._suspects and not self._worker._stopped:  # closing the worker releases the rest
            job = self._suspects.popleft()
            if job._reason_to_stop is None and not (job._settled or self._worker._jobs.is_paused(job)):
                return job
            job._release_unless_settled()
        return None

    async def _next_jobs(self, child: ChildProcess) -> list[Job]:
        """Return a batch or one job; none if the child is to exit."""
        if (suspect := self._next_suspect()) is not None:
            return [suspect]
        jobs: list[Job] = []
        self._idle += 1
        while not jobs and child.alive and not self._worker._stopped:
            if self._batcher is not None:
                jobs = [] if (batch := await self._batcher.get()) is None else batch.jobs
            elif (job := await self._worker.get(timeout=IDLE_CHECK_SECONDS)) is not None:
                jobs = [job]
        self._idle -= 1
        if child.alive:
            return jobs if self._batcher is not None else [job for job in jobs if self._stopper.admit(job)]
        for job in jobs:
            job.release()
        await child.exit()
        _log.warning("an idle child process ended: %s", child.cause_of_death())
        return []


def _fail[W: Work](handling: Settler[W], work: W, child: ChildProcess, *, late: bool) -> None:
    handling.begin(work)  # the child's span has died with it
    try:
        if late:
            handling.timed_out(work, child.last_stack())
        else:
            summary = f"its process ended: {child.cause_of_death()}"
            handling.aborted(work, "ProcessEnded", summary, child.last_stack())
    finally:
        handling.end(work)
