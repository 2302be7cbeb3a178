"""Looking a queue up, and unary calls to the leaders of its partitions."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

from quorumlog.aio.cluster import ATTEMPT_SECONDS, Call, Cluster, Deadline
from quorumlog.aio.rpc.channels import Connection
from quorumlog.core.arguments import require_queue_name
from quorumlog.core.versions import check_is_0_9, is_before_0_9
from quorumlog.errors import NotAuthorized, UnknownQueue
from quorumlog.proto import client_pb2 as pb


async def list_queues(cluster: Cluster, name: str, deadline: Deadline) -> list[pb.Queue]:
    """Return the queue of that name, or all for an empty name."""

    async def call(connection: Connection, seconds: float) -> pb.ListQueuesResponse:
        return await connection.queues.ListQueues(pb.ListQueuesRequest(name=name), timeout=seconds)

    return list((await cluster.ask_anyone(call, deadline.left())).queues)


async def find_queue(cluster: Cluster, name: str, deadline: Deadline) -> pb.Queue | None:
    """Return the queue of that name, unless there is none that the user may see."""
    try:
        return next(iter(await list_queues(cluster, name, deadline))) if name else None
    except UnknownQueue, NotAuthorized:
        return None


async def queues_of_topic(cluster: Cluster, topic: str, deadline: Deadline) -> list[pb.Queue]:
    """Return the queues that take their messages from a topic, as far as the user may see them."""
    try:
        return [queue for queue in await list_queues(cluster, "", deadline) if queue.topic == topic]
    except NotAuthorized:
        return []


@dataclass(frozen=True, slots=True)
class RemoteQueue:
    """A queue that exists, with the number of its partitions."""

    cluster: Cluster
    queue: pb.Queue
    partitions: int

    @classmethod
    async def find(cls, cluster: Cluster, name: str, deadline: Deadline) -> Self:
        """Look a queue up. Raises UnknownQueue."""
        (queue,) = await list_queues(cluster, require_queue_name(name), deadline)
        return cls(cluster, queue, len((await cluster.topic(queue.topic, deadline.left())).leaders))

    def source(self, partition: int) -> pb.QueuePartition:
        """Identify one of the queue's partitions for a request."""
        return pb.QueuePartition(queue=self.queue.name, queue_id=self.queue.queue_id, partition=partition)

    async def _ask[A](self, partition: int, call: Call[A], deadline: Deadline) -> A:
        return await self.cluster.ask_partition_leader(self.queue.topic, partition, call, deadline.left())

    async def stats(self, deadline: Deadline, *, tags_version: int = 0, keys: int = 0) -> list[pb.QueueStats]:
        """The counts of each partition, once it uses that version of the tags. For `keys`, see `QueuePartition`."""

        async def one(source: pb.QueuePartition) -> pb.QueueStats:
            async def call(connection: Connection, seconds: float) -> pb.QueueStats:
                source.keys = 0 if is_before_0_9(connection.version) else keys  # until 0.10: 0.8 refuses the field
                return await connection.queues.DescribeQueue(source, timeout=seconds)

            source.tags_version = tags_version
            return await self._ask(source.partition, call, deadline)

        return await asyncio.gather(*(one(self.source(partition)) for partition in range(self.partitions)))

    async def purge(self, partition: int, deadline: Deadline, *, spare_retrying: bool = False) -> int:
        """Drop the messages that wait, and return their number."""
        source = self.source(partition)
        source.spare_retrying = spare_retrying
        return (await self._ask(partition, lambda to, t: to.queues.PurgeQueue(source, timeout=t), deadline)).purged

    async def resume(self, key_hash: int | None, deadline: Deadline) -> int:
        """End the pause of one key, or all with None, and return how many have ended."""

        async def one(partition: int) -> pb.ResumeQueueResponse:
            request = pb.ResumeQueueRequest(source=self.source(partition), key_hash=key_hash)

            async def call(connection: Connection, seconds: float) -> pb.ResumeQueueResponse:
                check_is_0_9("ending a pause", connection.address, connection.version)  # until 0.10
                return await connection.queues.ResumeQueue(request, timeout=seconds)

            return await self._ask(partition, call, deadline)

        responses = await asyncio.gather(*map(one, range(self.partitions)))
        return len({ended for response in responses for ended in response.key_hashes})

    async def receive(self, partition: int, count: int, deadline: Deadline) -> pb.Deliveries:
        """Lease messages that are ready."""
        request = pb.ReceiveRequest(source=self.source(partition), max_messages=count)
        return (await self._ask(partition, lambda to, t: to.queues.Receive(request, timeout=t), deadline)).deliveries

    async def watch(self, address: str, seconds: float, wanted_tags_ms: Mapping[str, int]) -> pb.WatchQueueResponse:
        """Wait until a node has messages to deliver, or that time has passed."""
        request = pb.WatchQueueRequest(
            queue=self.queue.name,
            queue_id=self.queue.queue_id,
            max_wait_ms=round(seconds * 1000),
            wanted_tags_ms=wanted_tags_ms,
        )
        return await self.cluster.ask(
            address, lambda to, t: to.queues.WatchQueue(request, timeout=t), seconds + ATTEMPT_SECONDS, awaited=False
        )

    async def receive_at(self, address: str, partition: int, count: int, lease_ms: int) -> pb.Deliveries:
        """Lease messages from the node where `watch` found them, without a retry."""
        request = pb.ReceiveRequest(source=self.source(partition), max_messages=count, lease_ms=lease_ms)
        response = await self.cluster.ask(address, lambda to, t: to.queues.Receive(request, timeout=t), ATTEMPT_SECONDS)
        if response.deliveries.records:  # their acks should not try an earlier leader first
            leader = pb.Leader(address=address, leader_epoch=response.deliveries.leader_epoch)
            self.cluster.cache.learn_leader(self.queue.topic, partition, leader)
        return response.deliveries

    async def settle(self, partition: int, settlements: list[pb.Settlement], deadline: Deadline) -> list[int]:
        """End or renew leases. Returns the offsets of those that were lost."""
        request = pb.SettleRequest(source=self.source(partition), settlements=settlements)
        return list((await self._ask(partition, lambda to, t: to.queues.Settle(request, timeout=t), deadline)).refused)

    async def purge_delayed(self, partition: int, deadline: Deadline) -> int:
        """Cancel the delayed messages of its topic, and return their number."""
        request = pb.ResolveRequest(topic_id=self.queue.topic_id, partition=partition, cancel_delayed=True)
        count, more = 0, True
        while more:
            response = await self._ask(partition, lambda to, t: to.scheduling.Resolve(request, timeout=t), deadline)
            count, more = count + response.cancelled, response.more
        return count

    async def peek(self, partition: int, offset: int, count: int, deadline: Deadline) -> pb.Deliveries:
        """Read unsettled messages from an offset on."""
        request = pb.PeekQueueRequest(source=self.source(partition), offset=offset, max_messages=count)
        return (await self._ask(partition, lambda to, t: to.queues.PeekQueue(request, timeout=t), deadline)).deliveries

    async def redrive(self, request: pb.RedriveQueueRequest, deadline: Deadline) -> pb.RedriveQueueResponse:
        """Move one batch out of this dead-letter queue."""

        async def call(connection: Connection, seconds: float) -> pb.RedriveQueueResponse:
            if request.selection.spare_retrying and is_before_0_9(connection.version):  # until 0.10: 0.8 refuses it
                request.selection.spare_retrying = False
            return await connection.queues.RedriveQueue(request, timeout=seconds)

        return await self._ask(request.partition, call, deadline)
