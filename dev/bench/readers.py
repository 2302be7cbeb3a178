"""Measure what readers cost three nodes, beside an earlier release: CPU per request, and idle with many groups."""

import argparse
import asyncio
import compileall
import statistics
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from confluent_kafka import Consumer, Producer

from dev.bench.compare import FOLDER, clusters
from dev.bench.compare.job import REPLICAS
from dev.bench.compare.procfs import cpu_seconds
from dev.bench.compare.runner import log
from dev.bench.compare.tables import markdown, number
from quorumlog import aio
from quorumlog.cli.arguments import duration, positive
from tests.compat.release import RELEASES, Release

REQUESTS = 300
ROUNDS = 24
"""Many short rounds, because a machine's speed drifts."""
PARTITIONS_PER_TOPIC = 10
CLOCK = """\
import os, time
real_time_ns = time.time_ns
time.time_ns = lambda: real_time_ns() + 8 * 86_400 * 10**9 * os.path.exists({mark!r})
"""
"""Sets a node's clock eight days ahead once a file exists."""


def request_costs(cluster, topic):
    """The nodes' CPU in microseconds for each Kafka request, of one record each."""
    settings = {"bootstrap.servers": f"{clusters.HOST}:{cluster.ports[0]}", "log_level": 0}
    producer = Producer(settings)
    reading = {"group.id": topic, "enable.auto.commit": False, "auto.offset.reset": "earliest"}
    consumer = Consumer(settings | reading | {"max.partition.fetch.bytes": 1})
    messages = []

    def produce():
        producer.produce(topic, b"x" * 100)
        producer.flush()

    def fetch():
        if not messages:
            consumer.subscribe([topic])
        messages.append(consumer.poll(60))

    def commit():
        consumer.commit(messages.pop(0), asynchronous=False)

    costs = {}
    for request in produce, fetch, commit:
        before = cpu_seconds(cluster.pids)
        for _ in range(REQUESTS):
            request()
        costs[f"{request.__name__}, µs"] = 1e6 * (cpu_seconds(cluster.pids) - before) / REQUESTS
    consumer.close()
    return costs


async def create_topics(cluster, names, partitions):
    async with aio.connect(cluster.grpc_address, timeout=180) as client:
        for name in names:
            await client.topics.create(name, partitions=partitions, replicas=REPLICAS)


async def abandon_groups(cluster, topics, count):
    """Each group has one record left to read in each partition of a topic."""

    async def commit(numbers):
        for one in numbers:
            offsets = dict.fromkeys(range(PARTITIONS_PER_TOPIC), 0)
            await client.groups.reset(f"group-{one}", topics[one % len(topics)], to=offsets)

    async with aio.connect(cluster.grpc_address, timeout=180) as client:
        async with client.producer() as producer:
            for topic in topics:
                for partition in range(PARTITIONS_PER_TOPIC):
                    await producer.send(topic, b"x", partition=partition)
        await asyncio.gather(*(commit(range(first, count, 32)) for first in range(32)))


async def is_held(cluster, topic):
    async with aio.connect(cluster.grpc_address) as client:
        return bool((await client.topics.holders(topic)).holders)


def idle_costs(both, seconds):
    """Both clusters are measured at the same time, once their partitions have had as long to quiesce."""
    time.sleep(seconds)
    before = [cpu_seconds(cluster.pids) for cluster in both]
    time.sleep(seconds)
    return [1000 * (cpu_seconds(one.pids) - start) / seconds for one, start in zip(both, before, strict=True)]


def main():
    parser = argparse.ArgumentParser(prog="python -m dev.bench.readers", description=__doc__)
    parser.add_argument("--baseline", choices=RELEASES, default=list(RELEASES)[-1])
    parser.add_argument("--partitions", type=positive, default=1000)
    parser.add_argument("--groups", type=positive, default=10_000)
    parser.add_argument("--seconds", type=duration, default=60, help="of the idle measurement")
    options = parser.parse_args()
    FOLDER.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        builds = [folder / "old", folder / "new"]  # these come first on the nodes' import path
        for build in builds:
            build.mkdir()
            (build / "sitecustomize.py").write_text(CLOCK.format(mark=str(folder / "later")))
        Release(builds[0], options.baseline)
        compileall.compile_dir(builds[0] / "quorumlog", quiet=1)
        kind = clusters.QuorumlogKafka
        both = [stack.enter_context(clusters.running(kind, FOLDER, FOLDER, build=build)) for build in builds]
        rounds = [[], []]
        turns = list(zip(both, rounds, strict=True))
        for topic in map("round-{}".format, range(ROUNDS)):
            turns.reverse()
            for cluster, results in turns:
                asyncio.run(create_topics(cluster, [topic], 1))
                results.append(request_costs(cluster, topic))
        figures = {
            name: [statistics.median(one[name] for one in results) for results in rounds] for name in rounds[0][0]
        }
        topics = [f"idle-{one}" for one in range(options.partitions // PARTITIONS_PER_TOPIC)]
        for cluster in both:
            log(f"creating {options.partitions} partitions and {options.groups} groups")
            asyncio.run(create_topics(cluster, topics, PARTITIONS_PER_TOPIC))
            asyncio.run(abandon_groups(cluster, topics, options.groups))
        figures["idle, ms a second"] = idle_costs(both, options.seconds)
        (folder / "later").touch()
        figures["idle with all records overdue, ms a second"] = idle_costs(both, options.seconds)
        assert asyncio.run(is_held(both[1], topics[0])), "the clocks have not moved"
    rows = [[name, number(before), number(now), f"{now / before:.2f}"] for name, (before, now) in figures.items()]
    print(markdown([["The nodes' CPU", options.baseline, "Now", "Ratio"], *rows]))


if __name__ == "__main__":
    main()
