"""A Kafka consumer reads the same records before and after compaction, whichever protocol wrote them."""

import random

import pytest
from kafka.record import MemoryRecords

from quorumlog.node.amqp.message import AmqpMessage
from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.compaction.segments import SegmentWriter
from quorumlog.node.listeners.kafka.batches import to_kafka
from quorumlog.node.storage.log.batches import entry_to_wire
from quorumlog.node.storage.log.entry import encode_entry
from quorumlog.node.storage.log.reads import unpack_segment
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import RecordColumns, header_for, offsets_of, open_batch, seal
from quorumlog.proto.compression import deflate
from quorumlog.proto.crc32c import crc32c
from quorumlog.proto.kafka_records import encode_records
from quorumlog.proto.rows import rows_to_batch
from quorumlog.raft import Entry, EntryKind


def random_batch(rng, base_offset):
    (message := AmqpMessage(b"events", b"key", b"", {}, rng.randbytes(5))).change_headers({"tenant": base_offset})
    if rng.random() < 0.7:
        batch = rows_to_batch(pb.Rows(records=rng.choices([message.to_record(), pb.Record(key=b"k")], (3, 1), k=4)), 7)
    else:
        times, codec = rng.choices((-1, 0, 9), k=4), rng.choice((pb.NONE, pb.GZIP))
        data = b"".join(encode_records(RecordColumns([b"v"] * 4, [b"k"] * 4, times, [()] * 4), 0, 1000))
        header = header_for(4, first_timestamp_ms=times[0], max_timestamp_ms=max(times), compression=codec)
        batch = seal(header._replace(format=pb.KAFKA), deflate(codec, data))
    batch.base_offset, batch.leader_epoch = base_offset, 1
    return batch


def compact(batches, kept):
    writer = SegmentWriter(None)
    for batch in batches:
        offsets = offsets_of(batch, OPEN_LIMITS)
        writer.add(batch, open_batch(batch, OPEN_LIMITS), offsets, [n for n, one in enumerate(offsets) if one in kept])
    writer.close()
    ((payload, _),) = writer.ready
    data = encode_entry(EntryKind.SEGMENT, 0, 1, 1, 0, 0, 0, payload, crc32c(payload))
    return [entry_to_wire(one) for _, one in unpack_segment(Entry(index=1, term=1, kind=EntryKind.SEGMENT, data=data))]


def read(batches):
    data = MemoryRecords(b"".join(b"".join(parts) for batch in batches for parts in to_kafka(batch, 0, 1 << 20)))
    records = [record for batch in iter(data.next_batch, None) for record in batch]
    return {one.offset: (one.timestamp, one.key, one.value, one.headers) for one in records}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_records_read_the_same_after_each_pass(seed):
    rng = random.Random(seed)
    expected = read(batches := [random_batch(rng, offset) for offset in range(0, 200, 4)])
    for _ in range(3):
        expected = {offset: record for offset, record in expected.items() if rng.random() < 0.7}
        assert read(batches := compact(batches, expected)) == expected
