"""By default the cluster deletes nothing that a known reader still needs, and all that none does."""

import pytest

from quorumlog.chaos.sim.clients.members import SimMember
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.common.mirrors.holds import hold_group
from quorumlog.node.broker.readers.commits import CommitCalls
from quorumlog.node.metadata.topics import GROUPS_TOPIC
from quorumlog.node.replica.searches import LogSearches
from quorumlog.node.telemetry.metrics import Metric
from quorumlog.proto import client_pb2 as pb
from quorumlog.raft import RawNode
from tests.simulation.consumers import Reader, call
from tests.simulation.helpers import compaction
from tests.simulation.helpers.findings import reported
from tests.simulation.helpers.queues import Worker, transfer, with_queue, work
from tests.simulation.helpers.unread import at_coordinator, commit, delete_group, fill, log_start, pass_days
from tests.simulation.scenes import founded, leader, replica_of, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
def test_a_group_without_members_holds_what_it_has_not_read_and_no_more():
    world, _ = with_topic()
    fill(world, 10)
    commit(world, "billing", 3)
    commit(world, "audit", 6)
    pass_days(world, 8)
    assert log_start(world) == 3
    transfer(world, "t")
    world.run(2)
    assert log_start(world) == 3
    commit(world, "billing", 10)
    world.run(2)
    assert log_start(world) == 6
    delete_group(world, "audit")
    world.run(2)
    assert log_start(world) == 10


def test_a_group_needs_all_of_a_partition_in_which_it_has_no_commit():
    world, _ = with_topic(partitions=2)
    fill(world, 3, partition=0)
    fill(world, 3, partition=1)
    commit(world, "billing", 3, partition=0)
    pass_days(world, 8)
    assert (log_start(world, 0), log_start(world, 1)) == (3, 0)


def delete_offsets(world, group, topic):
    return at_coordinator(world, group, "delete_offsets", pb.DeleteOffsetsRequest(group=group, topic=topic)).error.code


@pytest.mark.sweep(quick=0)
def test_a_group_that_has_moved_to_another_topic_can_give_up_the_old_one_while_it_runs():
    world, _ = with_topic()
    create_topic(world, "new", 1)
    fill(world, 3)
    commit(world, "billing", 1)
    fill(world, 3, topic="new")
    commit(world, "billing", 1, topic="new")
    Reader(world, leader(world), group="packing").opened().close()
    member = SimMember(world, 1, "billing", ["new"], [])
    pass_days(world, 8, seconds=20)
    assert [delete_offsets(world, "billing", topic) for topic in ("new", "typo")] == [
        pb.GROUP_NOT_EMPTY,
        pb.UNKNOWN_GROUP,
    ]
    for group, start in ("packing", 1), ("billing", 3):
        assert delete_offsets(world, group, "t") == pb.OK
        world.run(2)
        assert log_start(world) == start
        assert delete_offsets(world, group, "t") == pb.UNKNOWN_GROUP
    member.leave()
    world.run(1)
    fill(world, 2, topic="new")
    pass_days(world, 16)
    assert log_start(world, topic="new") == 3


def test_a_set_retention_is_an_order_and_a_set_size_does_not_make_the_default_age_one():
    world, _ = with_topic(configs={"retention.bytes": "1000000"})
    fill(world, 10)
    commit(world, "billing", 3)
    pass_days(world, 8)
    assert log_start(world) == 3
    compaction.alter(world, {"retention.bytes": "0"})
    fill(world, 300)
    world.run(2)
    assert 10 < log_start(world) < 310
    compaction.alter(world, {"retention.ms": "7d"})
    pass_days(world, 16)
    assert log_start(world) == 310


def test_a_consume_group_holds_its_unsettled_messages():
    world, _ = with_topic()
    fill(world, 5)
    reader = Reader(world, leader(world))
    reader.send(ack=[one.ack_id for one in reader.wait(5)[:2]])
    world.run(1)
    reader.close()
    pass_days(world, 8)
    assert log_start(world) == 2
    Reader(world, leader(world), handler_seconds=0).wait(3, seconds=60)
    world.run(3)
    assert log_start(world) == 5


def test_nothing_is_deleted_while_a_coordinator_does_not_answer(monkeypatch):
    world, _ = with_topic()
    fill(world, 3)
    with monkeypatch.context() as patch:
        commits = leader(world, 5, GROUPS_TOPIC).broker.parts.floor._commits
        for rpc in commits._rpc, commits._current._rpc:
            patch.setattr(rpc, "_serve", lambda *_: None)
        pass_days(world, 8, seconds=6)
        assert log_start(world) == 0
    world.run(4)
    assert log_start(world) == 3


