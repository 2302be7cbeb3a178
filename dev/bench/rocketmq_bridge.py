"""Measure RocketMQ's Python client beside native calls that wait likewise, and its pause after a SIGKILL."""

import argparse
import os
import threading
import time
import traceback
from collections import defaultdict
from itertools import pairwise
from statistics import median
from time import monotonic

import quorumlog
from dev.bench.compare import FOLDER, clusters, machine
from dev.bench.compare.job import HOST, TIMEOUT_SECONDS
from dev.bench.compare.procfs import cpu_seconds
from dev.bench.compare.runner import log
from dev.bench.compare.tables import markdown, number
from quorumlog.cli.arguments import positive

BODY = bytes(100)
BATCH = 16


class Bridged:
    """A producer and a simple consumer."""

    def __init__(self, cluster):
        os.environ["HOME"] = str(cluster.folder)  # the import creates ~/logs
        import rocketmq as mq
        from rocketmq.v5.util import Misc

        Misc.get_local_ip = staticmethod(lambda: HOST)  # otherwise it points a socket at a public address
        config = mq.ClientConfiguration(";".join(cluster.bridges), mq.Credentials(), request_timeout=10)
        self._new_message = mq.Message
        self._producer = mq.Producer(config, ["bridged"])
        self._producer.startup()
        self.consumer = mq.SimpleConsumer(config, "group", {"bridged": mq.FilterExpression()}, 1)
        self.consumer.startup()
        self.consumer.receive(1, 10)  # creates its queue

    def send(self, count, body=BODY):
        for _ in range(count):
            message = self._new_message()
            message.topic, message.body = "bridged", body
            self._producer.send(message)

    def receive(self, count):
        while count > 0:
            for message in self.consumer.receive(BATCH, 30):
                self.consumer.ack(message)
                count -= 1


class Native:
    """Its queue keeps the order of keys, like those of the bridge."""

    def __init__(self, client):
        client.topics.create("native")
        client.queues.create("jobs", topic="native", ordered_by="key")
        self._client, self._producer = client, client.producer()

    def send(self, count):
        for _ in range(count):
            self._producer.send("native", BODY).result()

    def receive(self, count):
        with self._client.worker("jobs", prefetch=BATCH) as worker:
            for _ in range(count):
                worker.get().ack().result()


def rates(cluster, bridged, native, options):
    pairs = {
        "Send, waiting for each": (bridged.send, native.send),
        f"Receive {BATCH}, waiting for each ack": (bridged.receive, native.receive),
    }
    pids, speeds, costs = [one.pid for one in cluster.bridges.values()], defaultdict(list), defaultdict(list)
    for work in [one for pair in pairs.values() for one in pair] * options.rounds:
        cpu, began = cpu_seconds(pids), monotonic()
        work(options.messages)
        speeds[work].append(options.messages / (monotonic() - began))
        costs[work].append(1000 * (cpu_seconds(pids) - cpu) / options.messages)
    yield ["Messages/s", "Bridge", "Native", "Ratio", "Bridge's CPU per message, ms"]
    for label, pair in pairs.items():
        through, direct = (median(speeds[work]) for work in pair)
        yield [label, number(through), number(direct), f"{through / direct:.2f}", number(median(costs[pair[0]]))]


def failover(bridged, victim):
    """Kill a process under traffic. Return the longest pauses of sends and receives, and how much was lost."""
    sent, received = {}, {}

    def send():
        bridged.send(1, body := os.urandom(8))
        sent[body] = monotonic()

    def receive():
        for message in bridged.consumer.receive(BATCH, 5):
            received.setdefault(message.body, monotonic())
            bridged.consumer.ack(message)

    def repeat(step, goes_on, pause_seconds):
        while goes_on():
            try:
                step()
            except Exception as error:  # noqa: BLE001 - the client also passes on those of gRPC
                log(f"{step.__name__}: {error!s:.100}")
                time.sleep(0.05)
            time.sleep(pause_seconds)

    def incomplete():
        return sender.is_alive() or (sent.keys() - received.keys() and monotonic() < end + TIMEOUT_SECONDS)

    end = (began := monotonic()) + 5
    sender = threading.Thread(target=repeat, args=(send, lambda: monotonic() < end, 0.01))
    sender.start()
    threading.Timer(1, victim.kill).start()
    repeat(receive, incomplete, 0)
    moments = (sorted([began, *times.values(), end]) for times in (sent, received))
    pauses = [max(later - earlier for earlier, later in pairwise(one) if earlier < end) for one in moments]
    return [*map(number, pauses), f"{len(sent.keys() - received.keys())} of {len(sent)}"]


def main():
    parser = argparse.ArgumentParser("python -m dev.bench.rocketmq_bridge", description=__doc__)
    parser.add_argument("--messages", type=positive, default=320, help="in each round (default %(default)s)")
    parser.add_argument("--rounds", type=positive, default=3, help="the table shows their median (default 3)")
    options = parser.parse_args()
    machine.require_space(FOLDER, 1e9)
    with clusters.running(clusters.QuorumlogRocketmq, FOLDER, FOLDER) as cluster:
        bridged = Bridged(cluster)
        with quorumlog.connect(cluster.grpc_address) as client:
            print(markdown(list(rates(cluster, bridged, Native(client), options))), end="\n\n", flush=True)
            leader = client.topics.describe("bridged").partitions[0].leader
        rows = [
            ["SIGKILL of", "Pause of sends, s", "Pause of receives, s", "Lost"],
            ["The leader", *failover(bridged, cluster.nodes[leader - 1])],
            ["The bridge in use", *failover(bridged, cluster.bridges[min(cluster.bridges)])],
        ]
    print(markdown(rows), machine.describe(), sep="\n\n", flush=True)


if __name__ == "__main__":
    try:
        main()
    except Exception, KeyboardInterrupt:  # noqa: BLE001 - reported before the exit
        traceback.print_exc()
        os._exit(1)
    os._exit(0)  # the client's threads never end
