"""A database with Raft groups of several shapes."""

import random
from functools import cache

from quorumlog.node.storage.datadir.repair_flags import mark_whole
from quorumlog.node.storage.datadir.votes import put_hard_state
from quorumlog.node.storage.kv.interface import Family, Storage
from quorumlog.node.storage.kv.keys import NODE_WIDE, MetaRow, meta_key, state_key
from quorumlog.node.storage.log.entry import encode_entry
from quorumlog.node.storage.log.raft_log import StoredRaftLog
from quorumlog.proto import internal_pb2
from quorumlog.proto.batch import header_for, pack_stored
from quorumlog.proto.crc32c import crc32c
from quorumlog.raft.types import Entry, EntryKind, HardState, LogIndex, NodeId, Term

SMALL = 7
"""The id of a Raft group with small entries."""
LARGE = 8
"""One with large entries."""
CUT = 1 << 54
"""One whose log has lost its prefix, up to a snapshot. Ids are so large after a recovery of the metadata group."""
GROUPS = (SMALL, LARGE, CUT)
LAST = 400
"""The last index of each log."""


def term_of(index: int) -> int:
    """The term of an entry after `fill`, which replaces those from 151 on."""
    return 1 if index <= 150 else 4


def replica(group_id: int) -> bytes:
    """The value of the group's REPLICA row."""
    return internal_pb2.ReplicaDescriptor(group_id=group_id, voters=[1]).SerializeToString()


def snapshot_at(index: int, configuration: internal_pb2.GroupConfiguration | None = None) -> bytes:
    return internal_pb2.GroupSnapshot(index=index, term=term_of(index), configuration=configuration).SerializeToString()


def entry(
    group_id: int, index: int, *, term: int | None = None, holds: internal_pb2.GroupConfiguration | None = None
) -> Entry:
    """An entry with one record, or with the configuration `holds`; the offset is the index - 1."""
    term = term or term_of(index)
    if holds is None:
        return _record_entry(group_id, index, term)
    return _encoded(EntryKind.CONFIGURATION, group_id, index, term, holds.SerializeToString())


@cache
def _record_entry(group_id: int, index: int, term: int) -> Entry:
    size_bytes = 6000 if group_id == LARGE else 100
    payload = pack_stored(header_for(1, first_timestamp_ms=index), random.Random(index).randbytes(size_bytes))
    return _encoded(EntryKind.RECORDS, group_id, index, term, payload)


def _encoded(kind: EntryKind, group_id: int, index: int, term: int, payload: bytes) -> Entry:
    data = encode_entry(
        kind,
        group_id,
        index,
        term,
        base_offset=index - 1,
        count=1 if kind is EntryKind.RECORDS else 0,
        append_time_ms=index,
        payload=payload,
        batch_crc=crc32c(payload),
    )
    return Entry(LogIndex(index), Term(term), kind, data)


def fill(storage: Storage, repair_id: bytes) -> None:
    """Logs that have seen a truncation, with replica rows as a node writes them."""
    for group_id in GROUPS:
        log = StoredRaftLog(storage, group_id)
        batch = storage.new_batch()
        batch.put(Family.META, meta_key(group_id, MetaRow.REPLICA), replica(group_id))
        put_hard_state(batch, group_id, HardState(Term(5), NodeId(2)))
        mark_whole(batch, group_id, repair_id)
        log.append(batch, [entry(group_id, index, term=1) for index in range(1, 200)])
        storage.write(batch)
        batch = storage.new_batch()
        log.truncate(batch, LogIndex(151))
        log.append(batch, [entry(group_id, index) for index in range(151, LAST + 1)])
        batch.put(Family.STATE, state_key(group_id, 100), snapshot_at(100))
        batch.put(Family.STATE, state_key(group_id, 300), snapshot_at(300))
        if group_id == CUT:
            log.compact(batch, LogIndex(100))
        storage.write(batch)
    batch = storage.new_batch()
    # A row of the node itself, which holds an index of `__cluster`.
    batch.put(Family.META, meta_key(NODE_WIDE, MetaRow.CREATED_UPTO), (77).to_bytes(8, "big"))
    storage.write(batch)
    storage.sync()
