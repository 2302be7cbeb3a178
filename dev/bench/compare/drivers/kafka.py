"""confluent-kafka with acks=all and idempotence, and Kafka's own Java tool for bulk writes."""

import random
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from time import monotonic
from typing import override

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec  # type: ignore[attr-defined]
from confluent_kafka.cimpl import NewTopic

from dev.bench.compare.drivers.base import Driver, main
from dev.bench.compare.drivers.timing import (
    EVENT_HEADERS,
    EVENT_KEY,
    CpuMeter,
    EndToEnd,
    Feed,
    Trips,
    random_key,
    rate,
)
from dev.bench.compare.job import REPLICAS, TIMEOUT_SECONDS, Figures, Job

SAFE = {"acks": "all", "enable.idempotence": "true"}
IN_FLIGHT = {"max.in.flight": 2}
"""With its default of five, idempotent librdkafka spins while a partition has that many in flight."""
SHORT_TIMEOUTS = {"socket.timeout.ms": 1000, "socket.connection.setup.timeout.ms": 1000}
"""By default the client waits a minute for a frozen broker, however soon the cluster replaces it."""
JAVA_TUNING = {"batch.size": "262144", "buffer.memory": "67108864"}
JAVA_REPORT = re.compile(r"(\d+) records sent, ([\d.]+) records/sec.*max latency\.$")


def _add_up(
    lines: Iterable[bytes], warm_up: float, wanted_seconds: float, meter: Callable[[], CpuMeter]
) -> Iterator[Figures]:
    """Yield measurements from the Java tool's reports after its warm-up; the first report has its start in it."""
    reports = (report for line in lines if (report := JAVA_REPORT.match(line.decode().strip())))
    next(reports, None)
    records, seconds, cpu = 0, 0.0, meter()
    for report in reports:
        span = int(report[1]) / max(float(report[2]), 0.05)  # the rate is rounded to a tenth
        if warm_up > 0:
            warm_up, cpu = warm_up - span, meter()
        else:
            records, seconds = records + int(report[1]), seconds + span
        if seconds >= wanted_seconds:
            yield rate(records, seconds) | cpu.per_record(records)
            records, seconds, cpu = 0, 0.0, meter()


