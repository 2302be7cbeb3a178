"""`Publish` builds its batches from columns. A repeat must be recognized across an upgrade."""

import random
from hashlib import sha256

import pytest

from quorumlog.node.broker.produce.exemptions import Exempt
from quorumlog.node.broker.produce.publish_chunks import check_messages, cut, digest_of
from quorumlog.node.broker.produce.writes import Write, request_for
from quorumlog.proto.batch import BatchLimits
from quorumlog.proto.messaging_pb2 import Message, PublishRequest

LIMITS = BatchLimits(size_bytes_max=30_000, inflated_size_bytes_max=1 << 20, ratio_max=100)
MESSAGES = [
    Message(),
    Message(key=b"a", value=b"v"),
    Message(key=b"b", tombstone=True),
    Message(key=b"c"),
    Message(value=bytes(300)),
    Message(key=b"k" * 200, value=bytes(20_000), headers={"z": b"", "é": b"1", "a": b"2"}),
    *[Message(key=b"%d" % number, value=bytes(9000)) for number in range(8)],
]
FROM_0_6 = [
    (2, "13b6fa726adb83b37ccab2a335c56741", "3ba565daf7c8d343"),
    (1, "d92816254e8ee8152f7b97965921b454", "c28d1b392b77f0f1"),
    (0, "f8a1c301ed6e18bd532f2c1fbf852b21", "421b6bb8c27a1642"),
    (0, "d583fa1ea7ccd96f52a542cbc15a1e3d", "32d98386998e9079"),
]
"""What release 0.6 makes of MESSAGES: each chunk's partition, its id, and a hash of its request."""


def encoded(*parts, write_id=None):
    """The bytes of the produce request that joins these parts, each a list or columns of records, in one batch."""
    writes = [
        Write(
            records,
            size_bytes=0,
            done=None,
            deadline=0,
            exempt=Exempt.NONE,
            delay_ms=0,
            scope=None,
            write_id=write_id,
            done_alone=None,
        )
        for records in parts
    ]
    return request_for(writes, now_ms=1000, producer_id=0, producer_epoch=0).SerializeToString()


def test_ids_and_batches_are_those_of_release_0_6():
    checked = check_messages(PublishRequest(messages=MESSAGES), LIMITS)
    digest = digest_of(user="ann", request_id="id", encoded=checked.encoded)
    by_partition = cut(checked.records, digest, partitions=3, limits=LIMITS, rng=random.Random(0))
    assert [
        (partition, one.write_id.hex(), sha256(encoded(one.records, write_id=one.write_id)).hexdigest()[:16])
        for partition, chunks in by_partition.items()
        for one in chunks
    ] == FROM_0_6


@pytest.mark.parametrize("seed", range(20))
def test_columns_and_rows_give_the_same_batch(seed):
    rng = random.Random(seed)
    requests = [PublishRequest(messages=rng.choices(MESSAGES, k=rng.randint(1, 4))) for _ in range(3)]
    first, *others = (check_messages(request, LIMITS).records for request in requests)
    assert encoded(first, *others) == encoded(list(first), *others) == encoded(list(first), *map(list, others))
