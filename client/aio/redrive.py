"""Redrive: moves a queue's dead letters back. Each is acked only once its target has it, so none is lost."""

import asyncio
import math
from collections import defaultdict
from contextlib import suppress

from quorumlog.aio.cluster import Deadline
from quorumlog.aio.offsets import list_offsets
from quorumlog.aio.producer import Producer
from quorumlog.aio.queue_calls import RemoteQueue
from quorumlog.core.producer.core import ProducerSettings
from quorumlog.core.queues.job import headers_of
from quorumlog.errors import DeliveryFailed, InvalidRequest, QuorumlogError
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import queue_headers as names
from quorumlog.util.clock import monotonic

BATCH_MESSAGES = 500
RELEASE_SECONDS = 5.0


class Redrive:
    """One run. `topic` is where to send copies; None reopens the original records. `timeout` limits each step."""

    def __init__(self, origin: RemoteQueue, dead: RemoteQueue, topic: str | None, timeout: float | None) -> None:
        self._origin = origin
        self._dead = dead
        self._topic = topic
        self._timeout = timeout
        settings = ProducerSettings(delivery_timeout=math.inf if timeout is None else timeout)
        self._producer = Producer(origin.cluster, settings)
        self._moved = self._gone = 0

    async def run(self, limit: float, rate: float) -> int:
        """Move what is there now, and return the number. Messages that die again meanwhile stay."""
        cluster = self._origin.cluster
        dead_topic = await cluster.topic(self._dead.queue.topic, self._timeout)
        ends = await list_offsets(cluster, dead_topic, None, "latest", Deadline(self._timeout))
        try:
            for partition, end in ends.items():
                await self._drain(partition, end.offset, limit, rate)
        finally:
            with suppress(DeliveryFailed):  # already raised, and the dead letters are still there
                await self._producer.close(timeout=0)
        if self._gone:
            raise InvalidRequest(
                f"{self._moved} dead letters were redriven, but topic {self._origin.queue.topic!r} no longer has the "
                f"original records of {self._gone}",
                hint="send copies of those with to=TOPIC, or --to TOPIC",
            )
        return self._moved

    async def _drain(self, partition: int, end: int, limit: float, rate: float) -> None:
        held: dict[int, pb.Lease] = {}  # what stays is kept leased, so that the messages behind it come
        renewed_at = next_at = monotonic()
        try:
            while self._moved < limit:
                await asyncio.sleep(max(0.0, next_at - monotonic()))
                began = monotonic()
                if began - renewed_at > self._dead.queue.policy.lease_ms / 3000:
                    renewed_at = began
                    await self._dead.settle(partition, pb.Settlement.RENEW, [*held.values()], Deadline(self._timeout))
                count = math.ceil(min(BATCH_MESSAGES, limit - self._moved, rate / 10))
                received = await self._dead.receive(partition, count, Deadline(self._timeout))
                ours = [
                    one for one, _ in received if one.offset < end and one.offset not in held and self._is_ours(one)
                ]
                held |= {lease.offset: lease for _, lease in received}
                if all(lease.offset >= end for _, lease in received):
                    break
                done: list[int] = []
                try:
                    await (self._reopen(ours, done) if self._topic is None else self._copy(self._topic, ours, done))
                finally:
                    acked = [held.pop(offset) for offset in done]
                    await self._dead.settle(partition, pb.Settlement.ACK, acked, Deadline(self._timeout))
                self._moved += len(done)
                next_at = began + len(done) / rate
        finally:
            with suppress(QuorumlogError):  # then the leases expire
                await self._dead.settle(partition, pb.Settlement.RELEASE, [*held.values()], Deadline(RELEASE_SECONDS))

    def _is_ours(self, letter: pb.Record) -> bool:
        return (names.DEAD_QUEUE, self._origin.queue.name.encode()) in headers_of(letter)

    async def _copy(self, topic: str, letters: list[pb.Record], done: list[int]) -> None:
        futures = []
        for letter in letters:
            value = letter.value if letter.HasField("value") else None
            key = letter.key if letter.HasField("key") else None
            headers = [header for header in headers_of(letter) if not header[0].startswith(names.DEAD_PREFIX)]
            futures.append(await self._producer.send(topic, value, key=key, headers=headers, timeout=self._timeout))
        try:
            await self._producer.flush()
        finally:
            sent = zip(letters, futures, strict=True)
            done += [letter.offset for letter, future in sent if future.done() and future.exception() is None]

    async def _reopen(self, letters: list[pb.Record], done: list[int]) -> None:
        originals: dict[int, dict[int, pb.Lease]] = defaultdict(dict)
        for letter in letters:
            headers = {header.name: header.value for header in letter.headers}
            with suppress(KeyError, ValueError):  # not written by a node
                if int(headers[names.DEAD_QUEUE_ID]) == self._origin.queue.queue_id:
                    lease = pb.Lease(
                        offset=int(headers[names.DEAD_OFFSET]), leader_epoch=int(headers[names.DEAD_EPOCH])
                    )
                    originals[int(headers[names.DEAD_PARTITION])][letter.offset] = lease
        for partition, leases in originals.items():
            deadline = Deadline(self._timeout)
            refused = await self._origin.settle(partition, pb.Settlement.REOPEN, [*leases.values()], deadline)
            done += [offset for offset, lease in leases.items() if lease.offset not in refused]
        self._gone += len(letters) - len(done)
