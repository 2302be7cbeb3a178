"""A fair queue: tenants that send in bursts, workers that pause them, and an operator who purges, trims and alters."""

import random
from typing import Any, Final, override

from quorumlog.chaos.sim.clients.fair.checks import DEAD, QUEUE, FairChecks, Pause
from quorumlog.chaos.sim.clients.queue_checks import Sent
from quorumlog.chaos.sim.clients.queue_load import RETENTION
from quorumlog.chaos.sim.clients.workers import LEASE_SECONDS, SimWorker, replace_workers
from quorumlog.chaos.sim.clients.workload import Workload, changing_queue
from quorumlog.chaos.sim.cluster.channel import Send
from quorumlog.chaos.sim.cluster.committed_metadata import CommittedMetadata
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.core.queues.job import Job
from quorumlog.node.api.queues import QueuesApi
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import queue_headers as names
from quorumlog.proto.batch import header_of, seal
from quorumlog.proto.rows import rows_to_batch

SOURCE: Final = pb.QueuePartition(queue=QUEUE)
KEYS: Final = (b"a", b"a", b"b", b"c", b"d", b"e", None)
BURSTS: Final = (1, 1, 2, 5, 20)
BACKLOG_MAX: Final = 80
"""Tenants send no more while so many jobs are unsettled, so that the queue can drain in time."""
ORDERS: Final = (pb.QueuePolicy(), pb.QueuePolicy(max_priority=1), pb.QueuePolicy(ordered_by_key=True))
PAUSE_SECONDS_MAX: Final = {"key": 10.0, "queue": 2.0}
"""A key's pause often outlasts the leader."""
LIMITS: Final = (0, 1, 2, 3)
"""Choices of `max_running_per_key`."""


class PausingWorker(SimWorker):
    """While it is `faulty`, it also releases some jobs with a pause."""

    job_seconds_max = 0.2  # so that a backlog forms

    def __init__(self, world: World, checks: FairChecks, rng: random.Random, *, pauses: bool) -> None:
        self._on_pause = checks.on_pause
        self._pause_chance = 0.06 if pauses else 0.0
        super().__init__(world, checks, QUEUE, rng)

    @override
    def _settle(self, job: Job) -> None:
        if self._dead or not self.faulty or self._rng.random() >= self._pause_chance:
            super()._settle(job)
            return
        pause: Pause = "key" if self._rng.random() < 0.8 else "queue"
        self._on_pause(job.offset, pause)
        job.release(delay=self._rng.uniform(0.1, PAUSE_SECONDS_MAX[pause]), pause=pause)
        self._flush()


