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
VALUE = b"v" * 50


@pytest.fixture(autouse=True)
def small(monkeypatch):
    """Short logs get snapshots, several segments, and passes of many steps."""
    monkeypatch.setattr(snapshots, "SNAPSHOT_SIZE_BYTES_MIN", 300)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    monkeypatch.setattr(raft_log, "ENTRIES_PER_ROW", 2)
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 400)
    monkeypatch.setattr(segments, "BATCH_BYTES", 100)
    monkeypatch.setattr(segments, "COPY_BYTES_MIN", 150)
    monkeypatch.setattr(compaction, "READ_BYTES", 500)


def keyed(keys, value=VALUE, **header):
    payload = encode_columns([value] * len(keys), [None if key is None else key.encode() for key in keys])
    return seal(header_for(len(keys), first_timestamp_ms=1, **header), payload)


def put(world, *batches, value=VALUE, **header):
    """Each batch is a string with a letter for each key."""
    for keys in batches:
        acked(world, produce(leader(world), keyed(keys, value, **header)))


def call(node, method, request):
    results = []
    getattr(node.api, method)(CALLER, request, results.append)
    node.pump()
    return results


def alter(world, configs):
    assert not answer(world, call(leader(world), "alter_topic", pb.AlterTopicRequest(name="t", set=configs))).error.code


def state(world):
    return replica_of(leader(world)).partition.compaction


def compact(world, offset=None):
    end = offset or replica_of(leader(world)).high_watermark
    world.run_until(lambda: state(world).offset == end, 20, f"compaction does not reach {end}")
    world.run(0.5)


def rows_on(world, node, offset=0):
    """Reads in small steps with the last epoch, as a consumer does."""
    rows = []
    while True:
        epoch = rows[-1].leader_epoch if rows else None
        part = fetched(world, fetch(node, rows[-1].offset + 1 if rows else offset, epoch=epoch, any_replica=True))
        assert not part.HasField("error"), part.error
        if not part.rows.records:
            return rows
        rows += part.rows.records[:2]


def offsets(world, start=0):
    first, *rest = (rows_on(world, node, start) for node in world.nodes.values())
    assert rest == [first, first]
    return [row.offset for row in first]


def control(world, action, producer_id):
    node, results = leader(world), []
    command = TransactionControl(action=action, transactional_id=str(producer_id), producer_id=producer_id, serial=1)
    kind, payload = EntryKind.COMMAND, command.SerializeToString()
    if action != "BEGIN":
        kind, payload = EntryKind.RECORDS, pack_stored(header_of(marker := make_marker(command)), marker.payload)
    replica_of(node).propose(kind, payload, count=int(action != "BEGIN"), wall_ms=0, reply=results.append)
    node.broker.multi.touch(replica_of(node))
    answer(world, results)
