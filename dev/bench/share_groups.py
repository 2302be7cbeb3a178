"""Measure share consumers on quorumlog and on Kafka with fsync: their rate, and their pause after a SIGKILL."""

import argparse
import multiprocessing
import random
import time
from time import monotonic

from confluent_kafka import KafkaException, Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from dev.bench.compare import FOLDER, clusters, machine
from dev.bench.compare.drivers.kafka import SAFE, Kafka
from dev.bench.compare.install import PEERS, install
from dev.bench.compare.job import TIMEOUT_SECONDS, Job
from dev.bench.compare.procfs import cpu_seconds
from dev.bench.compare.runner import log
from dev.bench.compare.tables import markdown, number
from quorumlog.cli.arguments import duration, positive

CONSUMERS = 2
FAILOVER_RECORDS = 30_000


class KafkaFsync(clusters.Kafka):
    """Syncs all topics, so also the one that stores acks."""

    def _settings(self):
        return [
            "log.flush.interval.messages=1",
            "min.insync.replicas=2",
            # The rest only shortens the start.
            "offsets.topic.num.partitions=3",
            "share.coordinator.state.topic.num.partitions=3",
            "group.share.min.heartbeat.interval.ms=500",
            "group.share.heartbeat.interval.ms=500",
        ]


SYSTEMS = {"quorumlog": clusters.QuorumlogKafka, "kafka": KafkaFsync}


def settings(job):
    return {"bootstrap.servers": job.bootstrap, "log_level": 0}


def backlog(cluster, topic, partitions, records):
    job = Job("queue", topic=topic, partitions=partitions, records_max=records, ports=cluster.ports, pids=cluster.pids)
    Kafka(job).create()
    producer = Producer(settings(job) | SAFE | {"batch.num.messages": 500, "linger.ms": 20})
    value = random.Random(0).randbytes(job.size)
    for index in range(records):
        producer.produce(topic, value, partition=index % partitions)
        if len(producer) >= 90_000 or index == records - 1:
            assert not producer.flush(TIMEOUT_SECONDS), "the backlog was not stored in time"
    return job


def new_group(job):
    name, admin = random.randbytes(8).hex(), AdminClient(settings(job))
    entry = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    group = ConfigResource("group", name, incremental_configs=[entry])
    admin.incremental_alter_configs([group])[group].result(TIMEOUT_SECONDS)
    return name


def member(job, group, mode):
    consumer = ShareConsumer(settings(job) | {"group.id": group, "share.acknowledgement.mode": mode})
    consumer.subscribe([job.topic])
    return consumer


def accept(consumer, messages):
    """Return whether the acks were confirmed."""
    for message in messages:
        consumer.acknowledge(message)
    return not any(consumer.commit_sync(20).values())


def consume(job, group, mode, count):
    consumer = member(job, group, mode)
    while multiprocessing.parent_process().is_alive():
        messages = consumer.poll(0.1)
        if len(messages) and (mode == "implicit" or accept(consumer, messages)):
            count.value += len(messages)


def rate(job, mode, seconds):
    """Return a new group's records per second. Both ends of the backlog are left out."""

    def sample(seconds, records):
        until = monotonic() + seconds
        while (done := sum(count.value for count in counts)) < records and monotonic() < until:
            time.sleep(0.02)
        return monotonic(), done, cpu_seconds(job.pids)

    context, group = multiprocessing.get_context("spawn"), new_group(job)
    counts = [context.RawValue("q") for _ in range(CONSUMERS)]
    children = [context.Process(target=consume, args=(job, group, mode, count), daemon=True) for count in counts]
    for child in children:
        child.start()
    sample(TIMEOUT_SECONDS, 1)
    first, last = sample(1, 0.15 * job.records_max), sample(seconds, 0.85 * job.records_max)
    for child in children:
        child.kill()
        child.join()
    took, done, cpu = (after - before for before, after in zip(first, last, strict=True))
    assert done, "no record came while the clock ran: raise --records or --seconds"
    log(f"{mode}: {done:,} records in {took:.1f} s, each with {1e6 * cpu / done:.1f} us of the nodes' CPU")
    return done / took


def failover(cluster):
    """The pause lasts from the SIGKILL of the leader to the next confirmed ack."""
    job = backlog(cluster, "failover", 1, FAILOVER_RECORDS)
    seen, confirmed, repeated, killed_at, pause = set(), set(), 0, None, float("inf")
    with member(job, new_group(job), "explicit") as consumer:
        until = monotonic() + 2 * TIMEOUT_SECONDS
        while len(seen) < FAILOVER_RECORDS and monotonic() < until:
            try:
                messages = [one for one in consumer.poll(0.05) if not one.error()]
                seen |= (offsets := {one.offset() for one in messages})
                repeated += len(offsets & confirmed)
                if messages and accept(consumer, messages):
                    confirmed |= offsets
                    if killed_at:
                        pause = min(pause, monotonic() - killed_at)
            except KafkaException as error:
                log(str(error))
            if not killed_at and len(confirmed) > FAILOVER_RECORDS // 10:
                cluster.nodes[Kafka(job).leaders()[0]].kill()
                killed_at = monotonic()
    return {"Pause, s": pause, "Not received": FAILOVER_RECORDS - len(seen), "Received after their ack": repeated}


def measure(system, options):
    log(f"starting {system}")
    with clusters.running(SYSTEMS[system], PEERS, FOLDER) as cluster:
        job = backlog(cluster, "rate", 3, options.records)
        warm_at = monotonic() + options.jvm_warm_up
        while system == "kafka" and (left := warm_at - monotonic()) > 1:
            rate(job, "explicit", left)
        rates = {f"Records/s, {mode} acks": rate(job, mode, options.seconds) for mode in ("implicit", "explicit")}
        return rates | failover(cluster)


def main():
    parser = argparse.ArgumentParser("python -m dev.bench.share_groups", description=__doc__)
    add = parser.add_argument
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    add("--records", type=positive, default=900_000, help="in the backlog (default %(default)s)")
    add("--seconds", type=duration, default=4.0, help="of each measurement (default 4)")
    add("--jvm-warm-up", type=float, default=40.0, help="seconds of the same load for Kafka (default 40)")
    options = parser.parse_args()
    machine.require_space(FOLDER, 1e9 + 1000 * options.records)
    if "kafka" in options.systems:
        install("kafka", PEERS)
    results = [measure(system, options) for system in options.systems]
    rows = [["Share consumers", *options.systems, "Ratio"]]
    for label in results[0]:
        values = [result[label] for result in results]
        rows.append([label, *map(number, values), f"{values[0] / values[1]:.2f}" if values[1:] and values[1] else ""])
    print(markdown(rows), machine.describe(), sep="\n\n")


if __name__ == "__main__":
    main()
