"""A cluster whose nodes serve an archive from a store that can stall and fail. Record N has the value N."""

from collections import Counter
from dataclasses import replace

from quorumlog.archive.chain import Chain
from quorumlog.archive.disk import DiskStore
from quorumlog.archive.names import ChainId
from quorumlog.archive.store import ID_PATH
from quorumlog.archive.writing import FileBuilder
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.common.findings.archives import ARCHIVE_ID
from quorumlog.errors import ArchiveUnavailable
from quorumlog.node.archive.answers import Answers
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ArchiveQuestion
from tests.simulation.consumers import call
from tests.simulation.scenes import IDLE, acked, batch, fetch, fetched, leader, produce, with_topic

ID = "0123456789abcdef"
EPOCH_MS = 1_700_000_000_000
FAULTS = ("stalled", "failing", "unmounted", "damaged", "files missing")


class FaultyStore(DiskStore):
    """The nodes' view of the archive. `fault` is None, or one of FAULTS."""

    fault = None

    def _is_hidden(self, path):
        if self.fault == "failing":
            raise ArchiveUnavailable("the store is down")
        return self.fault == "unmounted" or (self.fault == "files missing" and path.count("/") > 1)

    def folders(self, folder):
        return [] if self._is_hidden(folder) else super().folders(folder)

    def names(self, folder, after=""):
        return [] if self._is_hidden(folder) else super().names(folder, after)

    def read(self, path, start, end):
        return None if self._is_hidden(path) else super().read(path, start, end)

    def read_tail(self, path, size_bytes):
        tail = None if self._is_hidden(path) else super().read_tail(path, size_bytes)
        if tail is not None and self.fault == "damaged":
            return tail._replace(data=tail.data[:20] + bytes([tail.data[20] ^ 1]) + tail.data[21:])
        return tail


class _Reader:
    """Stands for the archive process, with its real answers. The node runs on before and after the store is read."""

    def __init__(self, node):
        self._node = node
        self._world = node.world
        self._answers = Answers(lambda: node.world.store, node.clock)

    def submit(self, question, done):
        world = self._world
        session_id = self._node.session_id
        world.downloads[self._node.node_id] += question.kind == ArchiveQuestion.RECORDS

        def answer():
            if world.store.fault == "stalled":
                world.after(0.1, answer)
            else:
                result = self._answers.to(question)
                world.after(world.rng.uniform(0, world.store_seconds), lambda: deliver(result))

        def deliver(result):
            if self._node.session_id == session_id:
                self._node.enter(lambda: done(result))

        world.after(world.rng.uniform(0, world.store_seconds), answer)


class ArchivedWorld(World):
    """Its topic is `t`."""

    def __init__(self, seed, lake, **options):
        self.store = FaultyStore(lake)
        self.store_seconds = 0.02
        self.without_setting = set()
        """The nodes that start without the setting `archive`."""
        self.downloads = Counter()
        self.ends = Counter()
        """By partition: how many records were written."""
        self._archivers_store = DiskStore(lake)
        self._archivers_store.put_if_absent(ID_PATH, ID.encode())
        super().__init__(seed, **options)

    def archive_reader(self, node):
        return None if node.node_id in self.without_setting else _Reader(node)

    def write(self, count, partition=0):
        """Append one batch, whose time is EPOCH_MS plus its first offset."""
        first = self.ends[partition]
        records = batch([b"%d" % number for number in range(first, first + count)], timestamp_ms=EPOCH_MS + first)
        acked(self, produce(leader(self, partition), records, partition=partition))
        self.ends[partition] += count

    def chain(self, partition=0):
        topic = leader(self, partition).broker.catalogue.topic("t")
        return Chain(self._archivers_store, ChainId("t", topic.topic_id, topic.created_at_ms), partition)

    def archive(self, partition=0, start=None):
        """Store the waiting records in one file, or those from `start` on. Return where the files end."""
        chain = self.chain(partition)
        newest = chain.newest()
        builder = FileBuilder(chain.id, partition, newest and newest.footer, start)
        while builder.end < self.ends[partition]:
            asked = fetch(leader(self, partition), builder.end, partition=partition, fetch_format=pb.BATCHES)
            for one in fetched(self, asked).batches:
                builder.add(one)
        assert builder.is_empty or chain.append(builder.build())
        return builder.end

    def trim(self, before, partition=0, archive_id=ID):
        copied = pb.CopiedLog(end_offset=before, group="quorumlog-archive-own", archive_id=archive_id)
        request = pb.DeleteRecordsRequest(topic="t", partition=partition, before_offset=before, copied=copied)
        return call(self, lambda api: api.delete_records, request, leader(self, partition))

    def delete(self, before, partition=0):
        """Delete records as an operator does."""
        request = pb.DeleteRecordsRequest(topic="t", partition=partition, before_offset=before)
        return call(self, lambda api: api.delete_records, request, leader(self, partition))

    def fill(self, *counts, partition=0):
        """Add one file for each count, and trim the log up to the last."""
        for count in counts:
            self.write(count, partition)
            end = self.archive(partition)
        assert self.trim(end, partition).log_start_offset == end

    def alter(self, configs=None, reset=()):
        """Return the error, which is empty after a success."""
        request = pb.AlterTopicRequest(name="t", set=configs, reset=reset)
        node = next(one for one in self.nodes.values() if one.broker and one.broker.cluster.takes_requests)
        return call(self, lambda api: api.alter_topic, request, node).error

    def read(self, offset, node=None, partition=0, max_wait_ms=1000, **more):
        wanted = pb.FetchPartition(topic="t", partition=partition, offset=offset, **more)
        request = pb.FetchRequest(partitions=[wanted], max_wait_ms=max_wait_ms, format=pb.ROWS)
        return call(self, lambda api: api.fetch, request, node or leader(self, partition)).partitions[0]

    def look_up(self, partition=0, **position):
        wanted = pb.ListOffsetsPartition(topic="t", partition=partition, **position)
        request = pb.ListOffsetsRequest(partitions=[wanted])
        return call(self, lambda api: api.list_offsets, request, leader(self, partition)).offsets[0]


def with_archive(lake, seed=1, partitions=1, served=True, pace=IDLE, **group_changes):
    def make(seed, group_settings, **options):
        return ArchivedWorld(seed, lake, group_settings=replace(group_settings, **group_changes), **options)

    world, _ = with_topic(seed, partitions, pace=pace, make=make)
    if served:
        assert not world.alter({ARCHIVE_ID: ID}).code
    return world
