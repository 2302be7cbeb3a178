"""A queue with `remember`, senders that repeat ids, workers, and clients that ask about jobs, await and cancel them."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from quorumlog.chaos.sim.clients.jobs.checks import MAX_ATTEMPTS, JobChecks, id_of
from quorumlog.chaos.sim.clients.jobs.worker import JobWorker
from quorumlog.chaos.sim.clients.workers import LEASE_SECONDS, replace_workers
from quorumlog.chaos.sim.clients.workload import Workload
from quorumlog.chaos.sim.cluster.channel import Send
from quorumlog.chaos.sim.cluster.committed_metadata import CommittedMetadata
from quorumlog.chaos.sim.cluster.node import CALLER, SimNode
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.queues.requests.job_call import HEARD_SECONDS
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import header_of, seal
from quorumlog.proto.queue_headers import ENDED, ID
from quorumlog.proto.rows import rows_to_batch

QUEUE: Final = "documents"
SOURCE: Final = pb.QueuePartition(queue=QUEUE)
SHORT_REMEMBER_SECONDS: Final = 12
LONG_REMEMBER_SECONDS: Final = 365 * 86_400
DRIFT_MARGIN: Final = 0.7
"""By the world's clock, a job is remembered for at least this share of `remember`."""
RECENT_IDS: Final = 8
"""Most repeats and questions are about the latest ids, whose jobs are still under way."""


