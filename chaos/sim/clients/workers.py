"""A queue worker under virtual time: the client's own session, on streams that may break."""

import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, override

from quorumlog.chaos.sim.clients.queue_checks import QueueChecks
from quorumlog.chaos.sim.clients.workload import Workload
from quorumlog.chaos.sim.cluster.channel import Channel, Stream
from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.core.queues.job import Job
from quorumlog.core.queues.session import WorkSession
from quorumlog.core.queues.settle_future import SettleFuture
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.queues import QueuesApi, WorkStream
from quorumlog.proto import client_pb2 as pb

LEASE_SECONDS: Final = 2.0
OWN_LEASES_MS: Final = (1000, 4000)
RENEW_SECONDS: Final = 0.6
SILENCE_SECONDS: Final = 3.0


class StreamWorker(ABC):
    """Keeps a stream to a queue's leader. While it is `faulty`, it sometimes freezes for longer than its lease."""

    def __init__(self, world: World, queue: str, rng: random.Random) -> None:
        self.faulty = True
        self._world = world
        self._rng = rng
        self._channel = Channel(world)
        source = pb.QueuePartition(queue=queue)
        prefetch = rng.choice((1, 3, 10))
        self.worker_id = rng.getrandbits(63) + 1
        self._session = WorkSession(source, self.worker_id, prefetch, lambda: None)
        self._session.lease_ms = rng.choice((0, 0, *OWN_LEASES_MS))
        self._leader = ""
        self._dead = False
        self._frozen_until = 0.0
        self._connect()
        self._tick()

    @abstractmethod
    def _on_decided(self, response: pb.WorkResponse) -> None:
        """The node sends a response, which may never arrive."""

    @abstractmethod
    def _on_received(self, jobs: list[Job]) -> None:
        """The session has handled a response, which brought these jobs."""

    def _require(self, holds: bool, what: str) -> None:
        if not holds:
            raise Violation(f"seed {self._world.seed}: {what}")

    def die(self) -> None:
        """End without settling anything."""
        self._dead = True
        self._stream.break_off()

    def _connect(self) -> None:
        if self._dead:
            return
        node = self._world.node_at(self._leader or self._channel.anyone())
        self._leader = ""
        self._heard_at = self._world.clock.now()
        self._opened = False
        self._stream: Stream = Stream(self._world, node, self._serve, self._on_response, self._on_end)
        self._stream.write(self._session.open_request())
        if node.broker is None:
            self._stream.lose()

    def _on_end(self) -> None:
        self._world.after(self._rng.uniform(0.0, 0.3), self._connect)

    def _serve(self, api: ClientApi, send: Callable[[pb.WorkResponse], None], _: object) -> WorkStream:
        """The node's end. A run sends too little to need `on_written`."""

        def watched(response: pb.WorkResponse) -> None:
            self._on_decided(response)
            send(response)

        return QueuesApi(api).work(CALLER, watched)

    def _on_response(self, response: pb.WorkResponse) -> None:
        if response.HasField("error"):
            self._require(response.error.retriable, f"a worker is refused: {response.error.message}")
            self._leader = response.error.leader.address
            self._stream.lose()
            return
        self._heard_at = self._world.clock.now()
        self._opened = True
        self._world.count("leases_lost", len(response.lost))
        self._on_received(self._session.on_response(response))
        # A settlement that has to wait for its job's progress frees the job's slot at once.
        occupied = sum(job._saver is None or job._future is None for job in self._session.held.values())
        self._require(occupied <= self._session.prefetch, "a worker exceeds its prefetch")
        self._flush()

    def _flush(self, *, renew: bool = False) -> None:
        if self._opened and self._stream.open and self._world.clock.now() >= self._frozen_until:
            while (request := self._session.next_request(renew=renew)) is not None:
                self._stream.write(request)
                renew = False
        for broken in _broken_invariants(self._session):
            self._require(False, broken)

    def _tick(self) -> None:
        if self._dead:
            return
        now = self._world.clock.now()
        if now > max(self._heard_at, self._frozen_until) + SILENCE_SECONDS:
            self._stream.break_off()
        if self.faulty and self._rng.random() < 0.02:
            self._frozen_until = now + 1.5 * LEASE_SECONDS
        self._flush(renew=True)
        self._world.after(RENEW_SECONDS, self._tick)


async def replace_workers[W: StreamWorker](load: Workload, workers: list[W], new_worker: Callable[[], W]) -> None:
    """Now and then, kill the oldest worker and start another. Once the faults end, none is `faulty`."""
    while load.active:
        if load.misbehaves(0.05):
            workers.pop(0).die()
            workers.append(new_worker())
        await load.sleep(1.0)
    for worker in workers:
        worker.faulty = False


class SimWorker(StreamWorker):
    """Acks most jobs. While it is `faulty` it also fails some."""

    job_seconds_max = 0.03
    """How long a job takes at most, unless it is one of the few slow ones."""

    def __init__(self, world: World, checks: QueueChecks, queue: str, rng: random.Random) -> None:
        self._checks = checks
        self._acks: dict[Job, SettleFuture] = {}
        super().__init__(world, queue, rng)

    @override
    def _on_decided(self, response: pb.WorkResponse) -> None:
        if response.HasField("deliveries"):
            self._checks.on_decided(self._session.source.queue, response.deliveries)

    @override
    def _on_received(self, jobs: list[Job]) -> None:
        for job in jobs:
            self._checks.on_received(job)
            slow = self.faulty and self._rng.random() < 0.1
            if slow and self._rng.random() < 0.5:
                job.renew(self._rng.choice(OWN_LEASES_MS) / 1000)
            self._world.after(self._rng.uniform(0.0, 4.0 if slow else self.job_seconds_max), partial(self._settle, job))
        for job in [job for job, future in self._acks.items() if future.done()]:
            del self._acks[job]
            self._checks.on_ack_confirmed(job.queue, job.offset)
            self._world.count("jobs_acked")

    def _settle(self, job: Job) -> None:
        if self._dead:
            return
        if self.faulty and self._rng.random() < 0.3:
            failures: list[Callable[[], object]] = [job.nack, job.nack, job.release, job.reject]
            self._rng.choice(failures)()
        else:
            self._checks.on_ack(job.queue, job.offset)
            self._acks[job] = job.ack()
        self._flush()


def _broken_invariants(session: WorkSession) -> Iterator[str]:
    """Describe each invariant in the docstring of `WorkSession` that a session breaks."""
    sent = [job for jobs in session._unconfirmed.values() for job in jobs]
    if any(job._future is None or job._future._done for job in (*session._outbox, *sent)):
        yield "a session sends a settlement that was not made, or is confirmed already"
    if any(session.held.get(job.offset) is job for job in sent):
        yield "a session holds a job whose settlement it has sent"
    if session._unsettled < len({*session.held.values(), *session._outbox}):
        yield "a session has lost count of its unsettled jobs"
    if session._credit < 0 or session._limit > session.prefetch:
        yield "a session gets more jobs than it has asked for, or asks for more than its prefetch"
    sequences = [*session._unconfirmed, *session.renewals.unconfirmed]
    if len(set(sequences)) < len(sequences) or max(sequences, default=0) > session._sequence:
        yield "a session's requests share a sequence number, or are ahead of its count"
    if session._withdrawal and session._withdrawal not in session._unconfirmed:
        yield "a session waits for a withdrawal of credit that is not pending"
