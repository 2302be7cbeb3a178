"""Writes keyed records, and compacts them."""

import pytest

from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.node.broker.cleanup import compaction
from quorumlog.node.compaction import segments
from quorumlog.node.replica import snapshots
from quorumlog.node.storage.log import raft_log
from quorumlog.node.transactions.markers import make_marker
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import encode_columns, header_for, header_of, pack_stored, seal
from quorumlog.proto.internal_pb2 import TransactionControl
from quorumlog.raft import EntryKind
from tests.simulation.scenes import acked, answer, fetch, fetched, leader, produce, replica_of

EAGER = {"cleanup.policy": "compact", "segment.ms": "1", "min.cleanable.dirty.ratio": "0"}
"""The settings of a topic that is compacted as soon as possible."""
VALUE = b"v" * 50
ROWS_PER_FETCH = 2


@pytest.fixture(autouse=True)
def small_segments(monkeypatch):
    """Short logs get snapshots, several segments, and passes of many steps."""
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", 300)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 2)
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 400)
    monkeypatch.setattr(segments, "BATCH_BYTES", 100)
    monkeypatch.setattr(segments, "COPY_BYTES_MIN", 150)
    monkeypatch.setattr(compaction, "READ_BYTES", 500)


def keyed(keys, value=VALUE, **header):
    """A batch with a record for each key. `header` has fields of the batch's header."""
    payload = encode_columns([value] * len(keys), [None if key is None else key.encode() for key in keys])
    return seal(header_for(len(keys), first_timestamp_ms=1, **header), payload)


def put(world, *batches, value=VALUE, **header):
    """Write batches to `t`. Each is a string with a letter for each key."""
    for keys in batches:
        acked(world, produce(leader(world), keyed(keys, value, **header)))


def call(node, method, request):
    """Start a request to the node's `ClientApi`. Its response will be appended to the list returned."""
    results = []
    getattr(node.api, method)(CALLER, request, results.append)
    node.pump()
    return results


def alter(world, configs):
    assert not answer(world, call(leader(world), "alter_topic", pb.AlterTopicRequest(name="t", set=configs))).error.code


def compaction_state(world):
    return replica_of(leader(world)).partition.compaction


def wait_for_compaction(world, offset=None):
    """Wait until `t` is compacted up to `offset`, or up to its high watermark."""
    end = offset or replica_of(leader(world)).high_watermark
    world.run_until(lambda: compaction_state(world).offset == end, 20, f"compaction does not reach {end}")
    world.run(0.5)


def rows_on(world, node, offset=0):
    """All rows that a node serves from `offset` on.

    It keeps only ROWS_PER_FETCH of each fetch, so that fetches start inside batches. Each fetch names the leader epoch
    of the row before it, as a consumer's does.
    """
    rows = []
    while True:
        epoch = rows[-1].leader_epoch if rows else None
        part = fetched(world, fetch(node, rows[-1].offset + 1 if rows else offset, epoch=epoch, any_replica=True))
        assert not part.HasField("error"), part.error
        if not part.rows.records:
            return rows
        rows += part.rows.records[:ROWS_PER_FETCH]


def offsets_on_all_replicas(world, start=0):
    """The offsets that are left from `start` on. All three nodes must return the same rows."""
    first, *rest = (rows_on(world, node, start) for node in world.nodes.values())
    assert rest == [first, first]
    return [row.offset for row in first]


def append_transaction_control(world, action, producer_id):
    """Append BEGIN (a command without an offset), or a COMMIT or ABORT marker (one offset), with no coordinator."""
    node = leader(world)
    command = TransactionControl(action=action, transactional_id=str(producer_id), producer_id=producer_id, serial=1)
    if action == "BEGIN":
        kind = EntryKind.COMMAND
        payload = command.SerializeToString()
        offset_count = 0
    else:
        marker = make_marker(command)
        kind = EntryKind.RECORDS
        payload = pack_stored(header_of(marker), marker.payload)
        offset_count = 1
    results = []
    replica_of(node).propose(kind, payload, count=offset_count, wall_ms=0, reply=results.append)
    node.broker.multi.touch(replica_of(node))
    answer(world, results)
