"""Lookups by key, against a model. The full simulator checks them too, under its faults."""

import random

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.world import Pace
from quorumlog.core.key_places import Latest, newest
from quorumlog.node.broker.controller import reassignment
from quorumlog.node.broker.lookup import index, request
from quorumlog.node.compaction import key_index
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import IndexRow, index_prefix
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import TRANSACTIONAL, encode_columns, header_for, seal
from quorumlog.proto.murmur2 import partition_for_key
from tests.simulation.helpers.bugs import bug, failures, recovers
from tests.simulation.helpers.compaction import (
    EAGER,
    alter,
    append_transaction_control,
    call,
    compaction_state,
    put,
    small_segments,  # noqa: F401
)
from tests.simulation.helpers.moving import reassign
from tests.simulation.helpers.recovering import recovered
from tests.simulation.helpers.security import change_security
from tests.simulation.permission_scene import ANN, DENY, ROLES
from tests.simulation.scenes import (
    acked,
    answer,
    find_replica,
    isolate,
    leader,
    others,
    produce,
    replica_of,
    restart,
    with_topic,
)

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

KEYS = "abcdefghijklmnop"
LAZY = {"cleanup.policy": "compact"}


@pytest.fixture(autouse=True)
def small_steps(monkeypatch):
    monkeypatch.setattr(key_index, "STEP_RECORDS", 3)
    monkeypatch.setattr(key_index, "COPY_BYTES_MAX", 40)
    monkeypatch.setattr(index, "INLINE_RECORDS", 2)


def ask(node, keys, caller=CALLER, **options):
    node.api.lookup(caller, pb.LookupRequest(topic="t", keys=map(str.encode, keys), **options), (answers := []).append)
    node.pump()
    return answers


def look_up(world, keys=KEYS):
    for _ in range(20):
        if not (response := answer(world, ask(leader(world), keys))).error.retriable:
            break
        world.run(0.1)
    assert not response.error.code, response.error
    return {key: row.value for key, row in zip(keys, response.records, strict=True) if row.offset >= 0}


def storage_of(node):
    return node.opened.storage


def rows_of(node):
    prefix = index_prefix(replica_of(node).group_id, IndexRow.KEY)
    return [key for key in storage_of(node).keys(Family.INDEX) if key.startswith(prefix)]


def all_hold(world, count):
    world.run_until(lambda: all(len(rows_of(one)) == count for one in world.nodes.values()), 30, f"not {count} rows")


def lead(world, node):
    """Make it the leader, once it has caught up."""
    for _ in range(100):
        if (current := leader(world)) is node:
            return
        if (own := find_replica(node)) is not None and own.counting and node.node_id in replica_of(current).voters:
            current.broker.context.leaders.transfer(replica_of(current), node.node_id)
            current.pump()
        world.run(0.3)
    raise AssertionError("it does not become the leader")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(6))
def test_lookups_follow_a_model_through_transactions_deletions_and_lost_nodes(seed):
    (world, _), rng = with_topic(seed, configs=EAGER | {"delete.retention.ms": "200"}), random.Random(seed)
    Admission(world)
    model = {}

    def write(**header):
        keys, offset = rng.choices(KEYS, k=rng.randint(1, 5)), replica_of(leader(world)).high_watermark
        put(world, keys, value=(value := rng.choice([None, b"", rng.randbytes(5), rng.randbytes(80)])), **header)
        return {key: (offset + position, value) for position, key in enumerate(keys)}

    def check():
        live = {key: value for key, (_, value) in model.items() if value is not None}
        assert look_up(world) == live
        return live

    events = ["COMMIT", "ABORT", "delete", "restart", "absence", "wipe"] * 2
    for number, event in enumerate(rng.sample(events, len(events)), 1):
        if event in ("COMMIT", "ABORT"):
            append_transaction_control(world, "BEGIN", number)
            inside, behind = write(flags=TRANSACTIONAL, producer_id=number), write()
            check()
            append_transaction_control(world, event, number)
            model |= (inside if event == "COMMIT" else {}) | behind
        elif event == "delete":
            start = max(0, replica_of(leader(world)).high_watermark - rng.randrange(12))
            deletion = pb.DeleteRecordsRequest(topic="t", before_offset=start)
            assert not answer(world, call(leader(world), "delete_records", deletion)).error.code
            model = {key: row for key, row in model.items() if row[0] >= start}
        elif event == "restart":
            restart(world, leader(world))
        else:
            (away := leader(world)).crash()
            if event == "wipe":
                away.lose_disk()
            for _ in range(4):
                model |= write()
                world.run(0.3)
            away.start()
            lead(world, away)
        for _ in range(3):
            check()
            model |= write()
    all_hold(world, len(check()))
    assert compaction_state(world).tombstones_removed_below


