"""A preview counts what the call then destroys, and never passes what it could not ask for as nothing."""

import random

import pytest

from quorumlog.aio.managing import losses as calls
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import Pace
from quorumlog.proto import client_pb2 as pb
from tests.simulation.consumers import call, change_queue, store
from tests.simulation.helpers import backup, compaction, queues
from tests.simulation.helpers.losses import preview
from tests.simulation.helpers.mirror import append, change, mirrored, sparse
from tests.simulation.helpers.unread import commit, fill, log_start, pass_days
from tests.simulation.scenes import founded, leader, others, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
def test_a_topics_preview_has_every_reader_in_every_partition():
    world, _ = with_topic(partitions=2)
    change_queue(world, pb.CreateQueueRequest(name="q", topic="t"))
    fill(world, 6)
    fill(world, 4, partition=1)
    for partition in 0, 1:
        commit(world, "billing", 3, partition)
        commit(world, "quorumlog-archive-a", 1, partition)
    assert preview(world, calls.delete_topic("t")) == {
        ("records", "t"): 10,
        ("definition", "q"): 1,
        ("jobs", "q"): 10,
        ("unread", "billing"): 4,
        ("unarchived", "quorumlog-archive-a"): 8,
    }
    assert preview(world, calls.delete_records("t", {0: 2})) == {
        ("records", "t"): 2,
        ("jobs", "q"): 2,
        ("unarchived", "quorumlog-archive-a"): 1,
    }


def test_giving_up_a_restore_destroys_nothing():
    world = backup.restoring(1)
    world.run(2)
    assert preview(world, calls.delete_topic("t"), next(iter(world.nodes.values()))) == {}


def test_a_retention_that_is_set_on_a_mirrored_topic_deletes_even_if_the_sources_is_shorter():
    world = mirrored(configs={"retention.ms": "100"}, report={"details": {}})
    append(world, sparse(0, [0, 1, 2]), end_offset=3)
    assert preview(world, calls.alter_topic("t", {"retention.bytes": "1GiB"}, [])) == {}
    assert preview(world, calls.alter_topic("t", {"retention.ms": "200"}, [])) == {("records", "t"): 3}
    compaction.alter(world, {"retention.ms": "200"})
    world.run_until(lambda: log_start(world) == 3, 20, "retention")


def test_resetting_a_mirrored_topics_own_retention_deletes_what_the_source_has_deleted():
    world = mirrored(configs={"retention.ms": "100"}, report={"details": {}})
    compaction.alter(world, {"retention.ms": "-1"})
    append(world, sparse(0, [0, 1, 2]), end_offset=3)
    append(world, end_offset=3, log_start_offset=2)
    assert log_start(world) == 0
    assert preview(world, calls.alter_topic("t", {}, ["retention.ms"])) == {("unknown", "t"): None}
    assert preview(world, calls.alter_topic("t", {"retention.bytes": "-1"}, ["retention.ms"])) == {}

    report = {"details": {"source_starts": [2]}}
    topic_id = leader(world).broker.catalogue.topics["t"].topic_id
    change(world, update={"topics": [{"topic_id": topic_id, "report": report, "contact": True}]})
    reset = calls.alter_topic("t", {}, ["retention.ms"])
    assert preview(world, reset) == {("records", "t"): 2}
    pass_days(world, 1)
    assert preview(world, reset) == {("records", "t"): 2, ("unknown", "t"): None}
    assert not call(world, lambda api: api.alter_topic, reset.alter_topic).error.code
    world.run(1)
    append(world, end_offset=3, log_start_offset=2)
    world.run(1)
    assert log_start(world) == 2


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize(
    ("before", "configs", "reset"),
    [
        ({"retention.ms": "-1"}, {"retention.ms": "15d"}, []),
        ({"retention.ms": "-1"}, {"retention.ms": "40d"}, []),
        ({"retention.ms": "-1"}, {"retention.bytes": "500"}, []),
        ({"retention.ms": "-1"}, {}, ["retention.ms"]),  # the default waits for the group
        ({}, {"retention.ms": "15d"}, []),  # longer than the default, but it no longer waits
        ({"cleanup.policy": "", "retention.ms": "1d"}, {}, ["cleanup.policy"]),
    ],
)
def test_a_retention_deletes_as_many_records_as_its_preview_said(before, configs, reset):
    world, _ = with_topic(configs=before)
    commit(world, "billing", 0)
    for days in 10, 20:
        fill(world, 5)
        pass_days(world, days, seconds=0.5)
    fill(world, 5)
    if before:
        commit(world, "billing", 2)
    request = calls.alter_topic("t", configs, reset)
    rows = preview(world, request)
    assert not call(world, lambda api: api.alter_topic, request.alter_topic).error.code
    world.run(3)
    assert rows.get(("records", "t"), 0) == log_start(world)
    assert rows.get(("unread", "billing"), 0) == max(0, log_start(world) - (2 if before else 0))


