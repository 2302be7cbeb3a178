"""Records for consumers to read, and wrappers that a program may put around a consumer that it iterates."""

import quorumlog
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import encode_columns, header_for, seal
from quorumlog.records import TopicPartition
from tests.harness.fake_cluster import FakeCluster

TP = TopicPartition("orders", 0)
ID = b"i" * 16
"""The topic id of TP."""


def fill(cluster: FakeCluster, topic: str, partitions: int, count: int) -> None:
    """Create the topic, and spread `count` records over its partitions. Number N has the value N."""
    cluster.create(topic, partitions)
    with quorumlog.connect(cluster.bootstrap) as client, client.producer() as producer:
        for number in range(count):
            producer.send(topic, b"%d" % number, partition=number % partitions, timestamp=1000.0 + number)


def batch(base_offset: int, count: int, epoch: int = 1) -> pb.RecordBatch:
    """A stored batch whose values are their offsets."""
    values = [b"%d" % offset for offset in range(base_offset, base_offset + count)]
    payload = encode_columns(values, keys=None, headers=None, timestamps_ms=[5] * count)
    sealed = seal(header_for(count, first_timestamp_ms=5), payload)
    sealed.base_offset = base_offset
    sealed.leader_epoch = epoch
    return sealed


class Passing:
    """An iterable that hands out the source's own iterator, so that a loop bypasses this wrapper."""

    def __init__(self, source):
        self.source = source

    def __iter__(self):
        return iter(self.source)

    def __aiter__(self):
        return aiter(self.source)


class Stepping:
    """An iterator that asks the source's iterator for each item. For `async for`, `start` must be `aiter`."""

    def __init__(self, source, start=iter):
        self.source = start(source)

    def __iter__(self):
        return self

    def __aiter__(self):
        return self

    def __next__(self):
        return next(self.source)

    async def __anext__(self):
        return await anext(self.source)
