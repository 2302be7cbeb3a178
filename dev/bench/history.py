"""`python -m dev.bench.history`: what it costs Kafka consumers, and live writers, that nodes serve the archive.

Two topics of 12 partitions have the same records: one in the cluster, and one only in the archive. Each figure is a
ratio, at two sizes a factor of ten apart. The nodes restart before each replay, so it finds nothing in their caches.
Linux only; it needs SeaweedFS, as tests/harness/s3.py does.
"""

import argparse
import asyncio
import json
import multiprocessing
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

import confluent_kafka as ck
import pytest

from dev.bench.archive import archive, log_lines
from quorumlog.archive.location import open_store
from tests.harness.cluster import Cluster
from tests.harness.s3 import BUCKET, log_in, seaweedfs
from tests.harness.waiting import until

PARTITIONS = 12
REQUEST_SECONDS = 0.05
REPLAYERS = 20
GROUPS = 10
PROCESSES = 2
"""Consumers are spread over this many processes, in a thread each."""
WRITES_PER_SECOND = 200
SETTLE_SECONDS = 2.0
"""After a restart, for the leaders to spread and the archive processes to load."""
TARGETS = {"folder_rate": ">= 0.5", "s3_rate": ">= 0.4", "writer_p99": "<= 1.2", "downloads": "<= 1.5"}


class SlowStore:
    """A proxy on loopback that delays each request to the S3 server, and counts the bytes of the responses."""

    def __init__(self, endpoint):
        self.downloaded_bytes = 0
        self._port = urlsplit(endpoint).port
        loop = asyncio.new_event_loop()
        server = loop.run_until_complete(asyncio.start_server(self._serve, "127.0.0.1", 0))
        self.endpoint = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        threading.Thread(target=loop.run_forever, daemon=True).start()

    async def _serve(self, from_client, to_client):
        from_store, to_store = await asyncio.open_connection("127.0.0.1", self._port)

        async def requests():
            while True:
                head = await from_client.readuntil(b"\r\n\r\n")  # nodes only read, so no request has a body
                await asyncio.sleep(REQUEST_SECONDS)
                to_store.write(head)

        async def responses():
            while data := await from_store.read(1 << 20):
                self.downloaded_bytes += len(data)
                to_client.write(data)

        with suppress(asyncio.IncompleteReadError, ConnectionError):
            await asyncio.gather(requests(), responses())
        to_store.close()
        to_client.close()


def fill(cluster, client, topic, records):
    """Write with a Kafka producer, whose batches a node serves without converting them."""
    client.topics.create(topic, partitions=PARTITIONS, timeout=120)
    values = log_lines(50_000)
    producer = ck.Producer({"bootstrap.servers": cluster.kafka_bootstrap, "enable.idempotence": True, "linger.ms": 50})
    for number in range(records):
        producer.produce(topic, values[number % len(values)], partition=number % PARTITIONS)
        if number % 50_000 == 0:
            producer.flush()
    producer.flush()
    assert sum(client.offsets(topic).values()) == records


def connect(brokers, topic, group):
    # With the default backoff, librdkafka idles for a second whenever its queue has been full.
    settings = {"bootstrap.servers": brokers, "group.id": group, "fetch.queue.backoff.ms": 10, "log_level": 3}
    consumer = ck.Consumer(settings | {"enable.auto.commit": False, "queued.max.messages.kbytes": 16 << 10})
    consumer.list_topics(topic, 30)
    return consumer


def read(consumer, topic, records, first_offset=ck.OFFSET_BEGINNING, deadline=float("inf")):
    consumer.assign([ck.TopicPartition(topic, partition, first_offset) for partition in range(PARTITIONS)])
    while records > 0 and time.monotonic() < deadline:
        messages = consumer.consume(min(records, 5000), 0.2)
        assert not messages or messages[-1].error() is None, messages[-1].error()
        records -= len(messages)


def replay(brokers, topic, records, number):
    """Read all records once, and return the seconds that it took."""
    consumer = connect(brokers, topic, f"replay-{number}")
    began = time.monotonic()
    read(consumer, topic, records)
    seconds = time.monotonic() - began
    consumer.close()
    return seconds


def keep_replaying(brokers, topic, records, deadline, number):
    """Each consumer begins somewhere else, so that they share few downloads."""
    consumer = connect(brokers, topic, f"load-{number}")
    first_offset = records // PARTITIONS * number // REPLAYERS
    while time.monotonic() < deadline:
        read(consumer, topic, records - first_offset * PARTITIONS, first_offset, deadline)
        first_offset = 0
    consumer.close()


def in_threads(work, numbers):
    with ThreadPoolExecutor(len(numbers)) as threads:
        return list(threads.map(work, numbers))


@contextmanager
def consumers(pool, work, count):
    """Run `work(number)` for so many consumers at once, during the block and to their end."""
    shares = [range(first, count, PROCESSES) for first in range(min(count, PROCESSES))]
    running = [pool.apply_async(in_threads, (work, share)) for share in shares]
    yield
    for one in running:
        one.get()


