"""What `compression.type` stores, and what a gRPC reader without codecs gets."""

import random

import pytest

from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.compression import deflate
from quorumlog.proto.internal_pb2 import AlterTopic, ClusterCommand
from tests.node.broker.lone_broker import LoneBroker, batch

LINES = [b'{"level": "info", "order": %d}' % number for number in range(200)]


def fetch(node, **options):
    answers = []
    node.broker.parts.fetching.fetch(
        pb.FetchRequest(partitions=[pb.FetchPartition(topic="t")], **options), answers.append
    )
    node.settle()
    return answers[0].partitions[0]


def stored_codecs(node):
    return [one.compression for one in fetch(node, kafka_batches=True).batches]


@pytest.fixture
def node():
    node = LoneBroker()
    node.create("t", compression_type="zstd")
    return node


@pytest.mark.parametrize("codec", ["gzip", "snappy", "lz4", "zstd"])
def test_a_batch_is_stored_once_and_a_plain_reader_gets_it_as_it_was_sent(codec):
    node, sent = LoneBroker(), batch(LINES, producer=(7, 0, 0))
    node.create("t", compression_type=codec)
    assert [node.produce("t", sent)[0].duplicate for _ in range(2)] == [False, True]
    assert stored_codecs(node) == [pb.Compression.Value(codec.upper())]
    assert [(one.payload, one.crc) for one in fetch(node).batches] == [(sent.payload, sent.crc)]
    assert [row.value for row in fetch(node, format=pb.ROWS).rows.records] == LINES


def test_only_uncompressed_batches_are_compressed_and_only_where_it_pays(node):
    small, noise, like_a_bomb = [b"a" * 100], [random.Random(1).randbytes(5000)], [bytes(900_000)]
    node.produce("t", batch(small), batch(noise), batch(like_a_bomb), batch(LINES, compression=pb.LZ4))
    assert stored_codecs(node) == [pb.NONE, pb.NONE, pb.NONE, pb.LZ4]


def test_a_plain_reader_keeps_its_limit_and_outlasts_the_config(node):
    node.produce("t", *[batch(LINES)] * 9)
    node.broker.parts.admin.alter_topic(pb.AlterTopicRequest(name="t", reset=["compression.type"]), [].append)
    node.pass_time(1)
    node.produce("t", batch(LINES))
    assert stored_codecs(node) == [pb.ZSTD] * 9 + [pb.NONE]
    assert [one.compression for one in fetch(node, max_bytes=15_000).batches] == [pb.NONE] * 2


@pytest.mark.parametrize(("level", "remembered"), [(9, False), (10, True), (13, True)])
def test_a_former_codec_is_remembered_through_later_changes_and_a_snapshot(node, level, remembered):
    """An old entry must replay as it did at the level at which it was written."""
    catalogue = Catalogue()
    catalogue.restore(node.broker.catalogue.snapshot())
    catalogue.feature_level = level
    for index, configs in enumerate(({}, {"retention.ms": "1000"}), start=1000):
        alter = AlterTopic(name="t", topic_id=catalogue.topics["t"].topic_id, configs=configs)
        alter.catalogue_version = catalogue.catalogue_version
        catalogue.apply(index, ClusterCommand(alter_topic=alter))
    catalogue.restore(catalogue.snapshot())
    assert list(catalogue.topics["t"].configs) == ["retention.ms"]
    assert catalogue.topics["t"].leader_compressed == remembered


def test_delayed_records_are_compressed_and_fire_once(node):
    delayed = pb.DelayedBatch(batch=batch([b"".join(LINES)]), at_ms=[node.clock.wall_ms() + 500])
    request = pb.ProduceRequest(batches=[pb.PartitionBatch(topic="t", delayed=delayed)])
    node.broker.parts.producing.produce(request, [].append)
    node.pass_time(3)
    assert stored_codecs(node) == [pb.ZSTD]


def test_lz4_blocks_are_independent_as_the_java_client_requires():
    assert deflate(pb.LZ4, b"".join(LINES) * 50)[4] & 0x20
