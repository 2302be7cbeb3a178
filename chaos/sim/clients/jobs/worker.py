"""A worker for jobs with an id. Like the client's, it prefetches, announces starts, and gives up cancelled jobs."""

import random
from collections import deque
from functools import partial
from itertools import islice
from typing import Final, override

from quorumlog.chaos.sim.clients.jobs.checks import JobChecks, id_of
from quorumlog.chaos.sim.clients.workers import StreamWorker
from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.core.queues.job import Job, Start
from quorumlog.core.queues.settle_future import SettleFuture
from quorumlog.proto import client_pb2 as pb

POSTPONE_SECONDS: Final = 15.0
"""A postponed job stays unfinished while those around it are forgotten."""


class JobWorker(StreamWorker):
    """Runs one job at a time, in steps. After each it may save progress, fail the job, or ack it with a result."""

    def __init__(self, world: World, checks: JobChecks, queue: str, rng: random.Random, *, postpones: bool) -> None:
        self._running: Job | None = None
        self._prefetched: deque[Job] = deque()
        """The jobs that have not started."""
        self._checks = checks
        self._postpones = postpones
        self._served_by: SimNode | None = None
        """The node that has opened the stream, until it ends that."""
        self._revoked: set[int] = set()
        """The offsets that the node has reported as lost, and not delivered since. That report may be on its way."""
        super().__init__(world, queue, rng)
        self._session.cooperative = True
        self._session.on_recalled = self._release_unwanted

    @property
    def next_ids(self) -> list[bytes]:
        """The ids of the job that it runs, and of the one that it will start next."""
        return [id_of(job._record) for job in (self._running, *islice(self._prefetched, 1)) if job is not None]

    def can_be_told(self, node: SimNode, job_id: bytes) -> bool:
        """Whether a node has this worker's stream, and has not taken this job away from it."""
        is_revoked = any(job.offset in self._revoked for job in self._prefetched if id_of(job._record) == job_id)
        return node is self._served_by and node is self._stream.node and self._stream.open and not is_revoked

    @override
    def _connect(self) -> None:
        self._served_by = None
        super()._connect()

    @override
    def _on_decided(self, response: pb.WorkResponse) -> None:
        if response.stream_id:
            self._served_by = self._stream.node
        elif response.HasField("error"):
            self._served_by = None
        self._revoked.update(response.lost)
        self._revoked.difference_update(record.offset for record in response.deliveries.records)
        self._checks.on_decided(response.deliveries)
        for job in self._prefetched:
            if job.offset in response.cancelled:  # the worst moment to start it is just before the news arrives
                self._world.after(self._world.faults.delay_min / 2, partial(self._hurry_to, job))

    def _hurry_to(self, job: Job) -> None:
        """Finish the running job now, and start this one next."""
        if job in self._prefetched and self._running is not None and not self._dead:
            self._prefetched.remove(job)
            self._prefetched.appendleft(job)
            self._finish(self._running)
            self._flush()

    @override
    def _on_received(self, jobs: list[Job]) -> None:
        self._prefetched.extend(jobs)
        self._start_next()

    def _release_unwanted(self) -> None:
        for job in list(self._prefetched):
            if job._cancelled or job.lost:
                self._prefetched.remove(job)
                self._session.release_unseen(job)
                self._world.count("prefetched_jobs_cancelled", job._cancelled)

    def _start_next(self) -> None:
        self._release_unwanted()
        if self._running is not None or not self._prefetched:
            return
        job = self._prefetched[0]
        if job._start is Start.UNANNOUNCED:
            self._session.announce(job)
        elif job._start is not Start.ANNOUNCED:
            self._prefetched.popleft()
            job._start = Start.STARTED
            self._running = job
            self._checks.on_start(id_of(job._record), self.worker_id)
            self._step_later(job)

    def _step_later(self, job: Job) -> None:
        """While faults last, steps take so long that prefetched jobs wait behind them."""
        seconds_max = 4.0 if self._rng.random() < 0.03 else 0.6
        self._world.after(self._rng.uniform(0.0, seconds_max if self.faulty else 0.05), partial(self._step, job))

    def _step(self, job: Job) -> None:
        if self._dead or job is not self._running:
            return
        if self._rng.random() < 0.3:
            self._save_progress(job, id_of(job._record))
            self._step_later(job)
        else:
            self._finish(job)
        self._flush()

    def _finish(self, job: Job) -> None:
        self._settle(job, id_of(job._record))
        self._running = None
        self._start_next()

    def _unique(self, what: bytes) -> bytes:
        return b"%b %x" % (what, self._rng.getrandbits(48))

    def _save_progress(self, job: Job, job_id: bytes) -> None:
        def on_answer(future: SettleFuture) -> None:
            if future.error is None:
                self._checks.on_saved(job_id)

        progress = self._unique(b"progress")
        self._checks.on_saving(job_id, progress)
        future = job.save_progress(progress)
        future.on_done(partial(on_answer, future))

    def _settle(self, job: Job, job_id: bytes) -> None:
        choice = self._rng.random() if self.faulty else 1.0
        if job.stopping and choice < 0.6:
            job.release()
        elif choice < 0.15:
            job.nack()
        elif choice < 0.2:
            job.release(delay=POSTPONE_SECONDS if self._postpones and choice < 0.17 else None)
        elif choice < 0.25:
            self._checks.may_end(job_id, "dead")
            job.reject()
        else:
            self._ack(job, job_id)

    def _ack(self, job: Job, job_id: bytes) -> None:
        def on_answer(future: SettleFuture) -> None:
            if future.error is None:
                # On a later stream, an ack of a job that has ended counts as a repeat, and succeeds.
                self._checks.on_acked(job_id, result, held_lease=job._stream == self._session.stream)
                self._world.count("results_acked")
                self._world.count("cancelled_jobs_acked", job._cancelled)

        result = self._unique(b"result")
        self._checks.on_acking(job_id, result)
        future = job.ack(result)
        future.on_done(partial(on_answer, future))