def restart(cluster, place):
    """Empty the caches, and serve the archive from this place."""
    for node in cluster.processes:
        node.kill()
        node.configure(archive=str(place))
    cluster.start()
    cluster.until_ready()
    with cluster.connect() as client:
        for topic in ("local", "archived", "live"):
            until(partial(client.offsets, topic), "leaders")
    time.sleep(SETTLE_SECONDS)


def write_latencies(cluster, pool, topic, records, seconds):
    """The milliseconds of single writes, beside consumers that replay `topic`."""
    warm_up_seconds = 1.5
    deadline = time.monotonic() + warm_up_seconds + seconds
    work = partial(keep_replaying, cluster.kafka_bootstrap, topic, records, deadline)
    latencies = []
    with cluster.connect() as client, client.producer() as producer, consumers(pool, work, REPLAYERS):
        producer.send("live", b"first").result()
        time.sleep(warm_up_seconds)
        while len(latencies) < 2 or time.monotonic() < deadline:
            began = time.monotonic()
            producer.send("live", bytes(200)).result()
            latencies.append((time.monotonic() - began) * 1000)
            time.sleep(max(0, began + 1 / WRITES_PER_SECOND - time.monotonic()))
    return latencies


def upload(folder, url):
    store = open_store(url)
    for path in folder.rglob("*"):
        if path.is_file():
            store.put_if_absent(str(path.relative_to(folder)), path.read_bytes())


def measure(pool, folder, endpoint, slow_store, records, rounds, seconds):
    url = f"s3://{BUCKET}/lake-{records}"
    with pytest.MonkeyPatch.context() as patch, Cluster(3, settings={"archive": str(folder)}) as cluster:
        with cluster.connect() as client:
            client.topics.create("live", partitions=3)
            for topic in ("local", "archived"):
                fill(cluster, client, topic, records)
        archive(cluster, folder, "archived", "--local", "0s")
        log_in(patch, endpoint)
        upload(folder, url)
        log_in(patch, slow_store.endpoint, "reader")

        def rate(topic):
            return records / pool.apply(replay, (cluster.kafka_bootstrap, topic, records, 0))

        rates = {"local": [], "folder": [], "s3": []}
        latencies = {"local": [], "archived": []}
        for number in range(rounds):
            restart(cluster, folder)
            assert all(one.log_start_offset for one in cluster.node(1).status().replicas if one.topic == "archived")
            rates["local"].append(rate("local"))
            rates["folder"].append(rate("archived"))
            for topic in [] if number else [*latencies] * 2:
                latencies[topic] += write_latencies(cluster, pool, topic, records, seconds)
            restart(cluster, url)
            slow_store.downloaded_bytes = 0
            rates["s3"].append(rate("archived"))
        downloaded_bytes = {"one": slow_store.downloaded_bytes}

        restart(cluster, url)
        slow_store.downloaded_bytes = 0
        with consumers(pool, partial(replay, cluster.kafka_bootstrap, "archived", records), GROUPS):
            pass
        downloaded_bytes["ten"] = slow_store.downloaded_bytes

    per_second = {name: round(statistics.median(some)) for name, some in rates.items()}
    p99_ms = {
        topic: round(statistics.quantiles(some, n=100, method="inclusive")[-1], 1) for topic, some in latencies.items()
    }
    return {
        "records": records,
        "folder_rate": round(per_second["folder"] / per_second["local"], 2),
        "s3_rate": round(per_second["s3"] / per_second["local"], 2),
        "writer_p99": round(p99_ms["archived"] / p99_ms["local"], 2),
        "downloads": round(downloaded_bytes["ten"] / downloaded_bytes["one"], 2),
        "records_per_second": per_second,
        "writer_p99_ms": p99_ms,
        "writes": {topic: len(some) for topic, some in latencies.items()},
        "downloaded_bytes": downloaded_bytes,
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=240_000, help="the smaller size")
    parser.add_argument("--rounds", type=int, default=2, help="of each rate at the smaller size; the larger has one")
    parser.add_argument("--seconds", type=float, default=3, help="of each of a writer's four turns")
    options = parser.parse_args()
    print(json.dumps({"targets": TARGETS}), flush=True)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        pool = stack.enter_context(multiprocessing.get_context("spawn").Pool(PROCESSES))
        (folder / "s3").mkdir()
        endpoint = stack.enter_context(seaweedfs(folder / "s3"))
        slow_store = SlowStore(endpoint)
        smaller = max(1, options.records // PARTITIONS) * PARTITIONS
        for records, rounds in (smaller, options.rounds), (10 * smaller, 1):
            figures = measure(pool, folder / str(records), endpoint, slow_store, records, rounds, options.seconds)
            print(json.dumps(figures), flush=True)


if __name__ == "__main__":
    main()
