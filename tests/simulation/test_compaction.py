"""Compaction with everything else that shares a partition's log, and conditional appends across failovers."""

import random

import pytest

from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.node.broker.cleanup import compaction
from quorumlog.node.compaction import superseded
from quorumlog.node.metadata.configs import validate_configs
from quorumlog.node.storage.kv.interface import Family, WriteBatch
from quorumlog.node.storage.kv.keys import log_key, state_key
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import TRANSACTIONAL
from tests.simulation.helpers import queues
from tests.simulation.helpers.compaction import (
    EAGER,
    VALUE,
    alter,
    append_transaction_control,
    call,
    compaction_state,
    keyed,
    offsets_on_all_replicas,
    put,
    rows_on,
    small_segments,  # noqa: F401
    wait_for_compaction,
)
from tests.simulation.scenes import (
    acked,
    answer,
    fetch,
    fetched,
    founded,
    isolate,
    leader,
    others,
    replica_of,
    restart,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("seed", "keys_max"), [(1, 1), (2, 7), (3, 1000)])
def test_exactly_the_latest_records_stay_whatever_the_size_of_the_key_map(seed, keys_max):
    stamped = {"message.timestamp.type": "LogAppendTime"} if seed == 2 else {}
    (world, _), rng, written = with_topic(seed, configs=stamped), random.Random(seed), []
    for node in world.nodes.values():
        node.broker.parts.compactor.keys_max = keys_max
    for keys in ([None, ""], ["", "x" * 32, "x" * 33]):
        for _ in range(25):
            put(world, rng.choices([*keys, *"abcdefghijklmnop"], k=rng.randint(1, 4)), value=rng.choice([VALUE, None]))
        written += rows_on(world, leader(world), len(written))
        alter(world, EAGER)
        wait_for_compaction(world)
        latest = {row.key if row.HasField("key") else row.offset: row for row in written}
        assert rows_on(world, leader(world)) == [written[offset] for offset in offsets_on_all_replicas(world)]
        assert offsets_on_all_replicas(world) == sorted(row.offset for row in latest.values())
        alter(world, {"cleanup.policy": "delete"})
    assert all(replica_of(node).log.first_offset > len(written) - 20 for node in world.nodes.values())


def test_the_minimum_lag_and_the_dirty_ratio_delay_a_pass_and_the_maximum_lag_forces_one():
    lags = {"min.compaction.lag.ms": "2s", "max.compaction.lag.ms": "5s", "retention.ms": "1"}
    world, _ = with_topic(configs=EAGER | lags | {"min.cleanable.dirty.ratio": "0.9"})
    put(world, "aabcdefg")
    world.run(1.5)
    put(world, "b")
    assert compaction_state(world).passes == 0
    world.run(4.0)
    assert offsets_on_all_replicas(world) == [*range(1, 9)]
    wait_for_compaction(world)
    assert offsets_on_all_replicas(world) == [1, *range(3, 9)]


@pytest.mark.main_path
def test_a_tombstone_goes_after_its_delay_also_on_a_replica_that_never_saw_it():
    world, _ = with_topic(configs=EAGER | {"delete.retention.ms": "4s"})
    put(world, "abcd")
    restart(world, leader(world))  # so that b, c and d have an epoch from before the snapshot
    wait_for_compaction(world)
    (away := others(world, leader(world))[0]).crash()
    put(world, "a", value=None)
    for _ in range(2):
        put(world, *"eeeee")
        wait_for_compaction(world)
    assert [row.offset for row in rows_on(world, leader(world))] == [1, 2, 3, 4, 14]
    world.run(5.0)
    assert replica_of(leader(world)).log.first_offset > 5
    away.start()
    world.run(3.0)
    assert offsets_on_all_replicas(world) == [1, 2, 3, 14]
    passes = compaction_state(world).passes
    world.run(5.0)
    assert compaction_state(world).passes == passes


@pytest.mark.sweep(quick=0)
def test_a_replica_with_a_snapshot_but_no_segments_refuses_readers_and_warns_a_recovery():
    world, _ = with_topic(configs=EAGER)
    put(world, "abcd")
    wait_for_compaction(world)
    (away := others(world, leader(world))[0]).crash()
    put(world, *"eeeeeeee")
    world.run(5.0)
    away.start()
    world.run_until(lambda: replica_of(away).log.first_offset > 4, 10, "no snapshot")
    isolate(world, away)
    world.run(3.0)
    assert fetched(world, fetch(away, 0, any_replica=True)).error.code == pb.NOT_YET_AVAILABLE
    assert replica_of(away).log_start_offset > 4
    away.broker.parts.recovery.recover(pb.RecoverRequest(topic="t"), (told := []).append)
    assert (told[0].error.message, told[0].first_offset_in_doubt) == ("", 0)


