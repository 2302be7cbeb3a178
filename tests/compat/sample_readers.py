"""The parts of a sample that cover consumer groups and MQTT 3.1.1 sessions; see sample_data.py.

A cluster judges these readers by their names and their past, so the sample has each combination.
"""

import queue
import uuid
from contextlib import contextmanager

import confluent_kafka as ck

from tests.compat.sample_mqtt import Mqtt
from tests.compat.sample_part import FOREVER, PASSWORD, USER, Part
from tests.harness.waiting import WAIT, until


def generated(name):
    """A name that looks made up by a program, but that a check can work out again."""
    return f"{name}-{uuid.uuid5(uuid.NAMESPACE_OID, name)}"


class NamedGroups(Part):
    """Kafka groups with a commit in the first partition, or in none. A third partition is added afterwards."""

    level = 14
    suffix = "-groups"
    protocol = "classic"

    def group(self, role):
        return f"{self.name}-{role}"

    def member(self, role):
        group = {"group.id": self.group(role), "group.protocol": self.protocol, "fetch.wait.max.ms": 10}
        offsets = {"auto.offset.reset": "earliest", "enable.auto.commit": False}
        consumer = ck.Consumer(self.kafka_settings() | group | offsets)
        consumer.subscribe([self.name])
        return consumer

    def send(self, value, partition):
        with self.client.producer() as producer:
            producer.send(self.name, value, partition=partition)

    def commit_next(self, role):
        with self.member(role) as consumer:
            consumer.commit(consumer.poll(WAIT), asynchronous=False)

    def write(self):
        self.client.topics.create(self.name, partitions=2, configs=FOREVER)
        self.send("first", partition=0)
        self.commit_next("committed")
        self.commit_next("resumed")
        self.send("second", partition=0)
        self.commit_next("resumed")
        with self.member("uncommitted") as consumer:
            assert consumer.poll(WAIT).value() == b"first"
        # `held` keeps this member in its group until the sample ends.
        assert self.held.enter_context(self.member("connected")).poll(WAIT).value() == b"first"
        self.send("third", partition=0)
        self.send("other", partition=1)
        self.client.topics.add_partitions(self.name, total=3)
        self.send("added", partition=2)

    def check(self):
        assert self.committed(self.group("committed")) == {0: 1}
        assert self.committed(self.group("resumed")) == {0: 2}
        first_partition = ["first", "second", "third"]
        for role, position in ("uncommitted", 0), ("committed", 1), ("resumed", 2):
            unread = {*first_partition[position:], "other", "added"}
            with self.member(role) as consumer:
                assert {message.value().decode() for message in consumer.consume(len(unread), WAIT)} == unread
        if not self.restored:
            assert self.committed(self.group("connected")) == {}


class GeneratedGroups(NamedGroups):
    suffix = "-generated"
    protocol = "consumer"

    def group(self, role):
        return generated(super().group(role))


class MissedRecords(Part):
    """A group whose unread records were deleted."""

    level = 14
    suffix = "-missed"

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        with self.client.producer() as producer:
            producer.send_many(self.name, [b"read", b"missed", b"missed", b"kept"])
        self.client.groups.reset(self.name, self.name, to={0: 1})
        self.client.topics.delete_records(self.name, before={0: 3})
        until(lambda: self.client.groups.describe(self.name).missed == 2)

    def check(self):
        assert self.values() == [b"kept"]
        if not self.restored:
            assert self.client.groups.describe(self.name).missed == 2


class Mqtt3Sessions(Mqtt):
    """Persistent sessions that are each owed a message. The device of one of each kind of name has come back once."""

    level = 14
    suffix = "-mqtt3"

    def client_ids(self, role):
        return f"{self.name}-{role}", generated(f"{self.name}-{role}")

    @contextmanager
    def connected(self, client_id):
        """Yields paho's client, whether its session was there, and a queue of the payloads that it gets."""
        import paho.mqtt.client as paho

        connections = queue.SimpleQueue()
        payloads = queue.SimpleQueue()
        device = paho.Client(paho.CallbackAPIVersion.VERSION2, client_id, clean_session=False, protocol=paho.MQTTv311)
        device.username_pw_set(USER, PASSWORD)
        device.on_connect = lambda _client, _data, flags, *_: connections.put(flags.session_present)
        device.on_message = lambda _client, _data, message: payloads.put(message.payload)
        host, port = self.addresses["mqtt"].rsplit(":", 1)
        device.connect(host, int(port))
        device.loop_start()
        try:
            yield device, connections.get(timeout=WAIT), payloads
        finally:
            device.disconnect()
            device.loop_stop()

    def subscribe(self, client_id):
        granted = queue.SimpleQueue()
        with self.connected(client_id) as (device, _, _):
            device.on_subscribe = lambda _client, _data, _id, codes, _properties: granted.put(codes)
            device.subscribe(self.name, qos=1)
            assert granted.get(timeout=WAIT) == [1]

    def write(self):
        for client_id in (*self.client_ids("left"), *self.client_ids("resumed")):
            self.subscribe(client_id)
        for client_id in self.client_ids("resumed"):
            with self.connected(client_id) as (_, was_there, _):
                assert was_there
        with self.visitor() as sender:
            sender.publish(self.name, b"owed")

    def check(self):
        for client_id in (*self.client_ids("left"), *self.client_ids("resumed")):
            with self.connected(client_id) as (_, was_there, payloads):
                assert was_there == (not self.restored)
                if was_there:
                    assert payloads.get(timeout=WAIT) == b"owed"
