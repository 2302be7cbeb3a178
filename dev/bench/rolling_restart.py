"""A rolling restart under load that goes by Kafka's under-replicated partitions alone, as operators' scripts do.

`python -m dev.bench.rolling_restart` prints the longest write stall, and exits with 1 if it is a second or more.
"""

import argparse
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

from confluent_kafka import Producer

from tests.harness.cluster import Cluster
from tests.harness.waiting import until
from tests.node.listeners.kafka.wire import Wire

PARTITIONS = 6
RECORD_BYTES = 50_000


def write_until(stop, servers, bytes_per_second, latencies):
    """Send to the partitions in turn, and note each record's time from its send to its ack."""
    producer = Producer({"bootstrap.servers": servers, "enable.idempotence": True, "log_level": 0})
    value, began, sent = os.urandom(RECORD_BYTES), time.monotonic(), 0

    def on_delivery(error, message):
        assert error is None, error
        latencies.append(message.latency())

    while not stop.wait(max(0, began + sent * RECORD_BYTES / bytes_per_second - time.monotonic())):
        producer.produce("rolled", value, partition=sent % PARTITIONS, on_delivery=on_delivery)
        producer.poll(0)
        sent += 1
    assert producer.flush(30) == 0


def under_replicated(node):
    with Wire(node.address("kafka_address")) as wire:
        topics = wire.call("Metadata", 9, topics=None)["topics"]
    return sum(len(one["isr_nodes"]) < len(one["replica_nodes"]) for topic in topics for one in topic["partitions"])


def restart_in_turn(cluster, down_seconds):
    for node in cluster.processes:
        asked = cluster.node(node.node_id % 3 + 1)
        node.stop()
        time.sleep(down_seconds)
        node.start()
        began = time.monotonic()
        until(lambda asked=asked: not under_replicated(asked), "no partition is under-replicated")
        print(f"node {node.node_id} is in sync {time.monotonic() - began:.1f} s after its start", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rate", type=float, default=20, help="MB per second (default: %(default)s)")
    parser.add_argument("--down", type=float, default=8, help="seconds that a node stays down (default: %(default)s)")
    parser.add_argument("--rounds", type=int, default=1, help="restarts of each node (default: %(default)s)")
    options, stop, latencies = parser.parse_args(), Event(), []
    with Cluster(settings={"console_address": "", "management_address": ""}) as cluster, ThreadPoolExecutor() as pool:
        cluster.create_topic("rolled", PARTITIONS)
        writing = pool.submit(write_until, stop, cluster.kafka_bootstrap, options.rate * 1e6, latencies)
        try:
            until(lambda: not under_replicated(cluster.node(1)), "no partition is under-replicated")
            time.sleep(3)  # for the producer to connect
            latencies.clear()
            time.sleep(2)
            print(f"longest write before the restarts: {max(latencies):.2f} s", flush=True)
            if max(latencies) >= 1:
                sys.exit("this machine cannot sustain the rate even without restarts: lower --rate")
            latencies.clear()
            for _ in range(options.rounds):
                restart_in_turn(cluster, options.down)
        finally:
            stop.set()
            writing.result()
    print(f"longest write stall: {max(latencies):.2f} s; {len(latencies) * RECORD_BYTES / 1e6:.0f} MB acknowledged")
    return max(latencies) >= 1


if __name__ == "__main__":
    sys.exit(main())
