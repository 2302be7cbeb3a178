"""Every way to write a record, crossed with every topic setting that affects writes."""

import itertools
from contextlib import closing
from functools import partial

import confluent_kafka as ck
import grpc
import pika
import pytest

import quorumlog
from quorumlog.proto.messaging_pb2 import Message, PublishRequest
from quorumlog.proto.messaging_pb2_grpc import MessagingServiceStub
from tests.harness.cluster import Cluster
from tests.harness.collector import Scrape
from tests.harness.ports import free_ports
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.cluster import LOG, fresh

pytestmark = [pytest.mark.slow, pytest.mark.processes]

SIZE_LIMIT = 2000
APPEND_TIME = {"message.timestamp.type": "LogAppendTime"}
COMPACT = {"cleanup.policy": "compact"}
SMALL = {"max.message.bytes": str(SIZE_LIMIT)}


class Writers:
    """A way to write takes a topic, a key and a value, and raises if the record is refused."""

    def __init__(self, client, addresses, bootstrap):
        self.client, self.addresses = client, addresses
        self._nodes = itertools.cycle(addresses)
        self._grpc_nodes = itertools.cycle(bootstrap)
        self._kafka = ck.Producer({"bootstrap.servers": addresses[0]["kafka_address"]}, logger=LOG)

    def connect(self, node=None):
        address = (node or next(self._nodes))["amqp_address"]
        return pika.BlockingConnection(pika.URLParameters(f"amqp://guest:guest@{address}/"))

    def read(self, topic):
        with self.client.consumer(topic, stop="latest") as consumer:
            return list(consumer)

    def scrape(self):
        return Scrape(*(node["http_address"] for node in self.addresses))

    def timestamp_types(self, topic, count):
        settings = {"bootstrap.servers": self.addresses[0]["kafka_address"], "group.id": topic, "check.crcs": True}
        with closing(ck.Consumer(settings | {"enable.auto.commit": False}, logger=LOG)) as consumer:
            consumer.list_topics(topic, WAIT)
            consumer.assign([ck.TopicPartition(topic, 0, 0)])
            return [one.timestamp()[0] for one in consumer.consume(count, WAIT)]

    def grpc(self, topic, key, value):
        with self.client.producer() as producer:
            producer.send(topic, value, key=key).result()

    def publish(self, topic, key, value):
        message = Message(key=key and key.encode(), value=value)
        with grpc.insecure_channel(next(self._grpc_nodes)) as channel:
            MessagingServiceStub(channel).Publish(PublishRequest(topic=topic, messages=[message], request_id="id"))

    def kafka(self, topic, key, value):
        errors = []
        self._kafka.list_topics(topic, WAIT)  # or librdkafka may wait a second before it asks
        self._kafka.produce(topic, value, key, on_delivery=lambda error, _: errors.append(error))
        assert self._kafka.flush(WAIT) == 0
        if errors[0] is not None:
            raise ck.KafkaException(errors[0])

    def amqp(self, topic, key, value):
        with self.connect() as connection, connection.channel() as channel:
            channel.confirm_delivery()
            channel.basic_publish("ql.topics", topic, value, keyed(key))

    def delayed(self, topic, key, value):
        with self.client.producer() as producer:
            producer.send(topic, value, key=key, delay="1ms").result()

    def half(self, topic, key, value):
        with self.client.producer() as producer:
            producer.prepare(topic, value, key=key, checker="nobody").commit()

    def schedule(self, topic, key, value):
        self.client.schedules.put(topic, topic, value, key=key, cron="* * * * * *")

    def dead_letter(self, topic, key, value):
        self.client.queues.create(target := fresh("dead"), topic=topic)
        self.client.queues.create(source := fresh("queue"), dead_letters=target, ttl="1ms")
        self.grpc(source, key, value)

    def amqp_dead_letter(self, topic, key, value):
        route = {"x-message-ttl": 1, "x-dead-letter-exchange": "ql.topics", "x-dead-letter-routing-key": topic}
        with self.connect() as connection, connection.channel() as channel:
            channel.queue_declare(source := fresh("queue"), durable=True, arguments=route)
            channel.basic_publish("", source, value, keyed(key))


