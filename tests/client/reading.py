"""Records to read, and the chunks that a loop reads them from."""

import quorumlog
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import encode_columns, header_for, seal
from quorumlog.records import TopicPartition
from tests.client.fake_cluster import FakeCluster

TP = TopicPartition("orders", 0)
ID = b"i" * 16


def fill(cluster: FakeCluster, topic: str, partitions: int, count: int) -> None:
    cluster.create(topic, partitions)
    with quorumlog.connect(cluster.bootstrap) as client, client.producer() as producer:
        for number in range(count):
            producer.send(topic, b"%d" % number, partition=number % partitions, timestamp=1000.0 + number)


def batch(base_offset: int, count: int, epoch: int = 1) -> pb.RecordBatch:
    payload = encode_columns([b"%d" % n for n in range(base_offset, base_offset + count)], None, None, [5] * count)
    sealed = seal(header_for(count, first_timestamp_ms=5), payload)
    sealed.base_offset = base_offset
    sealed.leader_epoch = epoch
    return sealed


class Passing:
    def __init__(self, source):
        self.source = source

    def __iter__(self):
        return iter(self.source)

    def __aiter__(self):
        return aiter(self.source)


class Stepping:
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