@pytest.mark.parametrize("event", ["restart", "policy", "delete_records", "queue"])
def test_what_happens_in_the_middle_of_a_pass(event):
    world, _ = with_topic()
    put(world, *"abcdefghijklmnopqrst" * 2)
    world.faults.sync_min = world.faults.sync_max = 0.03
    alter(world, EAGER)
    world.run_until(lambda: compaction_state(world).copied_bytes(0, 40) > 0, 10, "no pass")
    node, start = leader(world), 0
    assert [0.5 <= one.compaction.progress < 1 for one in node.broker.parts.reporting.status().replicas].count(
        True
    ) == 1
    if event == "restart":
        restart(world, node)
    elif event == "policy":
        alter(world, {"cleanup.policy": "delete"})
    elif event == "queue":
        queues.with_queue(world, topic="t")
    else:
        call(node, "delete_records", pb.DeleteRecordsRequest(topic="t", before_offset=(start := 25)))
    world.run(6.0)
    assert offsets_on_all_replicas(world, start) == [*range(20 if event == "restart" else start, 40)]
    assert replica_of(leader(world)).log_start_offset == start


def test_a_damaged_segment_is_repaired():
    world, _ = with_topic(configs=EAGER)
    put(world, *"abcabc")
    wait_for_compaction(world)
    node = leader(world)
    node.storage.damage(
        Family.LOG, log_key(replica_of(node).group_id, compaction_state(world).segments[0].index), b"garbage"
    )
    put(world, "a")
    world.run(4.0)
    assert offsets_on_all_replicas(world) == [4, 5, 6]


def test_a_sole_replica_that_lost_its_snapshots_keeps_the_compacted_records():
    create_topic(world := founded(), "t", 1, EAGER, replicas=1)
    put(world, *"abbbbbbbbb")
    wait_for_compaction(world)
    replica, damage = replica_of(node := leader(world)), WriteBatch()
    assert replica.log.first_offset > 0
    damage.delete_range(Family.STATE, state_key(replica.group_id, 0), state_key(replica.group_id, 1000))
    node.storage.write(damage)
    alter(world, {"cleanup.policy": "delete"})  # syncs it
    restart(world, node)
    world.run(2.0)
    assert [row.offset for row in rows_on(world, leader(world))] == [0, 9]


def test_with_delete_old_keys_expire_although_they_are_copied_again_and_again():
    world, _ = with_topic(configs=EAGER | {"cleanup.policy": "compact,delete", "retention.ms": "4s"})
    for keys in "axxbxx":
        put(world, keys)
        world.run(1.0)
    assert replica_of(leader(world)).log_start_offset == 1
    assert offsets_on_all_replicas(world, 1) == [3, 5]


@pytest.mark.sweep(quick=0)
def test_retention_bytes_counts_neither_replaced_records_nor_old_copies():
    limits = {"cleanup.policy": "compact,delete", "retention.bytes": "1000", "max.message.bytes": "900"}
    world, _ = with_topic(configs=EAGER | limits)
    for keys in ("abcd", *"xxxxxx"):
        put(world, keys)
        wait_for_compaction(world)
    assert offsets_on_all_replicas(world) == [0, 1, 2, 3, 9]
    put(world, "efghijkl", "mnopq", "rstuv")
    wait_for_compaction(world)
    assert 0 < replica_of(leader(world)).log_start_offset <= 18


def test_a_queue_holds_compaction_back_and_a_new_one_skips_the_gaps():
    world, _ = with_topic(configs=EAGER)
    put(world, "abbbbc", "c")
    wait_for_compaction(world)
    queues.with_queue(world, topic="t")
    put(world, *"aaa")
    queues.work(world, worker := queues.Worker(world, 1, prefetch=10), seconds=1.0)
    assert [job.offset for job in worker.jobs] == offsets_on_all_replicas(world) == [0, 4, 6, 7, 8, 9]
    for job in worker.jobs:
        if job.offset != 8:
            job.ack()
    queues.work(world, worker, seconds=1.0)
    assert offsets_on_all_replicas(world) == [4, 6, 7, 8, 9]


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("holder", ["lag", "queue"])
def test_old_copies_do_not_pile_up_among_records_that_cannot_be_compacted_yet(holder):
    world, _ = with_topic(configs=EAGER | {"min.compaction.lag.ms": "5s" if holder == "lag" else "0"})
    worker = queues.Worker(world, 1, prefetch=100)
    if holder == "queue":
        queues.with_queue(world, topic="t")
    for number in range(40):
        put(world, "a")
        queues.work(world, worker, seconds=0.24)
        if worker.jobs and number >= 20:
            worker.jobs.pop(0).ack()
    assert 0 < compaction_state(world).copied_bytes(0, 40) < 8 * compaction_state(world).size_bytes