def keyed(key):
    return pika.BasicProperties(headers={"ql-key": key} if key else None)


@pytest.fixture(scope="module")
def writers(tmp_path_factory):
    cluster = Cluster(folder=tmp_path_factory.mktemp("writes"), bare=True)
    settings = "kafka_address", "amqp_address", "http_address"
    addresses = [{name: f"127.0.0.1:{free_ports(1)[0]}" for name in settings} for _ in cluster.processes]
    for node, listeners in zip(cluster.processes, addresses, strict=True):
        node.configure(**listeners, tick_seconds=0.1)
    with cluster, cluster.connect() as client:
        yield Writers(client, addresses, [node.client_address for node in cluster.processes])


@pytest.mark.parametrize(
    "configs",
    [{}, APPEND_TIME, COMPACT, SMALL, APPEND_TIME | COMPACT | SMALL],
    ids=["defaults", "append-time", "compact", "small", "all"],
)
def test_every_way_to_write_follows_the_topics_settings_and_is_counted(writers, configs):
    writers.client.topics.create(topic := fresh(), partitions=1, configs=configs)
    answered = [writers.schedule, writers.grpc, writers.kafka, writers.amqp, writers.delayed, writers.half]
    answered.append(writers.publish)
    invalid = [(None, b"no key")] if "cleanup.policy" in configs else []
    invalid += [("large", b"x" * 2 * SIZE_LIMIT)] if "max.message.bytes" in configs else []
    for write, (key, value) in itertools.product(answered, invalid):
        with pytest.raises((quorumlog.QuorumlogError, ck.KafkaException, pika.exceptions.NackError, grpc.RpcError)):
            write(topic, key, value)

    sent = {}
    for write in (*answered, writers.dead_letter, writers.amqp_dead_letter):
        key = write.__name__ if "cleanup.policy" in configs else None
        value = write.__name__.encode().ljust(100 if "max.message.bytes" in configs else 2 * SIZE_LIMIT)
        write(topic, key, value)
        sent[value] = key and key.encode()
    until(lambda: {one.value for one in writers.read(topic)} >= sent.keys(), "all records are stored")
    writers.client.schedules.delete(topic)

    records = writers.read(topic)
    assert {one.value: one.key for one in records} == sent
    assert sum(not one.value.startswith(b"schedule") for one in records) == len(sent) - 1
    stamp = ck.TIMESTAMP_LOG_APPEND_TIME if "message.timestamp.type" in configs else ck.TIMESTAMP_CREATE_TIME
    assert writers.timestamp_types(topic, len(records)) == [stamp] * len(records)
    count = partial(writers.scrape().sum, messaging_destination_name=topic)
    assert count("quorumlog_produce_records_total") == len(records)
    assert count("quorumlog_produce_size_bytes_total") >= sum(len(one.value) for one in records)


@pytest.mark.parametrize(("key", "value"), [(None, b"x"), ("k", b"x" * 2 * SIZE_LIMIT)], ids=["no-key", "too-large"])
def test_an_invalid_amqp_message_fails_alone_and_its_error_names_the_topic(writers, key, value):
    writers.client.topics.create(topic := fresh(), partitions=1, configs=COMPACT | SMALL)
    sent = []
    for node in writers.addresses:  # the leader, and nodes that forward to it
        with writers.connect(node) as first, writers.connect(node) as second:
            good, bad = first.channel(), second.channel()
            bad.tx_select()  # so that these two always wait for the same batch
            bad.basic_publish("ql.topics", topic, b"neighbour", keyed(fresh()))
            bad.basic_publish("ql.topics", topic, value, keyed(key))
            for _ in range(200):  # without confirms, so that some still wait too
                sent.append(b"%d" % len(sent))
                good.basic_publish("ql.topics", topic, sent[-1], keyed(sent[-1].decode()))
            with pytest.raises(pika.exceptions.ChannelClosedByBroker, match=topic):
                bad.tx_commit()
            good.close()
    until(lambda: writers.client.offsets(topic)[0] >= len(sent) + len(writers.addresses), "all are stored")
    stored = [one.value for one in writers.read(topic)]
    assert [one for one in stored if one != b"neighbour"] == sent
    assert stored.count(b"neighbour") == len(writers.addresses)
