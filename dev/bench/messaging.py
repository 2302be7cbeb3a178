"""`Publish` and `Consume` through generated stubs, beside the Python client: `python -m dev.bench.messaging`.

Each figure is the Python client's CPU time divided by that of the stubs, with the client and all nodes counted
together: the median over rounds that run both in turn. Three nodes and three partitions. The stubs use one node, which
passes two thirds of the work on. Linux only.
"""

import argparse
import asyncio
import os
import uuid
from collections.abc import Callable
from functools import partial
from operator import truediv
from statistics import median
from typing import NamedTuple

import grpc

import quorumlog.aio
from dev.bench.compare.procfs import cpu_seconds
from quorumlog.proto import messaging_pb2 as pb
from quorumlog.proto.messaging_pb2_grpc import MessagingServiceStub
from tests.harness.cluster import Cluster

PARTITIONS = 3
VALUES = [os.urandom(100) for _ in range(100)]
KEYS = [b"customer-%d" % number for number in range(len(VALUES))]


async def send_lists(send, messages, in_flight):
    """Call `send`, which sends VALUES once, until so many messages are sent. `in_flight` calls run at a time."""
    lists_left = iter(range(messages // len(VALUES)))  # shared by all senders

    async def sender():
        for _ in lists_left:
            await send()

    await asyncio.gather(*(sender() for _ in range(in_flight)))


async def produce(client, _stub, name, messages, in_flight):
    async def send():
        await (await producer.send_many(name, VALUES, keys=KEYS))

    async with client.producer() as producer:
        await send_lists(send, messages, in_flight)


async def publish(_client, stub, name, messages, in_flight):
    async def send():
        listed = [pb.Message(key=key, value=value) for key, value in zip(KEYS, VALUES, strict=True)]
        await stub.Publish(pb.PublishRequest(topic=name, messages=listed, request_id=uuid.uuid4().hex))

    await send_lists(send, messages, in_flight)


async def work(client, _stub, name, messages, in_flight):
    async with client.worker(name, prefetch=in_flight // PARTITIONS) as worker:  # its limit is for each partition
        async for job in worker:
            job.ack()
            messages -= 1
            if not messages:
                break


async def consume(_client, stub, name, messages, in_flight):
    stream = stub.Consume()
    await stream.write(pb.ConsumeRequest(topic=name, max_unacked=in_flight))
    async for delivery in stream:
        if delivery.ack_id:
            messages -= 1
            await stream.write(pb.ConsumeRequest(ack=[delivery.ack_id], stop=not messages))


async def consume_lists(_client, stub, name, messages, in_flight):
    stream = stub.Consume()
    await stream.write(pb.ConsumeRequest(topic=name, max_unacked=in_flight, lists=True, use_lease=True))
    async for response in stream:
        if response.deliveries:
            messages -= len(response.deliveries)
            await stream.write(pb.ConsumeRequest(ack=[one.ack_id for one in response.deliveries], stop=not messages))


class Row(NamedTuple):
    """The same work done in two ways. Both functions take (client, stub, topic or queue, messages, in_flight)."""

    name: str
    with_client: Callable
    with_stubs: Callable
    messages: int
    in_flight: int
    """Lists for `Publish`, and messages for `Consume`."""
    ordered_by: str | None = None


ROWS = [
    Row("Publish, 1 list of 100", produce, publish, messages=20_000, in_flight=1),
    Row("Publish, 16 lists of 100", produce, publish, messages=100_000, in_flight=16),
    Row("Consume with lists, 33 unacked", work, consume_lists, messages=12_000, in_flight=33),
    Row("Consume with lists, 300 unacked", work, consume_lists, messages=48_000, in_flight=300),
    Row("Consume with lists, ordered by key", work, consume_lists, messages=24_000, in_flight=300, ordered_by="key"),
    Row("Consume without lists, 33 unacked", work, consume, messages=6_000, in_flight=33),
]


async def cpu_microseconds(cluster, client, stub, row, run):
    """The CPU time for each message, of this process and the nodes together."""
    name = uuid.uuid4().hex
    is_queue = row.with_client is work
    if is_queue:
        await client.queues.create(name, partitions=PARTITIONS, dead_letters=None, ordered_by=row.ordered_by)
        await produce(client, stub, name, row.messages, in_flight=16)
    else:
        await client.topics.create(name, partitions=PARTITIONS)
        await produce(client, stub, name, len(VALUES), in_flight=16)  # warms up
    pids = [os.getpid(), *(node.pid for node in cluster.processes)]
    before = cpu_seconds(pids)
    await run(client, stub, name, row.messages, row.in_flight)
    seconds = cpu_seconds(pids) - before
    await (client.queues if is_queue else client.topics).delete(name)
    return seconds / row.messages * 1e6


async def compare(cluster, rows, rounds):
    print("| | Python client, µs | Stubs, µs | Ratio | Lowest to highest |\n|---|--:|--:|--:|--:|")
    async with (
        quorumlog.aio.connect(cluster.bootstrap) as client,
        grpc.aio.insecure_channel(cluster.node(1).client_address) as channel,
    ):
        measure = partial(cpu_microseconds, cluster, client, MessagingServiceStub(channel))
        for row in rows:
            with_client = []
            with_stubs = []
            for _ in range(rounds):
                with_client.append(await measure(row, row.with_client))
                with_stubs.append(await measure(row, row.with_stubs))
            ratios = sorted(map(truediv, with_client, with_stubs, strict=False))
            costs = f"{median(with_client):.0f} | {median(with_stubs):.0f}"
            print(f"| {row.name} | {costs} | {median(ratios):.2f} | {ratios[0]:.2f} to {ratios[-1]:.2f} |", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="each figure is the median of this many")
    parser.add_argument("--only", default="", help="run only the rows whose name contains this")
    arguments = parser.parse_args()
    with Cluster() as started:
        asyncio.run(compare(started, [row for row in ROWS if arguments.only in row.name], arguments.rounds))
