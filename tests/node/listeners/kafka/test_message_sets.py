"""The message formats before Kafka 0.11, as kafka-python writes them."""

import pytest
from kafka.record.legacy_records import LegacyRecordBatchBuilder

from quorumlog.node.listeners.kafka.produce.message_sets import convert_message_set
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import BatchLimits, open_batch, seal
from quorumlog.proto.invalid import BatchInvalid

pytestmark = pytest.mark.processes

LIMITS = BatchLimits(size_bytes_max=1 << 20, inflated_size_bytes_max=100_000, ratio_max=1000, records_max=1000)


def message_set(values, codec=pb.NONE, magic=1):
    builder = LegacyRecordBatchBuilder(magic, codec, 1 << 30)
    for offset, value in enumerate(values):
        builder.append(offset, 9000 - offset, b"key", value)
    return bytes(builder.build())


def converted(data, limits=LIMITS):
    steps = convert_message_set(data, limits)
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        return seal(*finished.value)


@pytest.mark.parametrize("codec", [pb.NONE, pb.GZIP])
def test_records_and_codec_are_kept(codec):
    values = [b"value", None, b""] * 300
    records = open_batch(batch := converted(message_set(values, codec)), LIMITS)
    assert (records.values, records.keys, batch.compression) == (values, [b"key"] * 900, codec)
    assert records.timestamps_ms == list(range(9000, 8100, -1))


@pytest.mark.parametrize(
    ("data", "code"),
    [
        pytest.param(message_set([b"a", b"b"])[:-1], pb.BATCH_INVALID, id="cut"),
        pytest.param(message_set([b"a"])[:-1] + b"b", pb.BATCH_CORRUPT, id="damaged"),
        pytest.param(message_set([b""] * 1001, pb.GZIP), pb.RECORD_TOO_LARGE, id="too many"),
        pytest.param(message_set([bytes(60_000)], pb.GZIP) * 2, pb.COMPRESSION_BOMB, id="too large together"),
    ],
)
def test_a_bad_set_is_refused_as_a_whole(data, code):
    with pytest.raises(BatchInvalid) as refused:
        converted(data)
    assert refused.value.code == code
