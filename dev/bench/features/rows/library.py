"""Topics through the Python client: sending, reading, codecs, transactions, tables and timers."""

import asyncio
import dataclasses
import logging
import random
import time
import uuid

import pydantic

import quorumlog
import quorumlog.aio
from dev.bench.features.messages import messages
from dev.bench.features.row import consume, row, send
from dev.bench.features.site import WAIT_SECONDS
from quorumlog.node.broker.lookup.indexer import ROUND_SECONDS
from tests.harness.waiting import until

HOUR = 3600
TEXT_LINE = "%(asctime)s %(levelname)s %(name)s %(message)s"
COMPACTED = {"cleanup.policy": "compact"}


@dataclasses.dataclass
class Customer:
    id: int
    name: str


@dataclasses.dataclass
class Line:
    sku: str
    count: int


@dataclasses.dataclass
class Order:
    id: uuid.UUID
    customer: Customer
    cents: int
    lines: list[Line]
    comment: str


class OrderModel(pydantic.BaseModel):
    id: uuid.UUID
    customer: Customer
    cents: int
    lines: list[Line]
    comment: str


CODECS = {"json": quorumlog.JSON, "dataclass": Order, "pydantic": OrderModel}


def send_encoded(site, size, codec):
    with site.client.consumer(site.filled_topic(size), stop="latest", value_codec=codec) as consumer:
        sent = [one._replace(value=record.value) for one, record in zip(messages(size), consumer, strict=True)]
    topic = site.topic()
    with site.meter(size):
        site.send(topic, sent, value_codec=codec)
    site.check_stored(size, topic)


def send_many(site, size):
    topic = site.topic()
    keys, values, *_ = zip(*messages(size), strict=True)
    with site.meter(size), site.client.producer() as producer:
        producer.send_many(topic, values, keys=keys)
    site.check_stored(size, topic)


def send_with_asyncio(site, size):
    async def main():
        async with quorumlog.aio.connect(site.addresses()) as client, client.producer() as producer:
            for key, value, headers, _ in messages(size):
                await producer.send(topic, value, key=key, headers=headers)

    topic = site.topic()
    with site.meter(size):
        asyncio.run(main())
    site.check_stored(size, topic)


def log_lines(site, size, formatter):
    topic = site.topic()
    handler = quorumlog.LogHandler(topic, site.addresses(), buffer_memory="64MiB", flush_timeout=WAIT_SECONDS)
    handler.setFormatter(formatter)
    log = logging.getLogger(topic)
    log.propagate = False
    log.addHandler(handler)
    with site.meter(size):
        for number in range(size):
            log.warning("order %d was declined", number, extra={"customer": number % 1000, "cents": 1250})
        handler.close()
    site.check_stored(size, topic)


def consume_with_asyncio(site, size):
    async def main():
        async with quorumlog.aio.connect(site.addresses()) as client, client.consumer(topic, stop="latest") as consumer:
            assert len([None async for _ in consumer]) == size

    topic = site.filled_topic(size)
    with site.meter(size):
        asyncio.run(main())


def run_in_a_group(site, size, **options):
    topic = site.filled_topic(size)
    group = site.name()
    with site.meter(size), site.client.consumer(topic, group=group, stop="latest") as consumer:
        consumer.run(id, **options)
    site.read(topic, 0, group=group)


def to_arrow(site, size, **options):
    topic = site.filled_topic(size)
    with site.meter(size), site.client.consumer(topic, stop="latest", **options) as consumer:
        assert consumer.to_arrow().num_rows == size


def forward(site, size):
    source = site.filled_topic(size)
    target = site.topic()
    with (
        site.meter(size),
        site.client.producer() as producer,
        site.client.consumer(source, group=site.name(), stop="latest") as consumer,
    ):
        consumer.run(lambda record: producer.send(target, record.value, key=record.key, headers=record.headers))
    site.check_stored(size, target)


def exactly_once(site, size, partitions):
    """The loop of docs/messaging/transactions.md."""
    source = site.filled_topic(size, partitions)
    target = site.filled_topic(10 * partitions, partitions)
    with site.client.producer(transactional_id=site.name()) as producer:
        with producer.transaction():  # the cluster's first one creates an internal topic
            producer.send(target, b"")
        with (
            site.meter(size),
            site.client.consumer(source, group=site.name(), commit="manual", stop="latest") as consumer,
        ):
            for batch in consumer.batches(size=5000, wait="100ms"):
                with producer.transaction(consumer):
                    for record in batch:
                        producer.send(target, record.value, key=record.key, headers=record.headers)
    site.read(target, size + 10 * partitions + 1)


def lone_writes(site, size, write, **options):
    """`write` takes the producer, the topic, the record's number and its value, and waits for the result."""
    topic = site.topic(1)
    with site.client.producer(**options) as producer:
        write(producer, topic, 0, b"")
        with site.meter(size):
            for number, message in enumerate(messages(size), 1):
                write(producer, topic, number, message.value)


def in_a_transaction(producer, topic, _, value):
    with producer.transaction():
        producer.send(topic, value)


def at_an_offset(producer, topic, number, value):
    producer.send(topic, value, expected_offset=number)


def as_half_message(producer, topic, _, value):
    producer.prepare(topic, value, checker="nobody").commit()


def indexed_topic(site, size):
    topic = site.filled_topic(size, configs=COMPACTED)
    site.client.lookup(topic, [message.key for message in messages(100)], timeout=WAIT_SECONDS)
    site.meter.settle(ROUND_SECONDS)
    return topic


