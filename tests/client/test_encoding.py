"""Batches as they travel."""

import pytest

from quorumlog.core.producer.batch import PendingBatch
from quorumlog.core.producer.encoding import encode
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import BatchLimits, check_batch
from quorumlog.proto.compression import INFLATED_RATIO_MAX


@pytest.mark.parametrize("codec", [pb.GZIP, pb.SNAPPY, pb.LZ4, pb.ZSTD], ids=pb.Compression.Name)
def test_records_that_are_all_alike_are_not_taken_for_a_decompression_bomb(codec: int) -> None:
    batch = PendingBatch("t", 0, 0.0, 1e9)
    values = [b"x" * 100] * 5000
    batch.extend(values, None, [1_700_000_000_000] * len(values), 600_000)
    check_batch(encode(batch, 7, codec), BatchLimits(1 << 20, 64 << 20, INFLATED_RATIO_MAX))
