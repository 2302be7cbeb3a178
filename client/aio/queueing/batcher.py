"""Gathers a worker's jobs into batches, from all its partitions."""

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from typing import Protocol, Self

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.queueing.work_stream import WorkStream
from quorumlog.core.queues.batch import JobBatch
from quorumlog.core.queues.handling import Handling
from quorumlog.core.queues.job import Job
from quorumlog.core.queues.prefetched import FETCH_SECONDS, Prefetched
from quorumlog.core.queues.session import WorkSession


class _Worker(Protocol):
    """What a batcher needs of `quorumlog.aio.Worker`."""

    _jobs: Prefetched
    _prefetch: int
    _stopped: bool

    @property
    def _streams(self) -> Collection[WorkStream]: ...

    def _take(self) -> Job | None: ...

    async def _wait(self, deadline: Deadline) -> bool: ...


class Batcher:
    """Fills one batch at a time. Use it in a `with` block, which any thread may leave; the rest runs on the loop.

    Nodes deliver to this worker as long as it has credit. So it has credit only while a handler is free.
    The quickest partition would then fill every batch, so the others take turns at keeping theirs a moment longer.
    """

    def __init__(self, worker: _Worker, handling: Handling, admit: Callable[[Job], bool] | None = None) -> None:
        assert handling.batching is not None
        self._worker = worker
        self._batching = handling.batching
        self._admit = admit
        """Says whether a job may run. Otherwise it has released the job."""
        self._keeps_credit = worker._prefetch > handling.pace.concurrency
        """Whether the program has asked for more prefetch than its handlers take."""
        self._free_handlers = 0
        self._turn = asyncio.Lock()
        self._gathered: dict[Job, None] = {}
        """The next batch so far."""
        self._deadline = Deadline(None)
        """When the next batch starts even if it is not full."""
        self._favoured: WorkSession | None = None
        """The partition that keeps its credit for now."""
        self._served_in: dict[WorkSession, int] = {}
        """The number of the latest batch that each partition has contributed to, or was favoured after."""
        self._batch_count = 0

    async def get(self) -> JobBatch | None:
        """Return the next batch; None once the worker is stopped."""
        worker = self._worker
        self._free_handlers += 1
        try:
            for stream in worker._streams:
                worker._jobs.wake(stream.session)
            async with self._turn:
                while jobs := await self._gather():
                    if jobs := [job for job in jobs if self._may_start(job)]:
                        self._batch_count += 1
                        self._served_in.update({job._session: self._batch_count for job in jobs})
                        return JobBatch(jobs)
            self._give_back()
            return None
        finally:
            self._free_handlers -= 1
            if not (self._free_handlers or self._keeps_credit):
                self._favour_next()
                self._withdraw_credit()

    def _favour_next(self) -> None:
        sessions = [stream.session for stream in self._worker._streams]
        passed_over = [one for one in sessions if self._served_in.get(one, 0) < self._batch_count]
        if passed_over and self._favoured is None:
            self._favoured = min(passed_over, key=lambda one: self._served_in.get(one, 0))
            self._served_in[self._favoured] = self._batch_count
            asyncio.get_running_loop().call_later(FETCH_SECONDS, self._end_favour)

    def _end_favour(self) -> None:
        self._favoured = None
        if not self._free_handlers:
            self._withdraw_credit()

    def _withdraw_credit(self) -> None:
        for stream in self._worker._streams:
            if stream.session is not self._favoured:
                stream.session.withdraw_credit()

    async def _gather(self) -> list[Job]:
        """Return no jobs only if the worker is stopped."""
        worker = self._worker
        gathered = self._gathered
        is_due = bool(gathered) and self._deadline.passed
        while not (worker._stopped or len(gathered) >= self._batching.size or (is_due and gathered)):
            if (job := worker._take()) is None:
                is_due = not await worker._wait(self._deadline if gathered else Deadline(None))
            elif job.attempt > 1 or job._alone:  # it may be what failed a batch, and must not fail another
                return [job]
            else:
                if not gathered:
                    self._deadline = Deadline(self._batching.wait_seconds)
                gathered[job] = None
                job._watch_cancel(partial(self._drop, job))
        if worker._stopped:
            return []
        self._gathered = {}
        return [*gathered]

    def _may_start(self, job: Job) -> bool:
        job._watch_cancel(None)
        if job.lost or job._settled:
            job._release_unless_settled()
            return False
        if self._worker._jobs.is_paused(job):
            job._session.release_unseen(job)
            return False
        return self._admit is None or self._admit(job)

    def _drop(self, job: Job) -> None:
        job._watch_cancel(None)
        self._gathered.pop(job, None)
        job._session.release_unseen(job)

    def _give_back(self) -> None:
        for job in self._gathered.copy():
            self._drop(job)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> JobBatch:
        if (batch := await self.get()) is None:
            raise StopAsyncIteration
        return batch

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._give_back()
