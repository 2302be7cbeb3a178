"""Writes and reads records with each kind of client."""

import asyncio

import aiokafka
import confluent_kafka as ck
import kafka

from tests.harness.waiting import WAIT
from tests.node.listeners.kafka.cluster import fresh

HEADERS = [("a", b"1"), ("a", b"2"), ("null", None), ("empty", b""), ("größe", b"\xff\0")]


def read_natively(cluster, topic):
    with cluster.native.consumer(topic, stop="latest") as consumer:
        return list(consumer)


def read_by_aiokafka(cluster, topic, count):
    async def read():
        async with aiokafka.AIOKafkaConsumer(bootstrap_servers=cluster.kafka, auto_offset_reset="earliest") as client:
            client.assign([aiokafka.TopicPartition(topic, 0)])
            return [await client.getone() for _ in range(count)]

    return asyncio.run(read())


def read_by_kafka_python(cluster, topic, count):
    client = kafka.KafkaConsumer(topic, bootstrap_servers=cluster.kafka, auto_offset_reset="earliest")
    try:
        return [next(client) for _ in range(count)]
    finally:
        client.close()


def list_offset(cluster, topic, spec):
    """Ask ListOffsets about partition 0, and return the offset and the timestamp."""
    (future,) = cluster.admin.list_offsets({ck.TopicPartition(topic, 0): spec}).values()
    return future.result(WAIT).offset, future.result().timestamp


def content(cluster, topic, partition=0, **more):
    """The offset, key, value, headers and timestamp of each record, as a Kafka consumer reads them."""
    read = cluster.read(topic, partition, **more)
    return [(one.offset(), one.key(), one.value(), one.headers(), one.timestamp()[1]) for one in read]


def transact(cluster, topic, *outcomes, **settings):
    """Run a transaction on partition 0 for each outcome: True commits, False aborts, and None leaves it open.

    One that ends takes four offsets: three records and a marker. Returns the producer.
    """
    producer = cluster.producer(transactional_id=fresh(), transaction_timeout_ms=600_000, **settings)
    producer.list_topics(topic, WAIT)
    producer.init_transactions(WAIT)
    for commits in outcomes:
        producer.begin_transaction()
        for _ in range(3):
            producer.produce(topic, str(commits) * 50, partition=0)
        assert producer.flush(WAIT) == 0
        if commits is not None:
            (producer.commit_transaction if commits else producer.abort_transaction)(WAIT)
    return producer