def test_a_delayed_record_outlives_the_compacted_prefix():
    world, _ = with_topic(configs=EAGER)
    delayed = pb.PartitionBatch(topic="t", delayed=pb.DelayedBatch(batch=keyed("a", b"late"), delay_ms=[4000]))
    acked(world, call(leader(world), "produce", pb.ProduceRequest(batches=[delayed])))
    put(world, *"aaaaaaaa")
    world.run(2.0)
    assert replica_of(leader(world)).log.first_offset > 0
    for node in world.nodes.values():
        restart(world, node)
    wait_for_compaction(world, 9)
    assert [row.value for row in rows_on(world, leader(world))] == [b"late"]


def test_the_scratch_file_does_not_fill_the_disk(monkeypatch):
    monkeypatch.setattr(superseded, "BLOCK_BYTES", 32)
    monkeypatch.setattr(compaction, "FAILURE_RETRY_SECONDS", 2)
    world, _ = with_topic()
    broker = leader(world).broker
    broker.parts.compactor.keys_max = 1
    broker.gate.disk_free_bytes = broker.context.config.disk_free_bytes_min + 100
    put(world, "abcd", "abcd")
    alter(world, EAGER)
    world.run(1.5)
    assert any("scratch file" in one.compaction.problem for one in broker.parts.reporting.status().replicas)
    broker.gate.disk_free_bytes += 10_000
    wait_for_compaction(world)
    assert offsets_on_all_replicas(world) == [4, 5, 6, 7]


def test_open_and_aborted_transactions_replace_nothing():
    world, _ = with_topic(configs=EAGER)
    put(world, "ab")
    for producer_id, key in ((1, "a"), (2, "b")):
        append_transaction_control(world, "BEGIN", producer_id)
        put(world, key, flags=TRANSACTIONAL, producer_id=producer_id)
    append_transaction_control(world, "COMMIT", 2)
    put(world, "a", flags=TRANSACTIONAL, producer_id=1, base_sequence=1)
    world.run(1.0)
    assert (compaction_state(world).offset, offsets_on_all_replicas(world)) == (2, [0, 1])
    append_transaction_control(world, "ABORT", 1)
    wait_for_compaction(world, 4)
    assert offsets_on_all_replicas(world) == [0, 3]
    put(world, "c")
    wait_for_compaction(world)
    assert offsets_on_all_replicas(world) == [0, 3, 7]
    assert not replica_of(leader(world)).partition.transactions.aborted.bounds


def test_configs_are_checked():
    assert '"compact,delete"' in validate_configs({"cleanup.policy": "compacted"}).hint
    assert "larger" in validate_configs(EAGER | {"min.compaction.lag.ms": "2", "max.compaction.lag.ms": "1"}).message


def append(node, expected_offset, producer_id):
    data = pb.ConditionalBatch(batch=keyed("a", producer_id=producer_id), expected_offset=expected_offset)
    return call(node, "produce", pb.ProduceRequest(batches=[pb.PartitionBatch(topic="t", conditional=data)]))


def test_one_conditional_append_wins_and_its_retry_is_a_duplicate():
    world, _ = with_topic()
    first, second = append(leader(world), 0, 1), append(leader(world), 0, 2)
    error = answer(world, second).error
    assert (error.code, error.outcome, error.log_end_offset) == (pb.OFFSET_CONFLICT, pb.NOT_APPENDED, 1)
    assert acked(world, first).base_offset == 0
    restart(world, leader(world))
    assert acked(world, append(leader(world), 0, 1)).duplicate


def test_a_deposed_leader_reports_no_conflict():
    world, _ = with_topic()
    isolate(world, node := leader(world))
    append(node, 0, 1)
    for results in (append(node, 0, 2), append(node, 5, 3)):
        assert answer(world, results).error.retriable
