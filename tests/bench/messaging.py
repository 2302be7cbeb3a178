"""`Publish` and `Consume` through generated stubs, beside the Python client: `python -m tests.bench.messaging`.

Three nodes and three partitions. The stubs use one node, which passes two thirds of the work on. Linux only.
"""

import argparse
import asyncio
import os
import statistics
import time
import uuid
from functools import partial

import grpc

import quorumlog.aio
from quorumlog.proto import messaging_pb2 as pb
from quorumlog.proto.messaging_pb2_grpc import MessagingServiceStub
from tests.bench.compare.procfs import cpu_seconds
from tests.harness.cluster import Cluster

PARTITIONS = 3
VALUES = [os.urandom(100) for _ in range(100)]
KEYS = [b"customer-%d" % number for number in range(len(VALUES))]


async def send_lists(send, messages, in_flight):
    async def sender(numbers):
        for _ in numbers:
            await send()

    await asyncio.gather(*map(sender, [iter(range(messages // len(VALUES)))] * in_flight))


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
            if not (messages := messages - 1):
                break


async def consume(_client, stub, name, messages, in_flight):
    stream = stub.Consume()
    await stream.write(pb.ConsumeRequest(topic=name, max_unacked=in_flight))
    async for delivery in stream:
        if delivery.ack_id:
            await stream.write(pb.ConsumeRequest(ack=[delivery.ack_id]))
            if not (messages := messages - 1):
                await stream.done_writing()  # the stream ends once the acks are committed


# The name, what our client and the stubs run, the number of messages, and how many lists or messages are in flight.
ROWS = [
    ("Publish, 1 list in flight", produce, publish, 20_000, 1),
    ("Publish, 16 lists in flight", produce, publish, 100_000, 16),
    ("Consume, 33 unacknowledged", work, consume, 6_000, 33),
    ("Consume, 300 unacknowledged", work, consume, 12_000, 300),
]


async def measure(cluster, client, stub, run, messages, in_flight):
    """Return messages per second, and the nodes' CPU microseconds per message."""
    name = uuid.uuid4().hex
    if consuming := run in (work, consume):
        await client.queues.create(name, partitions=PARTITIONS, dead_letters=None)
    else:
        await client.topics.create(name, partitions=PARTITIONS)
    await produce(client, stub, name, messages if consuming else len(VALUES), 16)
    nodes_seconds = partial(cpu_seconds, [node.pid for node in cluster.processes])
    began, used = time.monotonic(), nodes_seconds()
    await run(client, stub, name, messages, in_flight)
    return messages / (time.monotonic() - began), (nodes_seconds() - used) / messages * 1e6


async def compare(cluster, rounds):
    print("| | Python client/s | Stubs/s | Ratio | Nodes' CPU per message, µs: client; stubs |\n|---|--:|--:|--:|--:|")
    async with (
        quorumlog.aio.connect(cluster.bootstrap) as client,
        grpc.aio.insecure_channel(cluster.node(1).client_address) as channel,
    ):
        once = partial(measure, cluster, client, MessagingServiceStub(channel))
        for row, ours, theirs, *load in ROWS:
            figures = [(*await once(ours, *load), *await once(theirs, *load)) for _ in range(rounds)]
            rate, cpu, stubs_rate, stubs_cpu = map(statistics.median, zip(*figures, strict=True))
            print(f"| {row} | {rate:,.0f} | {stubs_rate:,.0f} | {stubs_rate / rate:.2f} | {cpu:.0f}; {stubs_cpu:.0f} |")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="each figure is the median of this many")
    rounds = parser.parse_args().rounds
    with Cluster() as started:
        asyncio.run(compare(started, rounds))