@pytest.mark.main_path
def test_an_index_exists_only_while_it_is_used_and_its_records_do(monkeypatch):
    world, _ = with_topic(configs=LAZY)
    put(world, "abcd", value=b"1")
    world.run(2)
    all_hold(world, 0)
    assert look_up(world, "ax") == {"a": b"1"}
    all_hold(world, 4)
    alter(world, {"cleanup.policy": "delete"})
    assert answer(world, ask(leader(world), "a")).error.code == pb.INVALID_REQUEST
    all_hold(world, 0)
    alter(world, LAZY)
    all_hold(world, 4)
    with monkeypatch.context() as patch:
        patch.setattr(index, "UNUSED_MS", 1000)
        patch.setattr(request, "RECORD_USE_MS", 500)
        put(world, "e")
        all_hold(world, 0)
        assert len(look_up(world)) == 5
    all_hold(world, 5)
    alter(world, {"cleanup.policy": "compact,delete", "retention.ms": "1"})
    all_hold(world, 0)
    assert look_up(world) == {}


def test_a_leader_that_is_cut_off_gives_no_old_value():
    world, _ = with_topic(configs=LAZY)
    put(world, "a")
    look_up(world)
    waiting = ask(old := leader(world), "a", max_wait_ms=30_000, known_offsets=[0])
    world.run(0.1)
    isolate(world, old)
    assert [answer(world, one).error.code for one in (ask(old, "a"), waiting)] == [pb.NOT_LEADER] * 2


def test_a_wait_ends_with_its_own_key_its_time_its_permission_or_its_topic():
    world, _ = with_topic(configs=LAZY)
    change_security(world, {"acls": ROLES})
    put(world, "a")
    node, wait = leader(world), {"max_wait_ms": 30_000, "known_offsets": [0, -1]}
    deleted, denied = ask(node, "ab", **wait), ask(node, "ab", ANN, **wait)
    short, last = (ask(node, "x", max_wait_ms=ms, known_offsets=[-1]) for ms in (500, 30_000))
    put(world, "c")
    assert not short
    assert answer(world, short).records[0].offset == -1
    change_security(world, {"acls": DENY})
    assert not deleted
    put(world, "a", value=None)
    assert [row.offset for row in answer(world, deleted, 0.1).records] == [-1, -1]
    assert answer(world, denied).error.code == pb.NOT_AUTHORIZED
    watchers = node.broker.parts.indexer.index_of(replica_of(node)).watchers
    call(node, "delete_topic", pb.DeleteTopicRequest(name="t"))
    assert answer(world, last, 1).error.code
    assert not watchers


@pytest.mark.sweep(quick=0)
def test_a_bug_costs_only_the_index_which_then_notices_the_tombstone_that_it_missed():
    world, _ = with_topic(configs=EAGER | {"delete.retention.ms": "1"})
    put(world, "ab")
    look_up(world)
    all_hold(world, 2)
    with bug(key_index.Step, "add"):
        put(world, "a", value=None)
        put(world, "c")
        world.run_until(lambda: compaction_state(world).tombstones_removed_below > 2, 10, "the tombstone stays")
        assert answer(world, ask(leader(world), "a")).error.code == pb.NOT_YET_AVAILABLE
        assert failures(world)
    recovers(world)
    assert set(look_up(world)) == {"b", "c"}


def test_a_damaged_index_is_built_again():
    world, _ = with_topic(configs=LAZY)
    put(world, KEYS, value=b"1")
    before = look_up(world)
    storage_of(leader(world)).corrupt(Family.INDEX, rows_of(leader(world))[:2])
    assert look_up(world) == before


def test_a_value_that_an_unsafe_recovery_dropped_is_not_found():
    world, _ = with_topic(configs=LAZY)
    put(world, "a", value=b"kept")
    look_up(world)
    world.run(1)
    survivor, third = others(world, first := leader(world))
    survivor.crash()
    put(world, "b", value=b"lost")
    assert "b" in look_up(world)
    storage_of(first).sync()
    first.crash()
    third.crash()
    survivor.start()
    world.run(3)
    recovered(world, survivor, "t")
    put(world, "c", value=b"new")
    first.start()
    third.start()
    lead(world, first)
    assert look_up(world) == {"a": b"kept", "c": b"new"}


