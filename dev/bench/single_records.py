"""CPU time to read records that were sent singly, against batched ones: `python -m dev.bench.single_records`.

Counts one node and the client; followers take no part in a read. Linux only.
"""

import argparse
import asyncio
import os
import statistics
import time
from contextlib import closing
from functools import partial

import confluent_kafka as ck

import quorumlog.aio
from quorumlog.proto import client_pb2 as pb
from tests.node.listeners.kafka.cluster import KafkaCluster

VALUE_BYTES = 100
BATCH_RECORDS = 500
PARTITIONS = 3
EACH = 7000
"""Records that fit the cache of a partition's newest entries."""
RECORDS = PARTITIONS * EACH


def write_native(cluster, topic, partition, batch_records):
    for first in range(0, EACH, BATCH_RECORDS):
        request, now_ms = pb.ProduceRequest(), int(time.time() * 1000)
        for number in range(first, first + BATCH_RECORDS, batch_records):
            rows = request.batches.add(topic=topic, partition=partition).rows.records
            for _ in range(batch_records):
                rows.add(value=os.urandom(VALUE_BYTES), timestamp_ms=now_ms + number)
        assert not any(result.error.code for result in cluster.node(1).log.ProduceOnce(request).results)


def write_kafka(cluster, topic, partition, batch_records):
    producer = cluster.producer(batch_num_messages=batch_records, linger_ms=100)
    for _ in range(EACH):
        producer.produce(topic, os.urandom(VALUE_BYTES), partition=partition)
    assert not producer.flush(120)


def native(read, cluster, topic):
    with cluster.native.consumer(topic, stop="latest") as consumer:
        return read(consumer)


def run(consumer):
    offsets = []
    consumer.run(lambda record: offsets.append(record.offset))
    return len(offsets)


def with_asyncio(cluster, topic):
    async def read():
        async with quorumlog.aio.connect(cluster.bootstrap) as client, client.consumer(topic, stop="latest") as records:
            return sum([1 async for _ in records])

    return asyncio.run(read())


def with_confluent(cluster, topic):
    with closing(cluster.consumer(check_crcs=True, fetch_wait_max_ms=50)) as consumer:
        consumer.assign([ck.TopicPartition(topic, partition, 0) for partition in range(PARTITIONS)])
        return sum(len(consumer.consume(BATCH_RECORDS, 30)) for _ in range(RECORDS // BATCH_RECORDS))


READERS = {
    "iteration": partial(native, lambda consumer: sum(1 for _ in consumer)),
    "run": partial(native, run),
    "batches": partial(native, lambda consumer: sum(map(len, consumer.batches()))),
    "poll": partial(native, lambda consumer: sum(map(len, iter(partial(consumer.poll, timeout=30), [])))),
    "values": partial(native, lambda consumer: sum(map(len, consumer.values()))),
    "asyncio": with_asyncio,
    "confluent": with_confluent,
}


def microseconds(cluster, read, topic):
    """Per record, of the node and of this process."""
    node_clock = ~cluster.node(1).pid << 3 | 2  # clock_getcpuclockid(3); /proc counts only in steps of 10 ms
    clocks = node_clock, time.CLOCK_PROCESS_CPUTIME_ID
    before = list(map(time.clock_gettime, clocks))
    assert read(cluster, topic) == RECORDS
    return [(time.clock_gettime(clock) - start) * 1e6 / RECORDS for clock, start in zip(clocks, before, strict=True)]


def move_to_disk(cluster):
    """Overflow the memtable, then empty the node's caches."""
    topic, node = cluster.topic(), cluster.node(1)
    with cluster.native.producer() as producer:
        producer.send_many(topic, [bytes(500_000)] * 80)
    node.stop()
    node.start()
    cluster.until_ready()


def report(cluster, label, read, topics, rounds):
    read(cluster, topics[-1])  # connects, and warms up
    costs = [[microseconds(cluster, read, topic) for topic in topics] for _ in range(rounds)]
    single, batched = ([statistics.median(one[kind][side] for one in costs) for side in (0, 1)] for kind in (0, 1))
    figures = "".join(f"{node:8.2f} +{client:6.2f}" for node, client in (single, batched))
    print(f"{label:26}{figures}{sum(single) / sum(batched):7.1f}", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--readers", nargs="+", choices=READERS, default=list(READERS))
    options = parser.parse_args()
    with KafkaCluster(1) as cluster:
        topics = {}
        for writer, write in ("native", write_native), ("kafka", write_kafka):
            topics[writer] = cluster.topic(PARTITIONS), cluster.topic(PARTITIONS)
            for topic, batch_records in zip(topics[writer], (1, BATCH_RECORDS), strict=True):
                for partition in range(PARTITIONS):
                    write(cluster, topic, partition, batch_records)
        print(f"{'µs a record, node + client':26}{'single':>16}{'batched':>16}{'ratio':>7}")
        for source in "cache", "disk":
            if source == "disk":
                move_to_disk(cluster)
            for writer, pair in topics.items():
                for reader in options.readers:
                    report(cluster, f"{source}, {writer}, {reader}", READERS[reader], pair, options.rounds)


if __name__ == "__main__":
    main()
