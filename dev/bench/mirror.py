"""`python -m dev.bench.mirror`: the rate and memory of a mirror from Kafka to three nodes, beside bulk produce."""

import argparse
import json
import random
import subprocess
import sys
import time

import grpc

from dev.bench.compare import FOLDER
from dev.bench.compare.clusters import Quorumlog, running
from dev.bench.compare.install import PEERS, install
from dev.bench.compare.processes import end, spawn
from dev.bench.compare.procfs import cpu_seconds, rss_megabytes
from quorumlog.proto.client_pb2 import StatusRequest
from quorumlog.proto.client_pb2_grpc import AdminStub
from tests.node.listeners.kafka.real import OneKafka, RealKafka

PROGRAM = [sys.executable, "-m", "quorumlog"]


def fill(kafka, records, options):
    topic, rng = kafka.topic(options.partitions), random.Random(1)
    values = [rng.randbytes(options.size) for _ in range(1009)]
    producer = kafka.producer(linger_ms=200, batch_size=options.batch_bytes, enable_idempotence=True)
    for number in range(records):
        producer.produce(topic, values[number % len(values)], partition=number % options.partitions)
        if len(producer) >= 90_000:
            producer.flush()
    producer.flush()
    return topic


def mirror(kafka, topic, records, cluster):
    """Timed from the topic's creation until the first node has committed every record."""
    command = [*PROGRAM, "mirror", "run", "bench", "--from", f"kafka://{kafka.kafka}", "-b", cluster.grpc_address]
    process, copied = spawn(command, cluster.folder, sys.stderr.buffer, sys.stderr.buffer), []
    try:
        with grpc.insecure_channel(cluster.grpc_address) as channel:
            while sum(copied) < records:
                assert process.poll() is None, "the mirror has failed"
                if not copied:
                    began, own, nodes = time.monotonic(), cpu_seconds([process.pid]), cpu_seconds(cluster.pids)
                time.sleep(0.3 if 0 < sum(copied) < 0.9 * records else 0.05)  # asking costs the node time
                replicas = AdminStub(channel).Status(StatusRequest(), timeout=60).replicas
                copied = [one.high_watermark for one in replicas if one.topic == topic]
        return {
            "records_per_second": round(records / (time.monotonic() - began)),
            "peak_megabytes": round(rss_megabytes([process.pid], peak=True)),
            "cpu_seconds": round(cpu_seconds([process.pid]) - own, 2),
            "nodes_cpu_seconds": round(cpu_seconds(cluster.pids) - nodes, 2),
        }
    finally:
        end(process)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--size", type=int, default=100, help="of each value")
    parser.add_argument("--partitions", type=int, default=12)
    parser.add_argument("--batch-bytes", type=int, default=256 << 10, help="at the source (default: as bulk produce)")
    options = parser.parse_args()
    records = options.megabytes * 10**6 // options.size
    install("kafka", PEERS)
    FOLDER.mkdir(parents=True, exist_ok=True)
    with running(OneKafka, PEERS, FOLDER) as server:
        topic = fill(kafka := RealKafka(server), records, options)
        with running(Quorumlog, PEERS, FOLDER) as cluster:
            mirrored = mirror(kafka, topic, records, cluster)
    with running(Quorumlog, PEERS, FOLDER) as cluster:
        seconds = records / mirrored["records_per_second"]
        bench = f"bench produce --output json -p {options.partitions} --size {options.size} --seconds {seconds:.1f}"
        produced = json.loads(subprocess.check_output([*PROGRAM, *bench.split(), "-b", cluster.grpc_address]))
    ratio = round(mirrored["records_per_second"] / produced["records_per_second"], 2)
    print(json.dumps({"mirror": mirrored, "produce": produced, "ratio": ratio}, indent=2))


if __name__ == "__main__":
    main()
