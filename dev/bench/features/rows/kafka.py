"""Kafka's port, with confluent-kafka."""

from confluent_kafka import Consumer, Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from dev.bench.features.messages import large_messages, messages
from dev.bench.features.row import row
from dev.bench.features.site import WAIT_SECONDS


def settings_of(site):
    settings = {"bootstrap.servers": site.addresses("kafka")}
    if folder := site.cluster.client_tls:
        settings["security.protocol"] = "ssl"
        settings["ssl.ca.location"] = f"{folder}/ca.crt"
        settings["ssl.certificate.location"] = f"{folder}/tls.crt"
        settings["ssl.key.location"] = f"{folder}/tls.key"
    return settings


def send(site, topic, sent, compression="none"):
    producer = Producer(settings_of(site) | {"compression.type": compression})
    for key, value, headers, _ in sent:
        producer.produce(topic, value, key, headers=headers)
    assert producer.flush(WAIT_SECONDS) == 0
    return topic


def produce(site, size, made=messages, **options):
    topic = site.topic()
    sent = made(size)
    with site.meter(size):
        send(site, topic, sent, **options)
    site.check_stored(size, topic)


def count_of(polled):
    """The library returns errors among the records."""
    assert len(polled) > 0, "no more records came"
    assert not any(one.error() for one in polled)
    return len(polled)


def consume(site, size, made=messages, *, sent_natively=False):
    topic = site.send(site.topic(), made(size)) if sent_natively else send(site, site.topic(), made(size))
    with site.meter(size):
        consumer = Consumer(settings_of(site) | {"group.id": site.name(), "auto.offset.reset": "earliest"})
        consumer.subscribe([topic])
        while size:
            size -= count_of(consumer.consume(min(size, 500), WAIT_SECONDS))
        consumer.close()


def read_natively(site, size):
    topic = send(site, site.topic(), messages(size))
    with site.meter(size):
        site.read(topic, size)


def work_natively(site, size):
    queue = send(site, site.queue(), messages(size))
    with site.meter(size):
        site.ack(queue, size)
    site.check_acked(queue, size)


def share(site, size):
    topic = send(site, site.topic(), messages(size))
    group = site.name()
    start = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    admin = AdminClient(settings_of(site))
    (altered,) = admin.incremental_alter_configs([ConfigResource("group", group, incremental_configs=[start])]).values()
    altered.result()
    with site.meter(size), ShareConsumer(settings_of(site) | {"group.id": group}) as consumer:
        consumer.subscribe([topic])
        while size > 0:
            size -= count_of(consumer.poll(WAIT_SECONDS))


def transactions(site, size):
    topic = site.topic(1)
    producer = Producer(settings_of(site) | {"transactional.id": site.name()})
    producer.init_transactions(WAIT_SECONDS)
    with site.meter(size):
        for message in messages(size):
            producer.begin_transaction()
            producer.produce(topic, message.value)
            producer.commit_transaction(WAIT_SECONDS)
    site.read(topic, size)


ROWS = [
    row("kafka.produce", "send", 4000, produce),
    row("kafka.produce-zstd", "send", 4000, produce, compression="zstd"),
    row("kafka.produce-100kB", "send 100kB", 50, produce, made=large_messages),
    row("kafka.consume", "consume", 4000, consume),
    row("kafka.consume-native-records", "consume", 4000, consume, sent_natively=True),
    row("kafka.consume-100kB", "consume 100kB", 50, consume, made=large_messages, sent_natively=True),
    row("kafka.read-natively", "consume", 4000, read_natively),
    row("kafka.work-natively", "job", 1000, work_natively),
    row("kafka.share-group", "job", 2000, share),
    row("kafka.transaction", "wait", 10, transactions),
]
