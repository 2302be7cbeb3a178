"""Of several reasons not to append a batch, the producer hears the first in a fixed order."""

import pytest

from quorumlog.node.broker.core.outcomes import Refuse
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import TRANSACTIONAL, encode_columns, header_for, seal
from quorumlog.proto.errors import make_error
from quorumlog.proto.internal_pb2 import Receipt
from tests.simulation.helpers.stored_bytes import set_limit
from tests.simulation.scenes import acked, answer, batch, leader, others, produce, with_topic

pytestmark = pytest.mark.simulated

DAY_MS = 86_400_000
# Each reason, and the answer that it gives. The registered checks stand for those of mirrors, MQTT and queues.
ORDER = {
    "follower": "NOT_LEADER",
    "repeated receipt": "duplicate",
    "write guard": "NOT_YET_AVAILABLE",
    "full disk": "STORAGE_FULL",
    "compaction is behind": "THROTTLED",
    "damaged": "BATCH_CORRUPT",
    "header": "INVALID_REQUEST",
    "no transaction": "INVALID_TRANSACTION_STATE",
    "sequence gap": "OUT_OF_ORDER_SEQUENCE",
    "timestamp": "BATCH_INVALID",
    "quota": "LIMIT_EXCEEDED",
    "condition": "OFFSET_CONFLICT",
    "produce check": "QUEUE_FULL",
    "none": "appended",
}


def request_with(reasons, now_ms):
    timestamp_ms = now_ms + DAY_MS * ("timestamp" in reasons)
    header = header_for(
        1,
        first_timestamp_ms=timestamp_ms,
        flags=TRANSACTIONAL if "no transaction" in reasons else 0,
        producer_id=7,
        base_sequence=5 if "sequence gap" in reasons else 1,
    )
    records = seal(header, encode_columns([b"value"], None, {0: [("name", b"")]}, [timestamp_ms]))
    records.crc ^= "damaged" in reasons
    conditional = pb.ConditionalBatch(batch=records, expected_offset=0 if "condition" in reasons else 2)
    return pb.ProduceRequest(batches=[pb.PartitionBatch(topic="t", conditional=conditional)])


@pytest.mark.parametrize("first", ORDER)
def test_a_reason_wins_over_all_later_ones(first):
    reasons = list(ORDER)[list(ORDER).index(first) :]
    world, _ = with_topic(configs={"message.timestamp.after.max.ms": "60000"})
    node = leader(world)
    acked(world, produce(node, batch([b"earlier"], producer_id=7)))
    receipt = Receipt(request_ids=[bytes(16)])
    results = []
    earlier = pb.ProduceRequest(batches=[pb.PartitionBatch(topic="t", batch=batch([b"with a receipt"]))])
    node.broker.parts.producing.produce(earlier, results.append, receipt=receipt)
    node.pump()
    acked(world, results)
    if "quota" in reasons:
        set_limit(world, 1)

    node = others(world, node)[0] if "follower" in reasons else node
    context = node.broker.context
    if "write guard" in reasons:
        context.registry.write_guards.append(lambda *_: Refuse(make_error(pb.NOT_YET_AVAILABLE, "closed")))
    if "full disk" in reasons:
        context.gate.disk_full = "the disk is full"
    if "compaction is behind" in reasons:
        context.gate.pressure = 1.0
    if "produce check" in reasons:
        context.registry.produce_checks.append(lambda *_: make_error(pb.QUEUE_FULL, "full"))
    results = []
    node.broker.parts.producing.produce(
        request_with(reasons, context.clock.wall_ms()),
        results.append,
        check_headers=lambda *_: make_error(pb.INVALID_REQUEST, "bad header") if "header" in reasons else None,
        receipt=receipt if "repeated receipt" in reasons else None,
    )
    node.pump()

    result = answer(world, results)
    accepted = "duplicate" if result.duplicate else "appended"
    assert (pb.ErrorCode.Name(result.error.code) if result.HasField("error") else accepted) == ORDER[first]
