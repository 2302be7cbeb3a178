"""Queues whose topic is compacted around their unsettled messages."""

from functools import partial

import pytest

from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.broker.cleanup import compaction
from quorumlog.node.broker.cleanup.held_messages import Thresholds
from quorumlog.node.compaction import queue_cleaner, segments
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.rows import rows_to_batch
from quorumlog.raft import EntryKind
from tests.simulation.helpers.queues import call, with_queue
from tests.simulation.helpers.scheduling import HOUR_MS
from tests.simulation.scenes import acked, founded, leader, produce, replica_of

BULK = b"x" * 2000


@pytest.fixture(autouse=True)
def copies(monkeypatch):
    """Short logs get passes of many steps. Returns the sizes of the proposed segments."""

    def counted(self, run, kind, payload, done):
        if kind is EntryKind.SEGMENT:
            sizes.append(len(payload))
        propose(self, run, kind, payload, done)

    sizes = []
    propose = compaction.Compactor._propose
    monkeypatch.setattr(compaction.Compactor, "_propose", counted)
    monkeypatch.setattr(compaction, "Thresholds", partial(Thresholds, freed_bytes=8000, age_seconds=0))
    monkeypatch.setattr(compaction, "READ_BYTES", 500)
    monkeypatch.setattr(compaction, "HELD_RETRY_SECONDS", 1)
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 400)
    monkeypatch.setattr(queue_cleaner, "BUFFER_BYTES", 600)
    monkeypatch.setattr(queue_cleaner, "STEP_RECORDS", 3)
    return sizes


def queue(seed=1, **policy):
    """A cluster with the queue `t`, whose leases last an hour."""
    return with_queue(founded(seed, make=partial(World, groups_partitions=1)), lease_ms=HOUR_MS, **policy)


def record(value, headers=None, key=None):
    return pb.Record(
        value=value, key=key, headers=[{"name": name, "value": data} for name, data in (headers or {}).items()]
    )


def put(world, *records):
    """Write the records as one batch, and return the offset of the first."""
    return acked(world, produce(leader(world), rows_to_batch(pb.Rows(records=records), 1))).base_offset


def ask(world, method, request):
    """Call the `QueuesApi` of the leader of `t`, and repeat that after retriable errors. It must succeed."""
    for _ in range(50):
        response = call(world, leader(world), method, request)
        if not response.error.retriable:
            break
        world.run(0.1)
    assert not response.error.code, response.error
    return response


def receive(world, count, name="t"):
    request = pb.ReceiveRequest(source={"queue": name}, max_messages=count)
    return ask(world, "receive", request).deliveries


def ack(world, offsets, name="t"):
    term = replica_of(leader(world)).raft.term
    acks = [pb.Settlement(lease={"offset": offset, "leader_epoch": term}) for offset in offsets]
    ask(world, "settle", pb.SettleRequest(source={"queue": name}, settlements=acks))


def peek(world, name="t"):
    return ask(world, "peek_queue", pb.PeekQueueRequest(source={"queue": name}, max_messages=1000)).deliveries.records


def churn(world, count=10, headers=None):
    """Send, receive and ack `count` large messages, so that the log has much that compaction can free."""
    for _ in range(count):
        offset = put(world, record(BULK, headers))
        assert [one.offset for one in receive(world, 1).records] == [offset]
        ack(world, [offset])


def holding(**policy):
    """A cluster whose queue has one message that is delivered and not settled."""
    world = queue(**policy)
    put(world, record(b"held"))
    receive(world, 1)
    return world


def freed(world):
    """Wait until the log of every running node is smaller than six BULK messages."""
    running = [node for node in world.nodes.values() if node.broker]
    world.run_until(lambda: all(replica_of(one).log.size_bytes < 12_000 for one in running), 10, "the log stays")