def test_a_queues_backlog_hides_nothing_that_a_retention_deletes_once_it_is_settled():
    world, _ = with_topic()
    change_queue(world, pb.CreateQueueRequest(name="q", topic="t"))
    fill(world, 6)
    commit(world, "billing", 2)
    rows = preview(world, calls.alter_topic("t", {"retention.ms": "30"}, []))
    assert rows == {("records", "t"): 6, ("unread", "billing"): 4}


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("before", "configs", "loses"),
    [
        ({"delete.retention.ms": "30d"}, {"delete.retention.ms": "1d"}, True),
        ({"delete.retention.ms": "30d"}, {"delete.retention.ms": "20d"}, False),
        ({"delete.retention.ms": "30d"}, {"delete.retention.ms": "30"}, True),
        ({}, {"delete.retention.ms": "2d"}, True),  # longer than the default, but it no longer waits for the group
        ({"min.compaction.lag.ms": "30d"}, {"min.compaction.lag.ms": "1d"}, True),
        ({"min.compaction.lag.ms": "30d"}, {"min.compaction.lag.ms": "20d"}, False),
    ],
)
def test_a_shorter_period_of_compaction_has_a_preview_only_if_records_go(before, configs, loses):
    world, _ = with_topic(configs=compaction.EAGER | before)
    commit(world, "cache", 0)
    compaction.put(world, "a")
    compaction.put(world, "a", value=None)
    compaction.put(world, "b")
    world.run(3)
    pass_days(world, 10)
    kept = compaction.offsets_on_all_replicas(world)
    request = calls.alter_topic("t", configs, [])
    rows = preview(world, request)
    assert not call(world, lambda api: api.alter_topic, request.alter_topic).error.code
    world.run(3)
    lost = len(kept) - len(compaction.offsets_on_all_replicas(world))
    assert bool(lost) == bool(rows) == loses
    assert lost <= rows.get(("records", "t"), 0) == rows.get(("unread", "cache"), 0)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "changes", [{"ttl": "15d"}, {"ttl": "40d"}, {"max_length": 3, "overflow": "drop-head"}, {"max_length": 3}]
)
def test_a_limit_removes_as_many_jobs_as_its_preview_said(changes):
    world = queues.with_queue(founded(), dead_letters="")
    for days in 10, 20:
        fill(world, 5)
        pass_days(world, days, seconds=0.5)
    request = calls.alter_queue("t", changes)
    rows = preview(world, request)
    change_queue(world, request.alter_queue)
    world.run(2)
    assert rows.get(("jobs", "t"), 0) == 10 - queues.stats(world).ready


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(4))
def test_a_purge_spares_retrying_jobs_also_for_the_next_leader(seed):
    rng = random.Random(seed)
    policy = {"ordered_by_key": bool(seed % 2), "backoff_min_ms": 60_000, "backoff_max_ms": 60_000}
    world = queues.with_queue(founded(seed), **policy)
    for _ in range(30):
        store(world, b"job", key=b"%d" % rng.randrange(6))
    request = pb.ReceiveRequest(source=queues.SOURCE, max_messages=rng.randint(1, 4))
    taken = queues.call(world, leader(world), "receive", request).deliveries
    nacks = [
        pb.Settlement(
            lease=pb.Lease(offset=record.offset, leader_epoch=taken.leader_epoch, serial=taken.first_serial + position),
            action=pb.Settlement.NACK,
        )
        for position, record in enumerate(taken.records)
    ]
    settle = pb.SettleRequest(source=queues.SOURCE, settlements=nacks)
    assert not queues.call(world, leader(world), "settle", settle).refused
    rows = preview(world, calls.purge_queue("t", retrying=True, delayed=False))
    assert rows == {("jobs", "t"): 30 - len(nacks), ("retrying", "t"): len(nacks)}
    purge = pb.QueuePartition(queue="t", spare_retrying=True)
    assert queues.call(world, leader(world), "purge_queue", purge).purged == 30 - len(nacks)
    world.run(0.5)
    assert (queues.stats(world).ready, queues.stats(world).delayed) == (0, len(nacks))
    queues.transfer(world, "t")
    pass_days(world, 1, seconds=3)
    request.max_messages = 30
    again = queues.call(world, leader(world), "receive", request).deliveries
    assert sorted(one.offset for one in again.records) == sorted(one.offset for one in taken.records)


def test_a_leader_that_cannot_be_asked_is_unknown_and_not_nothing():
    world = founded(pace=Pace())
    create_topic(world, "t", 1, replicas=1)
    fill(world, 3)
    asked = others(world, leader(world))[0]
    assert preview(world, calls.delete_topic("t"), asked)["records", "t"] == 3
    leader(world).crash()
    world.run(5)
    assert preview(world, calls.delete_topic("t"), asked) == {("unknown", "t"): None}
    assert preview(world, calls.alter_topic("t", {"retention.ms": "-1"}, []), asked) == {}
