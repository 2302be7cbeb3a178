"""Retention: what readers still find, what is cut, and whose space is given back."""

import pytest

from quorumlog.node.errors import StorageBusy
from quorumlog.node.storage.kv.interface import ChangeKind, Family, WriteBatch
from quorumlog.node.storage.kv.keys import log_key
from quorumlog.node.storage.kv.memory import MemoryStorage
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import LogIndex
from tests.node.broker.lone_broker import LoneBroker, batch, only_replica

MEBI = 1 << 20


@pytest.fixture
def node() -> LoneBroker:
    return LoneBroker()


def fill(node: LoneBroker, batches: int) -> None:
    for _ in range(batches):
        node.produce("t", batch([b"x" * 1_000_000]))


def test_a_partition_keeps_its_size_and_gives_the_space_back_that_it_cut(node: LoneBroker) -> None:
    node.create("t", retention_bytes=str(2 * MEBI))
    fill(node, 16)
    node.pass_time(20)
    replica = only_replica(node)
    assert replica.partition is not None
    assert 10 <= replica.partition.log_start_offset <= 14
    first = replica.log.first_index()
    assert first > 1
    assert (Family.LOG, log_key(replica.group_id, 0), log_key(replica.group_id, first)) in node.reclaimed
    answers: list[pb.FetchResponse] = []
    node.broker.parts.fetching.fetch(pb.FetchRequest(partitions=[pb.FetchPartition(topic="t")]), answers.append)
    node.settle()
    assert answers[0].partitions[0].error.code == pb.OUT_OF_RANGE
    assert answers[0].partitions[0].error.log_start_offset == replica.partition.log_start_offset


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["time", "a shorter retention", "more records"])
def test_an_idle_log_is_trimmed_at_the_next_check(node: LoneBroker, cause: str) -> None:
    node.create("t", retention_ms="3600000", retention_bytes=str(4 * MEBI))
    fill(node, 3)
    node.pass_time(12)
    assert only_replica(node).log_start_offset == 0
    if cause == "time":
        node.clock.advance(3580)
        node.pass_time(8)
    elif cause == "more records":
        fill(node, 5)
    else:
        node.broker.parts.admin.alter_topic(pb.AlterTopicRequest(name="t", set={"retention.ms": "1000"}), [].append)
    node.pass_time(6)
    assert only_replica(node).log_start_offset > 0


def test_records_go_when_they_are_too_old(node: LoneBroker) -> None:
    node.create("t", retention_ms="10000")
    fill(node, 3)
    replica = only_replica(node)
    assert replica.partition is not None
    node.pass_time(5)
    assert replica.partition.log_start_offset == 0
    node.pass_time(12)
    assert replica.partition.log_start_offset == replica.high_watermark == 3


@pytest.mark.slow
def test_without_a_limit_nothing_is_trimmed(node: LoneBroker) -> None:
    node.create("t", retention_ms="-1")
    fill(node, 12)
    node.clock.advance(30 * 24 * 3600)  # past the default retention
    node.pass_time(70)
    replica = only_replica(node)
    assert replica.partition is not None
    assert (replica.partition.log_start_offset, replica.log.first_index()) == (0, 1)


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
def test_an_idle_node_writes_no_trims(node: LoneBroker) -> None:
    node.create("t", retention_bytes=str(2 * MEBI))
    fill(node, 8)
    node.pass_time(60)
    last = only_replica(node).raft.last_index
    node.pass_time(180)
    assert only_replica(node).raft.last_index == last


def test_space_is_asked_back_only_once_its_deletion_is_written(
    node: LoneBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.create("t", retention_bytes=str(2 * MEBI))
    fill(node, 16)
    write, asked_by_then = node.storage.write, list[int]()

    def push_cuts_back(batch: WriteBatch) -> None:
        if any(kind is ChangeKind.DELETE_RANGE for kind, *_ in batch.changes):
            asked_by_then.append(len(node.reclaimed))
            if len(asked_by_then) < 3:
                raise StorageBusy("behind with compaction")
        write(batch)

    monkeypatch.setattr(node.storage, "write", push_cuts_back)
    node.until(lambda: bool(node.reclaimed))
    assert asked_by_then == [0, 0, 0]


def test_the_status_is_told_of_a_log_that_was_cut_across_damage_and_cut_again(node: LoneBroker) -> None:
    node.create("t")
    replica = only_replica(node)

    def write_and_snapshot() -> LogIndex:
        for _ in range(5):
            node.produce("t", batch([bytes(1000)]))
        replica.take_snapshot(node.broker.multi.next_batch)
        node.settle()
        return replica.applied

    snapshots = write_and_snapshot(), write_and_snapshot()
    replica.log.drop_tail()
    assert isinstance(node.storage, MemoryStorage)
    node.storage.damage(Family.LOG, log_key(replica.group_id, 3), b"garbage")
    for upto in snapshots:
        node.broker.parts.retention._trim(
            node.broker.context.leaders.of(replica), replica.log.next_offset_before(LogIndex(upto + 1)), upto
        )
        node.settle()
        assert replica.log.first_index() == upto + 1
    (told,) = (one for one in node.broker.parts.reporting.status().replicas if one.topic == "t")
    assert told.size_bytes < 1000
