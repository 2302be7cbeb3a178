"""Fetches, subscriptions and Kafka readers on a lone broker."""

from typing import Any

import pytest
from kafka.record import MemoryRecords

from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.broker.core.resources.request_memory import MemoryAccount
from quorumlog.node.listeners.kafka.codec import FrameReader, decoder
from quorumlog.node.listeners.kafka.connection import kafka_connections
from quorumlog.node.net.connection import ListenerContext
from quorumlog.proto import client_pb2 as pb
from tests.node.broker.lone_broker import LoneBroker
from tests.node.listeners.kafka.wire import BY_NAME, request

WIDTH = 12
"""The number of partitions of a `Node`'s topic."""
RESPONSE_HEADER_BYTES = 9
"""Of a flexible Kafka response: its length, its correlation id, and an empty list of tagged fields."""


def fetch(node: LoneBroker, *partitions: pb.FetchPartition, **fields: Any) -> list[pb.FetchResponse]:
    """The answers to one fetch so far: none while it waits, or one."""
    answers: list[pb.FetchResponse] = []
    node.broker.parts.fetching.fetch(pb.FetchRequest(partitions=partitions, **fields), answers.append)
    node.settle()
    return answers


def opening(
    credit_bytes: int, *partitions: pb.FetchPartition, fetch_format: pb.FetchFormat.ValueType = pb.BATCHES
) -> pb.SubscribeRequest:
    """The first request of a subscription."""
    return pb.SubscribeRequest(
        open=pb.SubscribeOpen(partitions=partitions, credit_bytes=credit_bytes, format=fetch_format)
    )


class Node(LoneBroker):
    """A broker with the topic "t" and a Kafka listener. It is also the host that `ClientApi` asks for."""

    node_id = 1
    starting = False
    expelled = None

    def __init__(self):
        super().__init__()
        self.topic_id = self.create("t", WIDTH)
        self.api = ClientApi(self)
        self.accept = kafka_connections(ListenerContext(self.api, self.broker.config, self.clock))

    def wake(self):
        pass


class KafkaClient:
    """Fetches from "t" in a fetch session. To the node's listener, it stands in for the socket."""

    # What the listener reads from its socket.
    listener = "kafka"
    principal = None
    host = "127.0.0.1"
    writable = True
    throttled = False

    def __init__(self, node, version=12):
        self.node = node
        self.version = version
        self.account = MemoryAccount()
        self.received = []
        """The responses that the listener has written, and `receive` has not taken yet."""
        self.write = self.received.append
        self.connection = node.accept(self)
        # For the next request. With both 0, it asks for a new session.
        self.session_id = 0
        self.epoch = 0

    def set_reading(self, reading):
        pass

    def call_later(self, seconds, action):
        return self.node.timers.at(self.node.clock.now() + seconds, action).cancel

    def close(self, reason):
        pytest.fail(reason)

    def send(self, offsets, forget=(), limit=1 << 20, **fields):
        """Send a Fetch. `offsets` is by partition, and `limit` the bytes for each. Those in `forget` are dropped."""
        topic = {"topic": "t", "topic_id": self.node.topic_id}
        wanted = [{"partition": one, "fetch_offset": at, "partition_max_bytes": limit} for one, at in offsets.items()]
        usual = {"min_bytes": 1, "max_bytes": 1 << 20, "session_id": self.session_id, "session_epoch": self.epoch}
        usual |= {"topics": [topic | {"partitions": wanted}], "forgotten_topics_data": [topic | {"partitions": forget}]}
        self.connection.on_data(request("Fetch", self.version, **usual | fields))

    def receive(self):
        """The error code of the response, or by partition its error code or its values."""
        self.node.until(lambda: self.received)
        decode = decoder(BY_NAME["Fetch"].response, self.version, flexible=True)
        body = self.received.pop()[RESPONSE_HEADER_BYTES:]
        response = decode(FrameReader(body, items_max=1 << 20))
        if response["error_code"]:
            return response["error_code"]
        self.session_id = response["session_id"]
        self.epoch = self.epoch + 1 if self.session_id else 0
        parts = [part for topic in response["responses"] for part in topic["partitions"]]
        return {part["partition_index"]: part["error_code"] or values_of(part["records"]) for part in parts}

    def fetch(self, *arguments, **fields):
        self.send(*arguments, **fields)
        return self.receive()


def values_of(data):
    return [record.value for batch in iter(MemoryRecords(data).next_batch, None) for record in batch]
