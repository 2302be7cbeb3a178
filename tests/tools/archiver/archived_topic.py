"""Archives a topic of a single node step by step, so that a test decides where files end and when it is trimmed."""

import secrets

import grpc

from quorumlog.archive.chain import Chain
from quorumlog.archive.location import open_store
from quorumlog.archive.names import ChainId
from quorumlog.archive.writing import FileBuilder
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.client_pb2_grpc import LogStub
from tests.tools.archiver.archivers import drop_records


class ArchivedTopic:
    """Creates a topic, with its archive in the folder `lake`.

    `send` numbers the records of each partition. Number N has the value N, and the timestamp `EPOCH + N` seconds.
    """

    EPOCH = 1_700_000_000.0

    def __init__(self, cluster, client, lake, partitions=1, name=None):
        self.name = name or f"t{secrets.token_hex(4)}"
        self.lake = lake
        self.store = open_store(lake)
        self.partitions = range(partitions)
        self.sent = 0
        """How many records `send` has given each partition, which is also the next number."""
        self._cluster = cluster
        self._client = client
        created = client.topics.create(self.name, partitions=partitions)
        self.id = ChainId(self.name, created.topic_id, created.created_at_ms)

    def send(self, count, padding=0):
        """Add `count` records to each partition. `padding` spaces follow the number in each value."""
        with self._client.producer() as producer:
            for number in range(self.sent, self.sent + count):
                for partition in self.partitions:
                    value = b"%d" % number + b" " * padding
                    producer.send(self.name, value, partition=partition, timestamp=self.EPOCH + number)
        self.sent += count

    def chain(self, partition=0):
        return Chain(self.store, self.id, partition)

    def archive(self, start=None):
        """Write one file for each partition, up to its end. With `start`, the offsets before that are left out."""
        ends = self._client.offsets(self.name, at="latest")
        for partition in self.partitions:
            newest = self.chain(partition).newest()
            builder = FileBuilder(self.id, partition, newest and newest.footer, start)
            while batches := self._fetch(partition, builder.end):
                for batch in batches:
                    builder.add(batch)
            assert builder.end >= ends[partition]
            assert self.chain(partition).append(builder.build())

    def trim(self, before=None):
        """Trim each partition as an archiver does: before this offset, or else all that is archived."""
        ends = {one: before or self.chain(one).newest().footer.end for one in self.partitions}
        drop_records(self._cluster, self.name, ends)

    def fill(self, *counts, padding=0):
        """Add one file for each count, and trim the log up to the last."""
        for count in counts:
            self.send(count, padding)
            self.archive()
        self.trim()
        return self

    def expire_files_before(self, name_offset):
        """Expire partition 0's files that were appended before the one with this name. Return how many."""
        chain = self.chain()
        return chain.expire(appended_before_ms=chain.open(name_offset).footer.append_time_ms)

    def path(self, name_offset, partition=0):
        """The path of a file. Its name is the offset at which the file before it ends, or 0 for the first."""
        return self.lake / self.chain(partition).path(name_offset)

    def _fetch(self, partition, offset):
        wanted = pb.FetchPartition(topic=self.name, partition=partition, offset=offset, max_bytes=4 << 20)
        with grpc.insecure_channel(self._cluster.bootstrap, [("grpc.max_receive_message_length", -1)]) as channel:
            (fetched,) = LogStub(channel).Fetch(pb.FetchRequest(partitions=[wanted], max_bytes=4 << 20)).partitions
        assert not fetched.HasField("error"), fetched.error
        return list(fetched.batches)
