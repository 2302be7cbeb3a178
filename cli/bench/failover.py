"""Measures how long a partition is unavailable when its leader dies."""

import asyncio
import contextlib
import random
import secrets
import signal
from collections import defaultdict
from collections.abc import AsyncIterator

from quorumlog import aio
from quorumlog.cli.arguments import CLIENT_ID
from quorumlog.cli.bench.measure import Settings
from quorumlog.cli.bench.stalls import Ack, Failovers, compare, stall
from quorumlog.cli.bench.watching import until_whole
from quorumlog.cli.output import Progress
from quorumlog.testing.cluster import DevCluster
from quorumlog.util.clock import monotonic

PARTITION = 0
"""The partition that is written to. The others are idle, but fail over at the same time."""
BETWEEN_RECORDS_SECONDS = 0.005
NUMBER_BYTES = 8
NUMBERED = b"numbered"
"""The key of the records of a stream."""


class Stream:
    """Sends one numbered record after the other and remembers when and where each was acknowledged."""

    def __init__(self, producer: aio.Producer, topic: str, partition: int, settings: Settings) -> None:
        self.acks: list[Ack] = []
        self._producer = producer
        self._topic = topic
        self._partition = partition
        rng = random.Random(settings.seed)
        self._padding = rng.randbytes(max(0, settings.size_bytes - NUMBER_BYTES))
        self._acked = asyncio.Event()
        self._ending = False
        self._task = asyncio.ensure_future(self._run())

    async def _run(self) -> None:
        try:
            while not self._ending:
                value = len(self.acks).to_bytes(NUMBER_BYTES, "big") + self._padding
                sent_at = monotonic()
                metadata = await (
                    await self._producer.send(self._topic, value, key=NUMBERED, partition=self._partition)
                )
                self.acks.append(Ack(sent_at, monotonic(), metadata.offset))
                self._acked.set()
                await asyncio.sleep(BETWEEN_RECORDS_SECONDS)
        finally:
            self._acked.set()

    async def until_acked(self, sent_after: float) -> None:
        """Wait for the acknowledgement of a record sent after `sent_after`. Raises the stream's error, if any."""
        while not self.acks or self.acks[-1].sent_at <= sent_after:
            if self._task.done():
                self._task.result()
            self._acked.clear()
            await self._acked.wait()

    async def end(self) -> None:
        """Send no more, and wait for the last acknowledgement. Raises what ended the stream."""
        self._ending = True
        await self._task


async def failover(cluster: DevCluster, settings: Settings, kills: int, fault: str, progress: Progress) -> Failovers:
    """Kill the leader of a partition `kills` times while a client sends to it, and start it again each time.

    The client that sends learns of the new leader by itself: a second client monitors the cluster. `fault` is "kill"
    (SIGKILL) or "pause" (SIGSTOP until another node leads).

    Raises:
        TimedOut: the cluster does not recover in time.
        QuorumlogError: a record was not delivered.
    """
    topic = f"bench-{secrets.token_hex(4)}"
    began = monotonic()
    stalls: list[float] = []
    async with (
        aio.connect(cluster.bootstrap, client_id=f"{CLIENT_ID}-bench") as client,
        aio.connect(cluster.bootstrap, client_id=f"{CLIENT_ID}-bench-watch") as watcher,
    ):
        await watcher.topics.create(topic, partitions=settings.partitions, replicas=settings.replicas)
        async with client.producer() as producer:
            stream = Stream(producer, topic, PARTITION, settings)
            await stream.until_acked(began)
            while len(stalls) < kills:
                leader = await until_whole(watcher, topic, PARTITION, len(cluster.nodes))
                before = len(stream.acks) - 1
                async with _fault(cluster, leader, fault):
                    await stream.until_acked(monotonic())
                stalls.append(stall(stream.acks[before:]))
                progress.show(f"{len(stalls)} of {kills} leaders replaced, the last one in {stalls[-1]:.2f} s")
            await until_whole(watcher, topic, PARTITION, len(cluster.nodes))
            await stream.end()
        lost, duplicated = compare(stream.acks, (await read_numbers(client, topic))[PARTITION])
    details = {"fault": fault, **settings.of_cluster()}
    return Failovers(stalls, monotonic() - began, len(stream.acks), lost, duplicated, details)


@contextlib.asynccontextmanager
async def _fault(cluster: DevCluster, node_id: int, fault: str) -> AsyncIterator[None]:
    """Kill or pause a node for the duration of the block."""
    if fault == "pause":
        cluster.signal(node_id, signal.SIGSTOP)
        try:
            yield
        finally:
            cluster.signal(node_id, signal.SIGCONT)
    else:
        cluster.signal(node_id, signal.SIGKILL)
        yield
        cluster.start_again(node_id)


async def read_numbers(client: aio.Client, topic: str) -> defaultdict[int, dict[int, int]]:
    """Return what streams have left in a topic: partition -> offset -> number."""
    logs: defaultdict[int, dict[int, int]] = defaultdict(dict)
    async with client.consumer(topic, start="earliest", stop="latest") as consumer:
        async for record in consumer:
            if record.key == NUMBERED:
                logs[record.partition][record.offset] = int.from_bytes((record.value or b"")[:NUMBER_BYTES], "big")
    return logs