class JobLoad(Workload):
    """Without `steady_clocks` no job is forgotten, and none waits for a time that a node has computed."""

    def __init__(
        self, world: World, metadata: CommittedMetadata, replicas: int, *, steady_clocks: bool, fair: bool
    ) -> None:
        super().__init__(world, metadata)
        forgets = steady_clocks and self.rng.random() < 0.7
        remember_seconds = SHORT_REMEMBER_SECONDS if forgets else LONG_REMEMBER_SECONDS
        self._checks = JobChecks(world, remember_seconds * DRIFT_MARGIN)
        self._steady_clocks = steady_clocks
        self._ids = [b"doc-0"]
        """Every id, the oldest first. The last one has not been sent yet."""
        self._sends = 0
        self._leader: SimNode | None = None
        """The node that has answered last."""
        self._cancels_began: dict[tuple[bytes, int], float] = {}
        """By id and term: when the first cancel reached that leader, by its clock."""
        self._senders = 0
        """How many sends are under way."""
        policy = self._draw_policy(remember_seconds, fair=fair)
        self.create_queue(pb.CreateQueueRequest(name=QUEUE, policy=policy, replicas=replicas))
        self._workers = [self._new_worker() for _ in range(2)]
        for session in (*[self._send, self._cancel, self._get] * 2, self._wait):
            self.spawn_writer(session)
        self.spawn(replace_workers(self, self._workers, self._new_worker))
        self.spawn(self._finish())

    def _draw_policy(self, remember_seconds: int, *, fair: bool) -> pb.QueuePolicy:
        policy = pb.QueuePolicy(
            remember_ms=remember_seconds * 1000,
            lease_ms=round(LEASE_SECONDS * 1000),
            max_attempts=MAX_ATTEMPTS,
            backoff_min_ms=200 if self._steady_clocks else 0,
            ordered_by_key=self.rng.random() < 0.3,
            fair_by_key=fair,
        )
        if self.rng.random() < 0.5:
            policy.dead_letters = ""
        return policy

    def _new_worker(self) -> JobWorker:
        return JobWorker(self.world, self._checks, QUEUE, self.rng, postpones=self._steady_clocks)

    async def _call(self, send_to: Callable[[SimNode], Send]) -> Any:
        """Make one call, mostly to the leader. Returns None unless it succeeds."""
        node = self.any_node() if self._leader is None or self.misbehaves(0.1) else self._leader
        response = await self.ask(node, send_to(node))
        if response is not None and not response.HasField("error"):
            self._leader = node
            return response
        self._leader = None
        if response is not None:
            self.require(response.error.retriable, f"a call about jobs is refused: {response.error.message}")
            self._leader = self.world.nodes.get(response.error.leader.node_id)
        return None

    def _some_id(self) -> bytes:
        return self.rng.choice(self._ids[-RECENT_IDS:] if self.rng.random() < 0.8 else self._ids)

    def _any_or_held_id(self) -> bytes:
        """Any id, or that of a job which a worker is about to ack or to start."""
        return self.rng.choice([self._some_id(), *self.rng.choice(self._workers).next_ids])

    # Sending.

    async def _send(self) -> None:
        """Send a batch of new and repeated ids. It has no producer id, so a retry may store it again."""
        self._senders += 1
        records = [self._record() for _ in range(self.rng.choice((1, 1, 2, 5)))]
        plain = rows_to_batch(pb.Rows(records=records), 1)
        batch = pb.PartitionBatch(topic=QUEUE)
        is_delayed = self.rng.random() < 0.3
        (batch.delayed if is_delayed else batch).batch.CopyFrom(seal(header_of(plain), plain.payload))
        for _ in records if is_delayed else ():
            delay_ms = self.rng.randrange(self.rng.choice((500, 3000, 15_000)))
            batch.delayed.at_ms.append(self.world.clock.wall_ms() + delay_ms)
        request = pb.ProduceRequest(batches=[batch])
        while await self._call(lambda _: lambda api, reply: api.produce(CALLER, request, reply)) is None:
            await self.pause(0.4)
        for record in records:
            self._checks.on_stored(id_of(record))
        self._senders -= 1
        await self.pause(1.0)

    def _record(self) -> pb.Record:
        job_id = self._some_id() if self.rng.random() < 0.4 else self._ids[-1]
        if job_id == self._ids[-1]:
            self._ids.append(b"doc-%d" % len(self._ids))
        self._sends += 1
        record = pb.Record(key=b"%d" % self.rng.randrange(8), value=b"send %d" % self._sends)
        record.headers.add(name=ID, value=job_id)
        self._checks.on_sending(job_id, record.value)
        return record

    # Asking.

    async def _find(self, request: pb.FindJobsRequest) -> list[pb.JobStatus]:
        """Make one call, and check its answer. Returns nothing if it fails."""
        before = {job_id: self._checks.known(job_id) for job_id in request.ids}
        response = await self._call(lambda node: partial(self._serve, request, node))
        statuses = [] if response is None else list(response.jobs)
        for status in statuses:
            self._checks.on_status(status, before[status.id])
            self.world.count("job_statuses")
            self.world.count("jobs_forgotten", before[status.id].is_stored and not status.state)
        return statuses

    def _serve(
        self, request: pb.FindJobsRequest, node: SimNode, api: ClientApi, reply: Callable[[pb.FindJobsResponse], None]
    ) -> None:
        """The node's end of a call. A cancel counts as answered when the answer leaves the node."""
        job_id = request.ids[0]
        term = self._term_at(node)

        def watched(response: pb.FindJobsResponse) -> None:
            if any(status.state in ("cancelling", "cancelled") for status in response.jobs):
                gave_up = node.clock.now() >= began + HEARD_SECONDS
                told = {one.worker_id for one in self._workers if not gave_up and one.can_be_told(node, job_id)}
                self._checks.on_cancelled(job_id, self._term_at(node), told)
                self.world.count("jobs_cancelled")
            reply(response)

        if request.cancel:
            self._checks.may_end(job_id, "cancelled")
            began = self._cancels_began.setdefault((job_id, term), node.clock.now())
        QueuesApi(api).find_jobs(CALLER, request, watched if request.cancel else reply)

    def _term_at(self, node: SimNode) -> int:
        """The term in which a node leads the queue's partition, or 0."""
        assert node.broker is not None
        group_id = self.metadata.catalogue.topics[QUEUE].partitions[0].group_id
        replica = node.broker.multi.replicas.get(group_id)
        return replica.raft.term if replica is not None and replica.raft.is_leader else 0

    async def _get(self) -> None:
        """Follow one job for a moment, as a status page does."""
        request = pb.FindJobsRequest(source=SOURCE, ids=[self._any_or_held_id()])
        for _ in range(5):
            statuses = await self._find(request)
            if any(status.state in ENDED for status in statuses):
                break
            await self.pause(0.2)

    async def _wait(self) -> None:
        ids = sorted({self._some_id() for _ in range(self.rng.choice((1, 4)))})
        statuses = await self._find(pb.FindJobsRequest(source=SOURCE, ids=ids, max_wait_ms=1500))
        self.require(len(ids) == 1 or all(one.state in ENDED for one in statuses), "a wait returns an unfinished job")
        await self.pause(0.5)

    async def _cancel(self) -> None:
        job_id = self._any_or_held_id()
        statuses = await self._find(pb.FindJobsRequest(source=SOURCE, ids=[job_id], cancel=True))
        for status in statuses:
            self.require(status.state in ("", "cancelling", *ENDED), f"a cancel leaves job {job_id!r} {status.state}")
        await self.pause(1.5 if statuses else 0.1)

    async def _finish(self) -> None:
        """Wait until every job has ended, and check once more what the queue says about it."""
        while self.active or self._senders:
            await self.sleep(0.25)
        for job_id in self._ids[:-1]:
            request = pb.FindJobsRequest(source=SOURCE, ids=[job_id])
            while not (
                self._checks.may_be_forgotten(job_id) or any(one.state in ENDED for one in await self._find(request))
            ):
                await self.pause(0.5)
