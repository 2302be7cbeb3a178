"""Slow partitions expire on time and drop their entries, and what that costs in reads and writes."""

from unittest.mock import Mock

import pytest

from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import all_groups_range
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.rows import rows_to_batch
from tests.node.broker.lone_broker import LoneBroker, batch, only_replica


def is_stored(node, value):
    return any(value in entry for _, entry in node.storage.scan(Family.LOG, *all_groups_range()))


def delete_records(node, before, topic="t"):
    request = pb.DeleteRecordsRequest(topic=topic, before_offset=before)
    deletion = node.broker.parts.record_deletion.delete(request, keep_compacted=False)
    node.broker.answer(pb.DeleteRecordsResponse, deletion, [].append)
    node.pass_time(0)


def spy(node, *methods):
    spies = [Mock(wraps=getattr(node.storage, name)) for name in methods]
    vars(node.storage).update(zip(methods, spies, strict=True))
    return lambda: sum(one.call_count for one in spies)


@pytest.mark.slow
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("policy", "pause"), [("delete", 1), ("delete", 23), ("compact,delete", 2)])
def test_a_record_is_readable_for_its_retention_and_at_most_15_seconds_more(policy, pause):
    node, times = LoneBroker(tick_seconds=0.5), []
    node.create("t", retention_ms="1d", cleanup_policy=policy, max_compaction_lag_ms="1000")
    replica = only_replica(node)
    for number in range(80 // pause):
        times.append(node.clock.now())
        node.produce("t", rows_to_batch(pb.Rows(records=[pb.Record(key=b"%d" % number, value=b"v")]), 1))
        node.pass_time(pause)
    node.pass_time(20)
    assert bool(replica.partition.compaction.segments) == ("compact" in policy)
    node.clock.advance(times[0] + 86_380 - node.clock.now())
    before = replica.applied
    for _ in range(120):
        node.pass_time(1)
        ages = [node.clock.now() - time - 86_400 for time in times]
        assert sum(age > 15 for age in ages) <= replica.log_start_offset <= sum(age > 0 for age in ages)
    assert replica.applied - before <= min(len(times), 10), "at most one trim in ten seconds"


def test_a_written_log_in_which_nothing_expires_is_not_read():
    node = LoneBroker(scrub_bytes_per_second=0)
    node.create("t")
    node.produce("t", *[batch([b"v"])] * 100)
    node.pass_time(12)
    only_replica(node).log.drop_tail()
    reads = spy(node, "get", "get_many", "scan")
    for _ in range(6):
        node.produce("t", batch([b"v"]))
        node.pass_time(5)
    assert reads() == 0


@pytest.mark.slow
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("kept", [0, 1])
def test_a_few_deleted_records_are_dropped_in_time_without_an_entry_and_then_cost_nothing(kept):
    node = LoneBroker(erase_seconds=90, scrub_bytes_per_second=0)
    node.create("t")
    node.produce("t", *[batch([b"secret"])] * 300, *[batch([b"kept"])] * kept)
    delete_records(node, 300)
    last = only_replica(node).applied
    node.pass_time(8)
    assert is_stored(node, b"secret")
    node.pass_time(22)
    assert (is_stored(node, b"secret"), is_stored(node, b"kept"), only_replica(node).applied) == (False, kept, last)
    node.pass_time(15)
    calls = spy(node, "get", "get_many", "scan", "write")
    node.pass_time(90)
    assert calls() == 0


@pytest.mark.parametrize(("other_bytes", "stays"), [(100_000, False), (400_000, True)])
def test_leftovers_go_at_once_if_they_are_most_of_the_logs(other_bytes, stays):
    node = LoneBroker()
    for topic in ("t", "other"):
        node.create(topic)
    node.produce("other", batch([bytes(other_bytes)]))
    node.produce("t", batch([b"secret" * 50_000]), *[batch([b"kept"])] * 20)
    delete_records(node, 1)
    node.pass_time(20)
    assert (is_stored(node, b"secret"), is_stored(node, b"kept")) == (stays, True)


def test_leftovers_go_once_the_disk_needs_their_space():
    node = LoneBroker(scrub_bytes_per_second=0)
    for topic in ("t", "second", "third"):
        node.create(topic)
        node.produce(topic, *[batch([b"secret" * 100_000])] * 3, *[batch([b"kept" * 150_000])] * 4)
        delete_records(node, 3, topic)
    node.pass_time(20)
    assert is_stored(node, b"secret")
    gate = node.broker.context.gate
    gate.copy_floor_bytes = 1 << 30
    gate.disk_free_bytes = gate.copy_floor_bytes - 1
    node.pass_time(20)
    assert (is_stored(node, b"secret"), is_stored(node, b"kept")) == (False, True)


def test_a_hold_delays_the_cut():
    node = LoneBroker(erase_seconds=10, scrub_bytes_per_second=0)
    node.create("t")
    node.produce("t", batch([b"secret"]))
    node.broker.context.services.trim_limit.append(lambda *_: 0)
    delete_records(node, 1)
    node.pass_time(10)
    assert is_stored(node, b"secret")
    node.broker.context.services.trim_limit.pop()
    node.pass_time(3)
    assert not is_stored(node, b"secret")


@pytest.mark.slow
def test_a_pending_timer_is_copied_out_of_the_way_once():
    node = LoneBroker(erase_seconds=10, scrub_bytes_per_second=0)
    node.create("t")
    delayed = pb.DelayedBatch(batch=batch([b"timer"]), at_ms=[node.clock.wall_ms() + 40_000])
    request = pb.ProduceRequest(batches=[pb.PartitionBatch(topic="t", delayed=delayed)])
    node.broker.parts.producing.produce(request, [].append)
    node.produce("t", batch([b"secret" * 50]))
    delete_records(node, 1)
    node.pass_time(10)
    assert not is_stored(node, b"secret")
    writes = spy(node, "write")
    node.pass_time(20)
    assert writes() == 0
    node.until(lambda: only_replica(node).high_watermark == 2)