class FairLoad(Workload):
    """Without `steady_clocks` there is no backoff and no pause: one from a clock that is a day ahead lasts a day."""

    def __init__(self, world: World, metadata: CommittedMetadata, replicas: int, *, steady_clocks: bool) -> None:
        super().__init__(world, metadata)
        self._steady_clocks = steady_clocks
        self._sequence = 0
        """That of the producer's next record."""
        self.checks = FairChecks(world, self._create_queues(replicas))
        self._workers = [self._new_worker() for _ in range(2)]
        self.spawn(self._produce())
        self.spawn(replace_workers(self, self._workers, self._new_worker))
        self.spawn_writer(self._operate)

    @property
    @override
    def settled(self) -> bool:
        return super().settled and self.checks.drained

    def _create_queues(self, replicas: int) -> pb.Queue:
        """The queue owns its topic, which is then compacted around its jobs, or reads one with retention."""
        rng = self.rng
        policy = pb.QueuePolicy(
            fair_by_key=True,
            max_running_per_key=rng.choice(LIMITS),
            lease_ms=round(LEASE_SECONDS * 1000),
            max_attempts=3,
            backoff_min_ms=200 if self._steady_clocks else 0,
            dead_letters=DEAD,
        )
        policy.MergeFrom(rng.choice(ORDERS))
        self.create_queue(pb.CreateQueueRequest(name=DEAD, policy=pb.QueuePolicy(dead_letters=""), replicas=replicas))
        if rng.random() < 0.6:
            return self.create_queue(pb.CreateQueueRequest(name=QUEUE, policy=policy, replicas=replicas))
        create_topic(self.world, QUEUE, 1, RETENTION, replicas=replicas)
        policy.follows_retention = rng.random() < 0.5
        return self.create_queue(pb.CreateQueueRequest(name=QUEUE, policy=policy, topic=QUEUE))

    def _new_worker(self) -> PausingWorker:
        return PausingWorker(self.world, self.checks, self.rng, pauses=self._steady_clocks)

    async def _call(self, send: Send) -> Any:
        """Repeat a request until it succeeds."""
        node = self.any_node()
        while True:
            response = await self.ask(node, send)
            if response is not None and not response.HasField("error"):
                return response
            error = pb.Error(retriable=True) if response is None else response.error
            self.require(error.retriable, f"a call about the fair queue is refused: {error.message}")
            node = self.world.nodes.get(error.leader.node_id) or self.any_node()
            await self.pause(0.05 if error.leader.node_id else 0.4)

    # Tenants.

    async def _produce(self) -> None:
        producer = await self._call(lambda api, reply: api.init_producer(CALLER, pb.InitProducerRequest(), reply))
        while self.active:
            if self.checks.count_unsettled(QUEUE) < BACKLOG_MAX:
                await self._send_burst(producer.producer_id)
            await self.pause(1.0)

    async def _send_burst(self, producer_id: int) -> None:
        """Send one tenant's burst, and single jobs of others behind it."""
        keys = [self.rng.choice(KEYS)] * self.rng.choice(BURSTS) + self.rng.sample(KEYS, self.rng.randrange(3))
        records = list(map(self._record, keys))
        plain = rows_to_batch(pb.Rows(records=records), 1)
        header = header_of(plain)._replace(producer_id=producer_id, base_sequence=self._sequence)
        self._sequence += len(records)
        request = pb.ProduceRequest(batches=[pb.PartitionBatch(topic=QUEUE, batch=seal(header, plain.payload))])
        await self._call(lambda api, reply: api.produce(CALLER, request, reply))

    def _record(self, key: bytes | None) -> pb.Record:
        record = pb.Record(key=key, value=b"job %d" % len(self.checks.sent))
        record.headers.add(name=names.PRIORITY, value=b"%d" % (self.rng.random() < 0.2))
        if self.rng.random() < 0.05:
            record.headers.add(name=names.TTL, value=b"200")
        self.checks.sent[record.value] = Sent(record)
        return record

    # The operator.

    async def _operate(self) -> None:
        await self.pause(4.0)
        (step,) = self.rng.choices([self._alter, self._trim, self._purge], [3, 3, 1])
        await step()

    async def _alter(self) -> None:
        """Switch fairness off or on, or change the limit."""
        is_fair = self.metadata.catalogue.queues[QUEUE].policy.fair_by_key
        if is_fair and self.rng.random() < 0.4:
            policy = pb.QueuePolicy()
        else:
            policy = pb.QueuePolicy(fair_by_key=True, max_running_per_key=self.rng.choice(LIMITS))
        request = pb.AlterQueueRequest(name=QUEUE, policy=policy, fields=["fair_by_key", "max_running_per_key"])
        await self._call(changing_queue(request))
        self.world.count("fairness_switched", policy.fair_by_key != is_fair)

    async def _trim(self) -> None:
        """Try to delete all records. That is refused while the queue holds some."""
        request = pb.DeleteRecordsRequest(topic=QUEUE, before_offset=-1)
        await self.ask(self.any_node(), lambda api, reply: api.delete_records(CALLER, request, reply))

    async def _purge(self) -> None:
        self.checks.on_purging()
        response = await self._call(lambda api, reply: QueuesApi(api).purge_queue(CALLER, SOURCE, reply))
        self.checks.on_purged()
        self.world.count("fair_jobs_purged", response.purged)