@pytest.mark.sweep(quick=0)
def test_leadership_stays_with_a_replica_that_has_the_index(monkeypatch):
    world, _ = with_topic(configs=LAZY, pace=Pace())
    Admission(world)
    put(world, *[KEYS] * 3, value=b"1")
    expected, preferred = look_up(world), leader(world)
    plan_step, slow = index.KeyIndex._plan_step, {preferred.node_id}
    monkeypatch.setattr(
        index.KeyIndex, "_plan_step", lambda self, *at: None if self.replica.node_id in slow else plan_step(self, *at)
    )
    preferred.crash()
    preferred.lose_disk()
    preferred.start()
    world.run_until(lambda: preferred.node_id in replica_of(leader(world)).voters and find_replica(preferred), 60, "")
    for _ in range(15):
        world.run(1)
        assert look_up(world) == expected
    transfer = pb.TransferLeadershipRequest(topic="t", to_node_id=preferred.node_id)
    assert answer(world, call(leader(world), "transfer_leadership", transfer)).error.retriable

    (current := leader(world)).broker.context.leaders.transfer(replica_of(current), preferred.node_id)  # an election
    current.pump()
    world.run_until(lambda: replica_of(preferred).leads, 5, "it does not win")
    world.run(0.5)
    assert look_up(world) == expected

    slow.clear()
    world.run(3)
    assert not answer(world, call(leader(world), "transfer_leadership", transfer)).error.code


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("finishes", [True, False])
def test_a_move_of_the_only_replica_waits_for_the_new_index_but_not_forever(monkeypatch, finishes):
    world, _ = with_topic(configs=LAZY, pace=Pace())
    old, new = leader(world), others(world, leader(world))[0]
    put(world, *[KEYS] * 3, value=b"1")
    world.run(6)  # until the cluster knows that the partition has begun
    reassign(world, [old.node_id])
    world.run_until(lambda: not find_replica(new), 30, "the other replicas stay")
    expected, plan_step, slow = look_up(world), index.KeyIndex._plan_step, {new.node_id}
    monkeypatch.setattr(
        index.KeyIndex, "_plan_step", lambda self, *at: None if self.replica.node_id in slow else plan_step(self, *at)
    )
    world.run(2)
    reassign(world, [new.node_id])
    for _ in range(10):
        world.run(1)
        assert (leader(world), look_up(world)) == (old, expected)

    if not finishes:
        monkeypatch.setattr(reassignment, "INDEX_WAIT_SECONDS", 12)
        world.run_until(lambda: replica_of(new).leads, 10, "the move still waits")
    slow.clear()
    world.run_until(lambda: not find_replica(old), 30, "the move does not end")
    assert (leader(world), look_up(world)) == (new, expected)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seed", range(6))
def test_the_newest_record_of_any_partition_counts(seed):
    """The index begins with one partition, so it must be replaced. Compaction and its sweeps run meanwhile."""
    (world, topic_id), rng = with_topic(seed, configs=EAGER | {"delete.retention.ms": "20000"}), random.Random(seed)
    model, count = {}, 1

    def read(partition):
        for _ in range(50):
            if not (response := answer(world, ask(leader(world, partition), KEYS, partition=partition))).error.code:
                break
            world.run(0.1)
        times_ms = response.appended_ms or [0] * len(KEYS)
        return {
            key: Latest(row if row.offset >= 0 else None, time_ms)
            for key, row, time_ms in zip(KEYS, response.records, times_ms, strict=True)
        }, response.only_own_keys

    def write(key, partition, value):
        now_ms = leader(world, partition).broker.context.clock.wall_ms()
        batch = seal(header_for(1, first_timestamp_ms=now_ms), encode_columns([value], [key.encode()]))
        acked(world, produce(leader(world, partition), batch, partition=partition))
        model[key] = value
        world.run(0.1)  # more than the nodes' clocks differ

    def check():
        found = newest(KEYS, {partition: read(partition)[0] for partition in range(count)})
        assert {key: row and row.value for key, row in found.items()} == {key: model.get(key) for key in KEYS}

    for key in KEYS:
        write(key, 0, b"first")
    check()
    growth = pb.AddPartitionsRequest(name="t", topic_id=topic_id, total=(count := 3))
    assert not answer(world, call(leader(world), "add_partitions", growth)).error.code
    for step in range(30):
        key = rng.choice(KEYS)
        write(key, rng.choice([0, partition_for_key(key.encode(), count)]), rng.choice([None, rng.randbytes(60)]))
        if step == 20:
            restart(world, leader(world))
        if step > 10:
            check()
        else:
            world.run(0.5)
    assert [read(partition)[1] for partition in range(count)] == [False, True, True]

    for key in KEYS:
        write(key, partition_for_key(key.encode(), count), None)  # or the next tombstone would stay to hide its value
        write(key, 0, None)
    alter(world, {"delete.retention.ms": "1"})
    put(world, "z")
    all_hold(world, 1)
