"""What lookups by key cost three nodes and the client: `python -m dev.bench.lookup`. Linux only.

Calls are made one at a time, in alternating rounds. CPU time is the median round's, above that of the idle nodes.
"""

import argparse
import math
import multiprocessing
import os
import random
import re
import statistics
import time
from functools import partial
from pathlib import Path

import quorumlog
from tests.harness.cluster import Cluster

MEMORY_MIB = 512
SETTINGS = {"memory_bytes": MEMORY_MIB << 20, "compaction_time_share": 1.0}  # so that followers index at once
CALLS = 100
CONFIGS = {"cleanup.policy": "compact", "min.compaction.lag.ms": "1d"}  # a pass would count as the calls' CPU time
TOPICS = {"small": (100_000, 100), "large": (1_000_000, 100), "wide": (5000, 4000)}
"""Keys, and bytes in a value."""


def key_of(number):
    return b"task-%032d" % number


def fill(bootstrap):
    with quorumlog.connect(bootstrap) as client, client.producer() as producer:
        for topic, (keys, value_bytes) in TOPICS.items():
            for first in range(0, keys, 5000):
                values = [os.urandom(value_bytes // 2).hex() for _ in range(5000)]
                producer.send_many(topic, values, keys=map(key_of, range(first, first + 5000)), partition=0)


def cpu_seconds(cluster):
    return sum(time.clock_gettime(~node.pid << 3 | 2) for node in cluster.processes)  # clock_getcpuclockid(3)


def mib(pid, field):
    return int(re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def idle_share(cluster, at_most=math.inf):
    """The CPU time that the nodes use in a second, once it is that low: followers and RocksDB work on for a while."""
    for _ in range(20):
        before = cpu_seconds(cluster)
        time.sleep(3)
        if (share := (cpu_seconds(cluster) - before) / 3) < at_most:
            return share
    raise SystemExit(f"the nodes do not become idle: they use {share:.2f} cores")


def microseconds(cluster, calls, rounds, idle):
    idle, samples = idle_share(cluster, 2 * idle), {name: [] for name in calls}
    for _ in range(rounds):
        for name, call in calls.items():
            before, began = cpu_seconds(cluster), time.monotonic()
            for _ in range(CALLS):
                call()
            samples[name].append((cpu_seconds(cluster) - before - idle * (time.monotonic() - began)) * 1e6 / CALLS)
    return {name: statistics.median(values) for name, values in samples.items()}


def measure(cluster, client, rounds):
    producer = client.producer()

    def write():
        producer.send("other", bytes(100), key=key_of(random.randrange(1000))).result()

    def look_up(topic, count=1):
        assert all(client.lookup(topic, map(key_of, random.sample(range(TOPICS[topic][0]), count)), timeout=None))

    for topic in ("other", *TOPICS):
        cluster.create_topic(topic, configs=CONFIGS)
    idle = min(idle_share(cluster), idle_share(cluster))
    filling = multiprocessing.get_context("spawn").Process(target=fill, args=(cluster.bootstrap,))
    filling.start()  # so that this process's memory is that of the lookups
    filling.join()
    costs = microseconds(cluster, {"write to another topic, before any lookup": write}, rounds, idle)
    for topic, (keys, _) in TOPICS.items():
        before, began = cpu_seconds(cluster), time.monotonic()
        look_up(topic)
        waited = time.monotonic() - began
        idle_share(cluster, 2 * idle)
        used = (cpu_seconds(cluster) - before - idle * (time.monotonic() - began)) / 3
        for _ in range(20):
            look_up(topic, 100)
        print(
            f"{keys:,} keys: first lookup {waited:.1f} s, {used:.1f} CPU s each, client {mib('self', 'VmRSS'):.0f} MiB"
        )
    calls = {f"lookup among {keys:,} values of {size} B": partial(look_up, one) for one, (keys, size) in TOPICS.items()}
    calls |= {"lookup of 100 keys among 1,000,000": partial(look_up, "large", 100), "write to another topic": write}
    costs |= microseconds(cluster, calls, rounds, idle)
    for name, cost in costs.items():
        print(f"{name:45}{cost:7.0f} µs of node CPU {cost / costs['write to another topic']:6.2f} writes")
    print(f"peak node memory: {max(mib(one.pid, 'VmHWM') for one in cluster.processes):.0f} of {MEMORY_MIB} MiB")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    with Cluster(settings=SETTINGS) as nodes, quorumlog.connect(nodes.bootstrap) as connected:
        measure(nodes, connected, arguments.rounds)
