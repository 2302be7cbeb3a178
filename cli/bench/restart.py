"""Measures how long partitions are unavailable during a rolling restart under load."""

import asyncio
import gc
import random
import secrets
from collections import defaultdict
from contextlib import suppress

from quorumlog import aio
from quorumlog.aio.cluster import Cluster, ask_status
from quorumlog.cli.arguments import CLIENT_ID
from quorumlog.cli.bench.failover import Stream, read_numbers
from quorumlog.cli.bench.measure import Settings, payload_lists
from quorumlog.cli.bench.stalls import Restarts, compare, longest_gaps
from quorumlog.cli.bench.watching import WHOLE_SECONDS, until_next_look
from quorumlog.cli.output import Progress
from quorumlog.errors import Retriable
from quorumlog.testing.cluster import DevCluster
from quorumlog.util.clock import monotonic

LOAD_PAUSE_SECONDS = 0.02
WATCHED_MAX = 12
"""The most partitions to measure. Each needs a commit per record, so many more would overload the nodes."""


async def restart(cluster: DevCluster, settings: Settings, restarts: int, rate: int, progress: Progress) -> Restarts:
    """Stop the nodes in turn (SIGTERM) and start them again, each as soon as the one before has caught up.

    One client sends numbered records to up to WATCHED_MAX partitions, drawn by the seed, and `rate` records a second to
    all; another one reads them in a group. A restart lasts until the next one, so leaders that get their partitions
    back are measured too.

    Raises:
        TimedOut: a node does not catch up in time.
        QuorumlogError: a record was not delivered, or could not be read.
    """
    topic = f"bench-{secrets.token_hex(4)}"
    read_at: defaultdict[int, list[float]] = defaultdict(list)
    stopped_at: list[float] = []
    rng = random.Random(settings.seed)
    watched = rng.sample(range(settings.partitions), min(settings.partitions, WATCHED_MAX))
    async with (
        aio.connect(cluster.bootstrap, client_id=f"{CLIENT_ID}-bench") as client,
        aio.connect(cluster.bootstrap, client_id=f"{CLIENT_ID}-bench-watch") as watcher,
    ):
        await watcher.topics.create(topic, partitions=settings.partitions, replicas=settings.replicas)
        async with client.producer() as producer, watcher.consumer(topic, group=topic) as consumer:
            streams = {partition: Stream(producer, topic, partition, settings) for partition in watched}
            ending = asyncio.Event()
            load = asyncio.ensure_future(_load(producer, topic, settings, rate, ending))
            reading = asyncio.ensure_future(_read(consumer, read_at, ending))

            async def until_all_flow() -> None:
                now = monotonic()
                for partition, stream in streams.items():
                    await stream.until_acked(now)
                    while max(read_at[partition][-1:], default=now) <= now and not reading.done():
                        await until_next_look(now, WHOLE_SECONDS)

            await until_all_flow()
            while len(stopped_at) < restarts:
                node_id = len(stopped_at) % len(cluster.nodes) + 1
                gc.freeze()  # or garbage collection pauses would grow with the number of samples
                stopped_at.append(monotonic())
                await asyncio.to_thread(cluster.kill, node_id, in_order=True)
                cluster.start_again(node_id)
                await _until_caught_up(cluster.nodes[node_id].address, rng)
                progress.show(f"{len(stopped_at)} of {restarts} restarts")
            await until_all_flow()
            ending.set()
            await asyncio.gather(load, reading, *(stream.end() for stream in streams.values()))
        seconds = monotonic() - stopped_at[0]
        logs = await read_numbers(client, topic)
    verdicts = [compare(stream.acks, logs[partition]) for partition, stream in streams.items()]
    return Restarts(
        stalls=longest_gaps(([ack.acked_at for ack in stream.acks] for stream in streams.values()), stopped_at),
        read_stalls=longest_gaps((read_at[partition] for partition in watched), stopped_at),
        seconds=seconds,
        acknowledged=sum(len(stream.acks) for stream in streams.values()),
        lost=sum(lost for lost, _ in verdicts),
        duplicated=sum(duplicated for _, duplicated in verdicts),
        settings={"rate": rate, "rate_reached": round(load.result()), **settings.of_cluster()},
    )


async def _load(producer: aio.Producer, topic: str, settings: Settings, rate: int, ending: asyncio.Event) -> float:
    """Send background load, and return its records per second. The producer raises delivery failures on exit."""
    values = payload_lists(settings)[0]
    began, sent = monotonic(), 0
    while not ending.is_set():
        due = values[: int((monotonic() - began) * rate) - sent]
        await producer.send_many(topic, due)
        sent += len(due)
        await asyncio.sleep(LOAD_PAUSE_SECONDS if len(due) < len(values) else 0)
    return sent / (monotonic() - began)


async def _read(consumer: aio.Consumer, read_at: defaultdict[int, list[float]], ending: asyncio.Event) -> None:
    while not ending.is_set():
        for partition in {record.partition for record in await consumer.poll(timeout=1.0)}:
            read_at[partition].append(monotonic())


async def _until_caught_up(address: str, rng: random.Random) -> None:
    """Poll only the restarted node: status requests for many partitions would slow the nodes being measured."""
    began, node = monotonic(), Cluster([address], f"{CLIENT_ID}-bench-watch", rng)
    try:
        while True:
            with suppress(Retriable):
                if not (await node.ask(address, ask_status, WHOLE_SECONDS)).catching_up:
                    return
            await until_next_look(began, WHOLE_SECONDS)
    finally:
        await node.close()