def test_a_leader_whose_copy_of_the_groups_is_behind_does_not_go_by_it(monkeypatch):
    world, _ = with_topic()
    fill(world, 3)
    broker = leader(world).broker
    name = next(
        name
        for name in map("billing-{}".format, range(100))
        if not broker.multi.replicas[broker.parts.groups.raft_group_of(name)].leads
    )
    behind = broker.multi.replicas[broker.parts.groups.raft_group_of(name)]
    applied, step = behind.applied, RawNode.step
    monkeypatch.setattr(RawNode, "step", lambda raft, *message: None if raft is behind.raft else step(raft, *message))
    commit(world, name, 1)
    pass_days(world, 8, seconds=6)
    assert (behind.applied, log_start(world)) == (applied, 1)


def test_a_queues_own_topic_keeps_settled_jobs_for_a_group():
    world = with_queue(founded())
    commit(world, "audit", 0)
    fill(world, 5)
    worker = Worker(world, 1, prefetch=5)
    work(world, worker)
    for job in worker.jobs:
        job.ack()
    work(world, worker, seconds=3)
    assert replica_of(leader(world)).partition.offset_limit(5) == 5
    assert log_start(world) == 0
    commit(world, "audit", 4)
    world.run(3)
    assert log_start(world) == 4


@pytest.mark.parametrize(("configs", "kept"), [({}, [1, 2]), ({"delete.retention.ms": "1d"}, [2])])
def test_a_tombstone_stays_until_it_is_read_unless_its_retention_is_set(configs, kept):
    world, _ = with_topic(configs=compaction.EAGER | configs)
    compaction.put(world, "a")
    commit(world, "cache", 1)
    compaction.put(world, "a", value=None)
    compaction.put(world, "b")
    compaction.wait_for_compaction(world)
    pass_days(world, 2)
    assert compaction.offsets_on_all_replicas(world) == kept
    passes = compaction.compaction_state(world).passes
    world.run(2)
    assert compaction.compaction_state(world).passes == passes
    commit(world, "cache", 3)
    world.run(2)
    assert compaction.offsets_on_all_replicas(world) == [2]


def test_a_mirror_holds_tombstones_but_no_other_records():
    mirror = hold_group("1234567890", bytes.fromhex("aa921ad7"))  # which looks generated
    world, _ = with_topic(configs=compaction.EAGER | {"cleanup.policy": "compact,delete"})
    compaction.put(world, "a")
    commit(world, mirror, 1)
    commit(world, "cache", 2)
    compaction.put(world, "a", value=None)
    compaction.put(world, "b")
    compaction.wait_for_compaction(world)
    pass_days(world, 2)
    assert compaction.offsets_on_all_replicas(world) == [1, 2]
    groups = (group for broker in world.brokers().values() for group in broker.parts.groups.led_groups())
    assert next(group for group in groups if group.name == mirror).is_kept
    commit(world, mirror, 2)
    world.run(2)
    assert compaction.offsets_on_all_replicas(world) == [2]
    commit(world, mirror, 0)
    pass_days(world, 9)
    assert log_start(world) == 2, "the lower mirror does not stand for the other group"
    commit(world, "cache", 3)
    world.run(2)
    assert log_start(world) == 3


def delete_records(world, **fields):
    request = pb.DeleteRecordsRequest(topic="t", before_offset=8, **fields)
    return call(world, lambda api: api.delete_records, request, leader(world))


def test_deleting_records_stops_refuses_or_goes_on_as_its_caller_asks():
    world, _ = with_topic(configs={"retention.ms": "-1"})
    fill(world, 10)
    commit(world, "billing", 5)
    commit(world, "quorumlog-archive-own", 1)
    commit(world, "quorumlog-archive-other", 3)
    archiver = pb.CopiedLog(group="quorumlog-archive-own")
    trimmed = delete_records(world, copied=archiver)
    assert (trimmed.log_start_offset, trimmed.held_by.name) == (3, "quorumlog-archive-other")
    delete_group(world, "quorumlog-archive-other")
    trimmed = delete_records(world, copied=archiver)
    assert (trimmed.log_start_offset, trimmed.held_by.name) == (5, "billing")
    world.run(0.5)
    assert reported(world, "topic t", Metric.UNREAD_HELD).severities == ["WARNING"]
    delete_group(world, "quorumlog-archive-own")
    assert delete_records(world).log_start_offset == 8
    world.run(1)
    assert reported(world, "topic t", Metric.UNREAD_HELD) == ([], 0)


@pytest.mark.sweep(quick=0)
def test_a_held_partition_costs_no_message_and_no_read_while_nothing_changes(monkeypatch):
    world, _ = with_topic(partitions=3)
    for partition in range(3):
        fill(world, 3, partition)
    commit(world, "billing", 1)
    pass_days(world, 8, seconds=3)
    monkeypatch.setattr(CommitCalls, "ask", None)
    monkeypatch.setattr(LogSearches, "submit", None)
    world.run(10)
    assert not any(broker.context.supervisor.failures for broker in world.brokers().values())
    assert reported(world, "topic t", Metric.UNREAD_HELD).total > 8 * 100