def send_to_table(site, size, *, indexed):
    """The measurement includes the round in which the replicas index the new records."""
    topic = indexed_topic(site, 100) if indexed else site.filled_topic(100, configs=COMPACTED)
    with site.meter(size):
        site.send(topic, messages(size))
        time.sleep(ROUND_SECONDS)
        site.meter.settle(0.3)


def look_up(site, size, keys_each, calls):
    topic = indexed_topic(site, size)
    keys = [message.key for message in messages(size)]
    wanted = [random.sample(keys, min(size, keys_each)) for _ in range(calls)]
    with site.meter(sum(map(len, wanted))):
        for some in wanted:
            assert all(site.client.lookup(topic, some))


def load_table(site, size):
    topic = site.filled_topic(size, configs=COMPACTED)
    with site.meter(size), site.client.table(topic, key_codec=str) as table:
        assert len(table) == size


def one_in_ten_delayed():
    return {"delay": HOUR} if random.random() < 0.1 else {}


def fall_due(site, size, seconds):
    """The messages of a queue fall due at random times within so many seconds."""
    queue = site.queue()
    first = time.time() + 2 + size / 5000
    site.send(queue, messages(size), lambda: {"at": first + random.uniform(0, seconds)})
    time.sleep(max(0.0, first - time.time() - 0.4))
    assert site.client.queues.describe(queue).ready == 0, "sending took too long"
    with site.meter(size):
        time.sleep(max(0.0, first + seconds - time.time()))
        until(lambda: site.client.queues.describe(queue).ready == size, "all are due", 0.2, seconds=WAIT_SECONDS)


def cancel(site, size):
    topic = site.topic()
    with site.client.producer() as producer:
        sent = [producer.send(topic, message.value, delay=HOUR) for message in messages(size)]
    with site.meter(size):
        for future in sent:
            assert site.client.cancel(future.result().handle)


def put_schedules(site, size):
    queue = site.queue()
    with site.meter(size):
        for number in range(size):
            site.client.schedules.put(f"s{number}", queue, b"", cron="0 3 1 1 *")


def among_topics(site, size):
    """Create so many topics, of which the last has the schedule "yearly"."""
    for _ in range(size):
        topic = site.name()  # they are left to the end of the cluster, because deleting them takes as long again
        site.client.topics.create(topic, partitions=1)
    site.client.schedules.put("yearly", topic, b"", cron="@yearly")
    site.meter.learn_idle()


def delete_schedule(site, size):
    among_topics(site, size)
    with site.meter(1):
        assert site.client.schedules.delete("yearly")


ROWS = [
    *(row(f"send.{name}", "send", 4000, send, compression=name) for name in ("gzip", "lz4", "zstd")),
    *(row(f"send.{name}", "send", 3000, send_encoded, codec=codec) for name, codec in CODECS.items()),
    row("send.asyncio", "send", 4000, send_with_asyncio),
    row("send.many", "send", 4000, send_many),
    row("send.100-partitions", "send", 4000, send, partitions=100),
    row("send.from-handler", "send", 3000, forward),
    row("send.log-json", "send", 3000, log_lines, formatter=None),
    row("send.log-text", "send", 3000, log_lines, formatter=logging.Formatter(TEXT_LINE)),
    row("consume.zstd", "consume", 4000, consume, compression="zstd"),
    *(row(f"consume.{name}", "consume", 3000, consume, value_codec=codec) for name, codec in CODECS.items()),
    row("consume.asyncio", "consume", 4000, consume_with_asyncio),
    row("consume.100-partitions", "consume", 4000, consume, partitions=100),
    row("consume.run", "consume", 4000, run_in_a_group),
    row("consume.run-lists", "consume", 4000, run_in_a_group, batch_size=100),
    row("consume.arrow", "consume", 4000, to_arrow),
    row("consume.arrow-json", "consume", 4000, to_arrow, value_codec=quorumlog.JSON),
    row("transactions.loop", "send", 2000, exactly_once, partitions=6),
    row("transactions.loop-48-partitions", "send", 2000, exactly_once, partitions=48),
    row("transactions.one-record", "wait", 10, lone_writes, write=in_a_transaction, transactional_id="lone"),
    row("transactions.expected-offset", "wait", 15, lone_writes, write=at_an_offset),
    row("transactions.half-message", "wait", 10, lone_writes, write=as_half_message),
    row("tables.send", "send", 5000, send_to_table, indexed=False),
    row("tables.send-with-lookups", "send", 5000, send_to_table, indexed=True),
    row("tables.lookup-1-key", "wait", 5000, look_up, keys_each=1, calls=200),
    row("tables.lookup-1000-keys", "consume", 5000, look_up, keys_each=1000, calls=10),
    row("tables.load", "consume", 5000, load_table),
    row("timers.send", "send", 2000, send, each=lambda: {"delay": random.uniform(HOUR, 2 * HOUR)}),
    row("timers.send-one-in-ten", "send", 4000, send, each=one_in_ten_delayed),
    row("timers.due-at-once", "send", 1000, fall_due, seconds=0),
    row("timers.due-in-2s", "send", 1000, fall_due, seconds=2),
    row("timers.cancel", "wait", 15, cancel),
    row("timers.put-schedule", "wait", 15, put_schedules),
    row("timers.schedule-by-name", "wait", 100, delete_schedule),  # last, because it leaves its topics behind
]
