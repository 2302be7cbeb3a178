"""A cluster with Kafka ports, and helpers for confluent-kafka."""

import logging
import uuid

import confluent_kafka as ck
from confluent_kafka.admin import AdminClient

import quorumlog
from tests.harness.cluster import Cluster
from tests.harness.waiting import WAIT, until
from tests.node.listeners.kafka.wire import Wire

LOG = logging.getLogger("librdkafka")


def fresh(kind="topic"):
    return f"{kind}-{uuid.uuid4().hex[:12]}"


class KafkaCluster(Cluster):
    """`kafka` and `bootstrap` are the addresses for Kafka and gRPC clients. Write settings with `_` for `.`."""

    def up(self):
        super().up()
        self._connect()
        return self

    def _connect(self):
        self.addresses = {node.node_id: node.address("kafka_address") for node in self.processes}
        self.kafka = self.kafka_bootstrap
        self.native = quorumlog.connect(self.bootstrap)
        self.admin = AdminClient(self.settings(), logger=LOG)

    def __exit__(self, *_):
        del self.admin
        self.native.close()
        super().__exit__()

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
