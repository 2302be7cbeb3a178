"""A read by offset finds its entry however uneven the batches are, and reads little else where they are even."""

import random

import pytest

from quorumlog.node.storage.kv.memory import MemoryStorage
from quorumlog.node.storage.log.entry import encode_entry
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.node.storage.log.reads import ReadPlan, read_records
from quorumlog.proto.crc32c import crc32c
from quorumlog.raft.types import Entry, EntryKind


class Counting(MemoryStorage):
    keys_read = 0

    def get_many(self, family, keys):
        self.keys_read += len(keys)
        return super().get_many(family, keys)


@pytest.mark.slow
@pytest.mark.parametrize("counts", [[3], [0, 0, 0, 1, 2, 20]], ids=["even", "uneven"])
def test_every_offset_is_found(counts):
    storage, rng, payload, index_of = Counting(), random.Random(1), bytes(40), []
    log, batch = StoredRaftLog(storage, 1), storage.new_batch()
    for index, count in enumerate(rng.choices(counts, k=300), 1):
        data = encode_entry(EntryKind.RECORDS, 1, index, 1, len(index_of), count, 0, payload, crc32c(payload))
        log.append(batch, [Entry(index, 1, EntryKind.RECORDS, data)])
        index_of += [index] * count
    storage.write(batch)
    for offset, index in enumerate(index_of):
        storage.keys_read = 0
        found = read_records(storage, ReadPlan(1, 1, 300, offset, len(index_of), 450, 0))
        assert [entry.index for entry in found] == sorted(set(index_of[offset:]))[:4]
        if len(counts) == 1 and 64 < index <= 256:  # between two milestones
            assert storage.keys_read == 5
