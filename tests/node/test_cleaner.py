"""A pass keeps exactly the latest record of each key, and its work grows with the records only."""

import io
import random
from unittest.mock import Mock

import pytest

from quorumlog.node.broker.core.resources.batch_limits import OPEN_LIMITS
from quorumlog.node.compaction import cleaner, superseded
from quorumlog.node.storage.log.batches import entry_to_wire
from quorumlog.node.storage.log.reads import unpack_segment
from quorumlog.node.transactions.partition import AbortedRanges
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import RecordColumns, header_for, offsets_of, open_batch, pack_stored
from quorumlog.proto.kafka_records import encode_record
from quorumlog.raft import EntryKind
from tests.node.replica.rig import WALL_MS, Answers, Rig


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(superseded, "BLOCK_BYTES", 64)


class Partition:
    def __init__(self):
        self.rig = Rig()
        self.replica = self.rig.leader(2)
        self.log, self.segments, self.clean_below = self.replica.log, [], 0

    def propose(self, kind, payload, count=0):
        header = self.replica.propose(kind, payload, count=count, wall_ms=WALL_MS, reply=Answers())
        self.rig.multi.touch(self.replica)
        self.rig.settle()
        return header

    def append(self, keys, values, deltas, span):
        records = RecordColumns(values, keys, [1] * len(keys), [()] * len(keys))
        payload = b"".join(encode_record(records, index, delta, 1) for index, delta in enumerate(deltas))
        header = header_for(len(keys), first_timestamp_ms=1)._replace(format=pb.KAFKA, last_offset_delta=span - 1)
        base = self.propose(EntryKind.RECORDS, pack_stored(header, payload), span).base_offset
        return [(base + delta, key, value) for delta, key, value in zip(deltas, keys, values, strict=True)]

    def compact(self, keys_max, tombstones_below=0):
        dirty = self.log.plan_read(self.clean_below, self.log.log_end_offset, 1000)
        rest = WALL_MS, tombstones_below, AbortedRanges(), None, keys_max, OPEN_LIMITS
        run = cleaner.Cleaner(cleaner.PassPlan(0, self.segments, dirty, *rest))
        segments = list(filter(None, run.steps(self.rig.storage)))
        assert segments[-1].row.end_offset == run.result.offset == dirty.limit_offset
        self.segments = [self.propose(EntryKind.SEGMENT, segment.payload).index for segment in segments]
        self.clean_below, rows = run.result.offset, []
        for index in self.segments:
            for _, entry in unpack_segment(self.log.entries(index, index, 0)[0]):
                records = open_batch(batch := entry_to_wire(entry), OPEN_LIMITS)
                rows += zip(offsets_of(batch, OPEN_LIMITS), records.keys, records.values, strict=True)
        return rows


@pytest.mark.slow
@pytest.mark.sweep(quick=6)
@pytest.mark.parametrize("keys_max", [1, 20, 1000])
@pytest.mark.parametrize("seed", range(8))
def test_exactly_the_latest_records_stay_of_batches_with_gaps(seed, keys_max):
    rng, partition, rows = random.Random(seed), Partition(), []
    keys = [b"", *[None] * (seed % 2), *(rng.randbytes(rng.choice((2, 40))) for _ in range(rng.choice((10, 200))))]
    for _ in range(3):
        for _ in range(40):
            count = rng.randint(1, 6)
            span = count + rng.choice((0, 1, 30))
            deltas = sorted(rng.sample(range(span), count))
            rows += partition.append(rng.choices(keys, k=count), rng.choices((b"v", None), k=count), deltas, span)
        rows = sorted({row[0] if row[1] is None else row[1]: row for row in rows}.values())
        assert partition.compact(keys_max) == rows
    live = [row for row in rows[:-1] if row[1] is None or row[2] is not None]
    assert partition.compact(keys_max, tombstones_below=partition.clean_below - 1) == [*live, rows[-1]]


def test_with_a_hundred_maps_of_keys_a_batch_is_decoded_twice_and_a_key_spilled_once(monkeypatch):
    partition, scratch = Partition(), io.BytesIO()
    scratch.close = Mock()
    monkeypatch.setattr(partition.rig.storage, "scratch_file", lambda: scratch)
    monkeypatch.setattr(cleaner, "open_batch", decode := Mock(wraps=open_batch))
    for first in range(0, 5000, 50):
        partition.append([b"%d" % key for key in range(first, first + 50)], [b"v"] * 50, range(50), 50)
    assert len(partition.compact(keys_max=50)) == 5000
    assert decode.call_count <= 2 * 100 + 1
    assert 0 < len(scratch.getvalue()) <= 32 * 5000
    scratch.close.assert_called_once()


def test_a_damaged_scratch_file_fails_the_pass():
    scratch = io.BytesIO()
    steps = superseded.Superseded(1).find([[b"a", b"b", b"b"], None], scratch)
    next(steps)
    scratch.getbuffer()[24] ^= 1
    with pytest.raises(OSError, match="damaged"):
        list(steps)