class Kafka(Driver):
    """Brokers 1 to 3."""

    def __init__(self, job: Job) -> None:
        super().__init__(job)
        self._common: dict[str, str | int | float | bool] = {
            "bootstrap.servers": job.bootstrap,
            "log_level": 3,
            "socket.nagle.disable": True,
        }
        if job.tls:
            self._common |= {
                "security.protocol": "ssl",
                "ssl.ca.location": f"{job.tls}/ca.crt",
                "ssl.certificate.location": f"{job.tls}/tls.crt",
                "ssl.key.location": f"{job.tls}/tls.key",
            }
        self._admin = AdminClient(self._common)

    @override
    def create(self) -> None:
        config = {"min.insync.replicas": "2", **self.job.topic_config}
        for _ in range(TIMEOUT_SECONDS * 5):
            if len(self._admin.list_topics(timeout=TIMEOUT_SECONDS).brokers) == REPLICAS:
                break
            time.sleep(0.2)
        topic = NewTopic(self.job.topic, self.job.partitions, REPLICAS, config=config)
        self._admin.create_topics([topic])[self.job.topic].result(TIMEOUT_SECONDS)
        until = monotonic() + TIMEOUT_SECONDS
        while True:
            try:
                self.stored()
                self._require_all_replicas()
                return
            except (KafkaException, LookupError) as error:  # not every broker knows yet
                if monotonic() > until:
                    raise
                print(f"waiting for leaders: {error}", file=sys.stderr)
                time.sleep(0.2)
                self._admin = AdminClient(self._common)  # the old one may go on remembering that there is no topic

    def _require_all_replicas(self) -> None:
        """An ack waits only for the replicas in sync, which after a freeze may be fewer."""
        partitions = self._admin.list_topics(self.job.topic, timeout=TIMEOUT_SECONDS).topics[self.job.topic].partitions
        if any(len(partitions[number].isrs) < REPLICAS for number in range(self.job.partitions)):
            raise LookupError("a replica is not in sync")

    @override
    def delete(self) -> None:
        self._admin.delete_topics([self.job.topic])[self.job.topic].result(TIMEOUT_SECONDS)

    @override
    def leaders(self) -> list[int]:
        partitions = self._admin.list_topics(self.job.topic, timeout=TIMEOUT_SECONDS).topics[self.job.topic].partitions
        return [partitions[number].leader - 1 for number in range(self.job.partitions)]

    @override
    def stored(self) -> int:
        latest = OffsetSpec.latest()  # type: ignore[no-untyped-call]
        wanted = {TopicPartition(self.job.topic, number): latest for number in range(self.job.partitions)}
        return sum(future.result(TIMEOUT_SECONDS).offset for future in self._admin.list_offsets(wanted).values())

    @override
    def throughput(self) -> list[Figures]:
        return self._java_throughput() if self.job.bulk else super().throughput()

    def _java_throughput(self) -> list[Figures]:
        """Add up what the tool reports as acknowledged once its JVM is warm; it has no limit of time by itself."""
        job, rng = self.job, random.Random(0)
        properties = [f"{name}={value}" for name, value in (SAFE | JAVA_TUNING).items()]
        with tempfile.NamedTemporaryFile("w") as payloads:  # or it spends its time on making values
            payloads.writelines(rng.randbytes(job.size // 2).hex() + "\n" for _ in range(1000))
            payloads.flush()
            command = [
                *job.java,
                "-Xmx512m",
                "-Duser.language=en",
                "-Duser.country=US",
                "org.apache.kafka.tools.ProducerPerformance",
                "--topic",
                job.topic,
            ]
            command += ["--bootstrap-server", job.bootstrap, "--num-records", str(4 * job.records_max)]
            command += ["--throughput", "-1", "--reporting-interval", "250", "--payload-file", payloads.name]
            with subprocess.Popen([*command, "--command-property", *properties], stdout=subprocess.PIPE) as tool:
                assert tool.stdout is not None
                meter = partial(CpuMeter, job.pids, tool.pid)
                try:
                    measurements = list(
                        islice(_add_up(tool.stdout, job.java_warm_up_seconds, job.seconds, meter), job.repeats)
                    )
                finally:
                    tool.kill()
        records = sum(figures["records"] for figures in measurements)
        if not records or self.stored() < records:
            raise RuntimeError(f"the tool reported {records} records after its warm-up, {self.stored()} are stored")
        return measurements

    @override
    def produce(self, feed: Feed) -> None:
        topic, events = self.job.topic, self.job.events
        producer = Producer(self._common | SAFE | IN_FLIGHT | {"compression.type": "zstd" if events else "none"})
        producer.list_topics(topic, timeout=TIMEOUT_SECONDS)
        for partition in range(self.job.partitions):
            producer.produce(topic, b"", partition=partition)
        producer.flush(TIMEOUT_SECONDS)
        for values in feed.lists(1000):
            for value in values:
                while True:  # ends with the job's time limit at the latest
                    try:
                        if events:
                            producer.produce(topic, value, value[EVENT_KEY], headers=EVENT_HEADERS)
                        else:
                            producer.produce(topic, value)
                        break
                    except BufferError:
                        producer.poll(0.05)
            producer.poll(0)
        producer.flush(TIMEOUT_SECONDS)
        feed.acknowledged()

    @override
    def trips(self, trips: Trips, nodes: list[int]) -> None:
        with ThreadPoolExecutor(self.job.clients) as threads:
            list(threads.map(partial(self._trips_of_client, trips), range(self.job.clients)))

    def _unbatched_producer(self) -> Producer:
        """The default linger of 5 ms would wait for records that cannot come."""
        producer = Producer(self._common | SAFE | {"linger.ms": 0} | (SHORT_TIMEOUTS if self.job.freeze else {}))
        producer.list_topics(self.job.topic, timeout=TIMEOUT_SECONDS)
        return producer

    def _trips_of_client(self, trips: Trips, client: int) -> None:
        job, producer, again = self.job, self._unbatched_producer(), True

        def send() -> None:
            report = partial(delivered, monotonic())
            producer.produce(job.topic, trips.value, partition=client % job.partitions, on_delivery=report)

        def delivered(sent_at: float, error: KafkaError | None, _: Message) -> None:
            nonlocal again
            if error is not None:
                raise KafkaException(error)
            if again := trips.again(client, sent_at):
                send()

        send()
        while again:
            producer.poll(1)

    @override
    def handlers(self, trips: Trips) -> None:
        with ThreadPoolExecutor(self.job.producers) as threads:
            list(threads.map(partial(self._handlers_of_producer, trips), range(self.job.producers)))

    def _handlers_of_producer(self, trips: Trips, number: int) -> None:
        """The producer keeps its default linger, because other handlers may add to a batch."""
        job = self.job
        producer = Producer(self._common | SAFE)
        producer.list_topics(job.topic, timeout=TIMEOUT_SECONDS)
        running = set(range(number, job.clients, job.producers))

        def send(handler: int) -> None:
            report = partial(delivered, handler, monotonic())
            producer.produce(job.topic, trips.value, random_key(), on_delivery=report)

        def delivered(handler: int, sent_at: float, error: KafkaError | None, _: Message) -> None:
            if error is not None:
                raise KafkaException(error)
            if trips.again(handler, sent_at):
                send(handler)
            else:
                running.remove(handler)

        for handler in running:
            send(handler)
        while running:
            producer.poll(1)

    def _consumer(self) -> Consumer:
        # By default it pauses for a second whenever its queue is full.
        options = {"group.id": "unused", "enable.auto.commit": False, "fetch.queue.backoff.ms": 5}
        consumer = Consumer(self._common | options)
        consumer.list_topics(self.job.topic, timeout=TIMEOUT_SECONDS)
        return consumer

    @override
    def end_to_end(self, trips: EndToEnd) -> None:
        producer, consumer, again = self._unbatched_producer(), self._consumer(), True
        consumer.assign([TopicPartition(self.job.topic, number, 0) for number in range(self.job.partitions)])
        while again:
            sent_at = monotonic()
            producer.produce(self.job.topic, trips.value, partition=trips.partition)
            message = consumer.poll(TIMEOUT_SECONDS)
            if message is None or message.error():
                raise RuntimeError(f"the record did not arrive: {'timeout' if message is None else message.error()}")
            again = trips.again(0, sent_at)
            time.sleep(trips.pause(sent_at))
            producer.flush(TIMEOUT_SECONDS)
        consumer.close()

    @override
    def consume(self, records: int) -> float:
        job, consumer = self.job, self._consumer()
        begin = monotonic()
        consumer.assign([TopicPartition(job.topic, number, 0) for number in range(job.partitions)])
        while records:
            for message in consumer.consume(min(records, 1000), 1):
                if (error := message.error()) is not None:
                    raise KafkaException(error)
                records -= message.value() is not None
        seconds = monotonic() - begin
        consumer.close()
        return seconds


if __name__ == "__main__":
    main(Kafka)
