"""A cluster with Kafka ports, and helpers for confluent-kafka."""

import logging
import time
import tomllib
import uuid

import confluent_kafka as ck
from confluent_kafka.admin import AdminClient

import quorumlog
from quorumlog.testing.cluster import DevCluster
from tests.kafka.wire import Wire

WAIT = 30.0
LOG = logging.getLogger("librdkafka")


def fresh(kind="topic"):
    return f"{kind}-{uuid.uuid4().hex[:12]}"


def until(condition, what="the condition", pause=0.05):
    deadline = time.monotonic() + WAIT
    while not (result := condition()):
        assert time.monotonic() < deadline, f"gave up waiting for {what}"
        time.sleep(pause)
    return result


class KafkaCluster:
    """`kafka` and `bootstrap` are the addresses for Kafka and gRPC clients. Write settings with `_` for `.`."""

    def __init__(self, nodes=3):
        self.dev = DevCluster(nodes)

    def __enter__(self):
        self.dev.__enter__()
        try:
            self._connect()
        except BaseException:
            self.dev.stop()
            raise
        return self

    def _connect(self):
        self.addresses = {
            node_id: tomllib.loads(node.config.read_text())["kafka_advertised"]
            for node_id, node in self.dev.nodes.items()
        }
        self.kafka, self.bootstrap = ",".join(self.addresses.values()), self.dev.bootstrap
        self.native = quorumlog.connect(self.bootstrap)
        self.admin = AdminClient(self.settings(), logger=LOG)

    def __exit__(self, *_):
        del self.admin
        self.native.close()
        self.dev.stop()

    def logs(self):
        return "".join(path.read_text() for path in sorted(self.dev.data.glob("*/node.log")))

    def settings(self, **more):
        return {"bootstrap.servers": self.kafka} | {name.replace("_", "."): value for name, value in more.items()}

    def topic(self, partitions=1, **configs):
        """Create a topic, wait for its leaders, and return its name."""
        name, configs = fresh(), {key.replace("_", "."): str(value) for key, value in configs.items()}
        self.native.topics.create(name, partitions=partitions, configs=configs)
        until(lambda: sum(leader > 0 for leader in self.leaders(name)) == partitions, "leaders")
        return name

    def leaders(self, topic):
        return [one.leader for _, one in sorted(self.admin.list_topics(topic, WAIT).topics[topic].partitions.items())]

    def await_metadata(self):
        """Wait until every node has applied the changes so far. A node catches up before it answers this request."""
        for address in self.addresses.values():
            with Wire(address) as wire:
                until(lambda: not wire.call("ListPartitionReassignments", 0)["error_code"], "current metadata")

    def move_leader(self, topic, partition, node_id):
        """Make a replica the preferred leader first: the balancer may undo a plain transfer at any moment."""
        replicas = self.native.topics.describe(topic).partitions[partition].replicas
        replicas = sorted(replicas, key=lambda one: one != node_id)
        self.native.cluster.reassign({quorumlog.TopicPartition(topic, partition): replicas})
        self.await_metadata()
        self.native.cluster.transfer(topic, partition, node_id)

    def await_leader(self, topic, node_id):
        """Wait until every node names this leader of partition 0. A new client may ask any of them."""

        def named_by(address):
            with Wire(address) as wire:
                return wire.call("Metadata", 12, topics=[{"name": topic}])["topics"][0]["partitions"][0]["leader_id"]

        until(lambda: set(map(named_by, self.addresses.values())) == {node_id}, "all nodes to know the leader")

    def wire(self, topic):
        """A bare connection to the leader of partition 0."""
        return Wire(self.addresses[self.leaders(topic)[0]])

    def producer(self, **more):
        return ck.Producer(self.settings(**more), logger=LOG)

    def consumer(self, group=None, **more):
        usual = {"group_id": group or fresh("group"), "auto_offset_reset": "earliest", "enable_auto_commit": False}
        return ck.Consumer(self.settings(**usual | {"check_crcs": True, "fetch_wait_max_ms": 20} | more), logger=LOG)

    def send(self, topic, records, partition=0, **more):
        """Send values, or dicts of arguments of `produce`. Returns the delivered messages."""
        client, reports = self.producer(**more), []
        client.list_topics(topic, WAIT)  # or librdkafka may wait a second before it asks
        for record in records:
            fields = record if isinstance(record, dict) else {"value": record}
            client.produce(topic, **{"partition": partition} | fields, on_delivery=lambda *one: reports.append(one))
        assert client.flush(WAIT) == 0
        for error, _ in reports:
            if error is not None:
                raise ck.KafkaException(error)
        return [message for _, message in reports]

    def read(self, topic, partition=0, offset=ck.OFFSET_BEGINNING, **more):
        """All messages up to the end of a partition."""
        client, messages = self.consumer(enable_partition_eof=True, **more), []
        try:
            client.list_topics(topic, WAIT)
            client.assign([ck.TopicPartition(topic, partition, offset)])
            while (message := client.poll(WAIT)).error() is None:
                messages.append(message)
        finally:
            client.close()
        if message.error().code() != ck.KafkaError._PARTITION_EOF:
            raise ck.KafkaException(message.error())
        return messages
