"""What `Publish` and `Consume` store; see sample_data.py. Older releases import this too, but lack their stubs."""

import importlib
import queue
from contextlib import contextmanager

import grpc

from tests.compat.sample_part import FOREVER, GRPC_LOGIN, SLOW_POLL, Part
from tests.harness.waiting import WAIT, until


class Messaging(Part):
    level = 12

    @contextmanager
    def service(self):
        """Yields the module of messages, and a stub."""
        messages = importlib.import_module("quorumlog.proto.messaging_pb2")
        stubs = importlib.import_module("quorumlog.proto.messaging_pb2_grpc")
        with grpc.insecure_channel(self.addresses["client"]) as channel:
            yield messages, stubs.MessagingServiceStub(channel)


class RequestId(Messaging):
    """Two messages that were published with a request id, so that the log also has their receipts."""

    suffix = "-request"

    def publish(self):
        with self.service() as (pb, stub):
            messages = [pb.Message(key=b"key", value=b"once", headers={"a": b"1"}), pb.Message(value=b"no key")]
            request = pb.PublishRequest(topic=self.name, messages=messages, request_id="Grüße")
            stub.Publish(request, timeout=WAIT, metadata=GRPC_LOGIN)

    def write(self):
        self.client.topics.create(self.name, partitions=2, configs=FOREVER)
        self.publish()

    def check(self):
        assert sorted(self.values()) == [b"no key", b"once"]


class ConsumeGroup(Messaging):
    """A group that has acknowledged one message, holds the next, and has one more behind that key."""

    suffix = "-consume"

    @contextmanager
    def stream(self, verdict="ack", **options):
        """Yields the deliveries, and a function that settles one with `verdict`."""
        requests = queue.SimpleQueue()
        with self.service() as (pb, stub):
            requests.put(pb.ConsumeRequest(topic=self.name, group=self.name, **options))
            responses = stub.Consume(iter(requests.get, None), timeout=2 * WAIT, metadata=GRPC_LOGIN)
            deliveries = (one for one in responses if one.ack_id)
            try:
                yield deliveries, lambda delivery: requests.put(pb.ConsumeRequest(**{verdict: [delivery.ack_id]}))
            finally:
                requests.put(None)

    def unsettled(self):
        """The values that are still in the group's queue."""
        (name,) = [one.name for one in self.client.queues.list() if one.topic == self.name]
        return [record.value for record in self.client.queues.peek(name)]

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        with self.client.producer() as producer:
            for value in ("acked", "held", "waiting"):
                producer.send(self.name, value, key="key")
        deliveries, ack = self.held.enter_context(self.stream())
        ack(next(deliveries))
        assert next(deliveries).message.value == b"held"
        until(lambda: b"acked" not in self.unsettled())

    def check(self):
        with self.stream() as (deliveries, ack):
            for expected in (b"held", b"waiting"):
                delivery = next(deliveries)
                assert delivery.message.value == expected
                ack(delivery)
            until(lambda: not self.unsettled())


class GroupDeadLetter(ConsumeGroup):
    """The dead-letter queue that a group's first `reject` has created."""

    level = 13
    suffix = "-rejecting"

    def reject(self, value, expected):
        with self.client.producer() as producer:
            producer.send(self.name, value)
        with self.stream("reject") as (deliveries, reject):
            reject(next(deliveries))
            until(lambda: f"{self.name}.dead" in [queue.name for queue in self.client.queues.list()])
            until(lambda: self.values(f"{self.name}.dead") == expected)

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        self.reject("first", [b"first"])

    def check(self):
        self.reject("next", [b"first", b"next"])


class TemporaryGroup(ConsumeGroup):
    """A group whose only stream is open when the sample ends."""

    level = 13
    suffix = "-temporary"

    def write(self):
        self.client.topics.create(self.name, partitions=1, configs=FOREVER)
        with self.client.producer() as producer:
            producer.send(self.name, "held")
        deliveries, _ = self.held.enter_context(self.stream(temporary=True, start="START_EARLIEST"))
        assert next(deliveries).message.value == b"held"

    def check(self):
        assert self.values() == [b"held"]
        until(self.is_deleted, "the group is deleted", SLOW_POLL, seconds=WAIT + 30)

    def is_deleted(self):
        return self.name not in [queue.topic for queue in self.client.queues.list()]
