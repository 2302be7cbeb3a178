"""Fetches, subscriptions and Kafka readers on a lone broker."""

from __future__ import annotations

from typing import Any

import pytest
from kafka.record import MemoryRecords

from quorumlog.node.api.client_api import ClientApi
from quorumlog.node.broker.core.resources.request_memory import MemoryAccount
from quorumlog.node.listeners.kafka.codec import FrameReader, decoder
from quorumlog.node.listeners.kafka.connection import kafka_connections
from quorumlog.node.net.connection import ListenerContext
from quorumlog.proto import client_pb2 as pb
from tests.kafka.wire import BY_NAME, request
from tests.node.broker.lone_broker import LoneBroker

WIDTH = 12


def fetch(node: LoneBroker, *partitions: pb.FetchPartition, **fields: Any) -> list[pb.FetchResponse]:
    """The answers to one fetch so far: none while it waits, or one."""
    answers: list[pb.FetchResponse] = []
    node.broker.parts.fetching.fetch(pb.FetchRequest(partitions=partitions, **fields), answers.append)
    node.settle()
    return answers


def opening(
    credit_bytes: int, *partitions: pb.FetchPartition, fetch_format: pb.FetchFormat.ValueType = pb.BATCHES
) -> pb.SubscribeRequest:
    return pb.SubscribeRequest(
        open=pb.SubscribeOpen(partitions=partitions, credit_bytes=credit_bytes, format=fetch_format)
    )


class Node(LoneBroker):
    node_id, starting, expelled = 1, False, None

    def __init__(self):
        super().__init__()
        self.topic_id = self.create("t", WIDTH)
        self.api = ClientApi(self)
        self.accept = kafka_connections(ListenerContext(self.api, self.broker.config, self.clock))

    def wake(self):
        pass


class KafkaClient:
    listener, principal, host, writable, throttled = "kafka", None, "127.0.0.1", True, False

    def __init__(self, node, version=12):
        self.node, self.version, self.account, self.received = node, version, MemoryAccount(), []
        self.write, self.connection = self.received.append, node.accept(self)
        self.session_id = self.epoch = 0

    def set_reading(self, reading):
        pass

    def call_later(self, seconds, action):
        self.node.timers.at(self.node.clock.now() + seconds, action)

    def close(self, reason):
        pytest.fail(reason)

    def send(self, offsets, forget=(), limit=1 << 20, **fields):
        topic = {"topic": "t", "topic_id": self.node.topic_id}
        wanted = [{"partition": one, "fetch_offset": at, "partition_max_bytes": limit} for one, at in offsets.items()]
        usual = {"min_bytes": 1, "max_bytes": 1 << 20, "session_id": self.session_id, "session_epoch": self.epoch}
        usual |= {"topics": [topic | {"partitions": wanted}], "forgotten_topics_data": [topic | {"partitions": forget}]}
        self.connection.on_data(request("Fetch", self.version, **usual | fields))

    def receive(self):
        """The error code of the response, or by partition its error code or its values."""
        self.node.until(lambda: self.received)
        response = decoder(BY_NAME["Fetch"].response, self.version, True)(FrameReader(self.received.pop()[9:], 1 << 20))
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
    return [record.value for some in iter(MemoryRecords(data).next_batch, None) for record in some]
