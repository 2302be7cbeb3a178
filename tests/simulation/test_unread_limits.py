"""Which groups expire, and what happens to the others on a filling disk and at limits."""

import json
import logging
import re
from dataclasses import replace
from functools import partial

import pytest

from quorumlog.chaos.sim.clients.members import SimMember
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.common.acls import Acl, acl_to_wire
from quorumlog.common.mirrors.holds import hold_group
from quorumlog.node.api.context import RequestContext
from quorumlog.node.broker.cleanup.held_messages import Thresholds
from quorumlog.node.broker.unread.room import SURVEY_SECONDS
from quorumlog.node.groups.commits import PreparedCommit
from quorumlog.node.groups.throw_away import PRESENT_HOURS
from quorumlog.node.metadata import queues
from quorumlog.node.metadata.features import FeatureLevel
from quorumlog.node.metadata.quotas import Team
from quorumlog.node.telemetry.metrics import Metric
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand
from tests.simulation.consumers import CALLER, Reader, call, store
from tests.simulation.helpers.findings import reported
from tests.simulation.helpers.queues import Worker, transfer, with_queue, work
from tests.simulation.helpers.security import change_security
from tests.simulation.helpers.topics import controller
from tests.simulation.helpers.unread import (
    HOUR_SECONDS,
    RETENTION_SECONDS,
    at_coordinator,
    commit,
    delete_group,
    fill,
    group_names,
    log_start,
    pass_days,
    quick_world,
    set_margin,
    set_space,
    visit,
)
from tests.simulation.permission_scene import ROLES
from tests.simulation.scenes import answer, batch, founded, leader, others, produce, replica_of, restart, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

RANDOM = "report-3f2b8c1e-9d4a-4e6f-8a7b-5c0d1e2f3a4b"
AWAY_SECONDS = RETENTION_SECONDS + 2


def scene(*, is_retention_set=False):
    def make(seed, group_settings, **options):
        return quick_world(seed, replace(group_settings, is_retention_set=is_retention_set), **options)

    world, _ = with_topic(make=make)
    fill(world, 2)
    return world


def write_error(world, topic="t"):
    return answer(world, produce(leader(world, topic=topic), batch([b"new"]), topic=topic)).error


def set_quotas(world, settings):
    outcomes = []
    controller(world).broker.cluster.submit(ClusterCommand(alter_quotas=settings), 10, outcomes.append)
    answer(world, outcomes)
    world.run(0.5)


def missed(world, group):
    described = at_coordinator(world, group, "describe_group", pb.DescribeGroupRequest(group=group))
    return sum(one.records for one in described.missed)


def lead_together(world, *topics):
    """Move the topics to the leader of `t`, which then judges them all."""
    node = leader(world)
    for topic in topics:
        if (other := leader(world, topic=topic)) is not node:
            request = pb.TransferLeadershipRequest(topic=topic, to_node_id=node.node_id)
            call(world, lambda api: api.transfer_leadership, request, other)
    return node


@pytest.fixture(autouse=True)
def small_margin(monkeypatch):
    set_margin(monkeypatch)


@pytest.mark.main_path
@pytest.mark.parametrize(("is_set", "left"), [(False, {RANDOM, "done"}), (True, {RANDOM})])
def test_a_group_expires_without_a_backlog_if_it_is_throw_away_or_has_no_topic_or_a_retention_is_set(is_set, left):
    world = scene(is_retention_set=is_set)
    visit(world, RANDOM)
    fill(world, 1)
    create_topic(world, "old", 1)
    commit(world, "retired", 0, topic="old")
    call(world, lambda api: api.delete_topic, pb.DeleteTopicRequest(name="old"), controller(world))
    for name in "done", "done-1234567890":
        visit(world, name)
    world.run(AWAY_SECONDS)
    assert group_names(world) == left


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize(("is_set", "left"), [(False, {"dashboard"}), (True, set())])
def test_a_group_that_has_never_committed_has_no_backlog_that_keeps_it(is_set, left, monkeypatch):
    world = scene(is_retention_set=is_set)
    monkeypatch.setattr("quorumlog.node.groups.commits.PreparedCommit.command", lambda *_: None)
    for name in "console-consumer-46557", "dashboard":
        visit(world, name)
    assert len(group_names(world)) == 2
    world.run(AWAY_SECONDS)
    assert group_names(world) == left


@pytest.mark.main_path
def test_on_a_filling_disk_soft_holds_give_way_and_then_only_the_held_topic_stops():
    world = scene()
    create_topic(world, "other", 1)
    visit(world, RANDOM)
    fill(world, 2)
    visit(world, "tried-once")
    fill(world, 1)
    visit(world, "resumed-1234567890")
    visit(world, "resumed-1234567890")
    fill(world, 1)
    commit(world, "reset-1234567890", 6)
    fill(world, 2)
    for node in world.nodes.values():
        restart(world, node)
    pass_days(world, 8, AWAY_SECONDS + 2)
    names = group_names(world)
    assert (len(names), log_start(world), write_error(world).code) == (4, 2, pb.OK)

    set_space(others(world, leader(world))[0], is_low=True)
    world.run(3)
    assert (group_names(world), log_start(world)) == (names, 4)
    assert [missed(world, name) for name in (RANDOM, "tried-once")] == [2, 0]
    assert write_error(world, "other").code == pb.OK
    assert reported(world, "topic t", Metric.UNREAD_HELD).severities == ["PROBLEM"]
    for name, start in ("tried-once", 5), ("resumed-1234567890", 6), ("reset-1234567890", 8):
        error = write_error(world)
        assert (error.code, error.retriable) == (pb.STORAGE_FULL, True)
        assert f"quorumlog group delete {name}" in error.hint
        delete_group(world, name)
        world.run(2)
        assert log_start(world) == start
    assert write_error(world).code == pb.OK


def test_a_random_name_holds_firmly_while_it_runs_and_after_a_rolling_deployment():
    world = scene()
    old = SimMember(world, 1, RANDOM, ["t"], [])
    world.run(2)
    new = SimMember(world, 2, RANDOM, ["t"], [])
    world.run(1)
    for member in old, new:
        member.leave()
        world.run(1)
    fill(world, 2)
    set_space(leader(world), is_low=True)
    pass_days(world, 8, AWAY_SECONDS)
    assert (log_start(world), write_error(world).code) == (2, pb.STORAGE_FULL)


@pytest.mark.sweep(quick=0)
def test_a_restore_does_not_make_a_service_of_a_random_name():
    world = scene()
    for name, offset in (RANDOM, 0), ("billing", 1):
        commit(world, name, offset, is_restore=True)
    set_space(leader(world), is_low=True)
    pass_days(world, 8)
    assert log_start(world) == 0  # its program may still be on its way
    world.run(PRESENT_HOURS * HOUR_SECONDS + 2)
    assert log_start(world) == 1


def test_below_the_feature_level_every_hold_is_firm():
    world = scene()
    for broker in world.brokers().values():
        broker.catalogue.feature_level = FeatureLevel.RELEASE_0_8
    visit(world, RANDOM)
    fill(world, 2)
    set_space(leader(world), is_low=True)
    pass_days(world, 8)
    assert (log_start(world), write_error(world).code) == (2, pb.STORAGE_FULL)


def test_a_refused_write_names_the_reader_only_to_who_may_describe_it():
    world = scene()
    commit(world, "billing", 0)
    hidden = Acl.for_role("ann", "admin", name="*")[0]._replace(
        resource_type="group", name="billing", operation="all", deny=True
    )
    change_security(world, {"acls": [*ROLES, acl_to_wire(hidden)]})
    node = leader(world)
    set_space(node, is_low=True)
    pass_days(world, 8)
    for user in "ann", "bob":
        results = []
        request = pb.ProduceRequest(batches=[{"topic": "t", "rows": {"records": [{"value": b"x"}]}}])
        node.api.produce(RequestContext("grpc", user), request, results.append)
        error = answer(world, results).error
        assert (error.code, "billing" in str(error)) == (pb.STORAGE_FULL, user == "bob")


def test_a_running_group_that_never_commits_holds_softly(monkeypatch):
    world = scene()
    monkeypatch.setattr("quorumlog.node.groups.commits.PreparedCommit.command", lambda *_: None)
    SimMember(world, 1, "billing", ["t"], [])
    world.run(1)
    pass_days(world, 8)
    assert log_start(world) == 0
    set_space(leader(world), is_low=True)
    world.run(0.25)
    assert write_error(world).code == pb.OK
    world.run(2)
    assert log_start(world) == 2


@pytest.mark.sweep(quick=0)
def test_a_soft_hold_that_grows_again_gives_way_before_it_has_filled_the_margin_of_a_peer(monkeypatch):
    set_margin(monkeypatch, 100_000)
    world = scene()
    visit(world, RANDOM)
    set_space(others(world, leader(world))[0], is_low=True)
    for week in range(1, 5):
        store(world, b"x" * 60_000)
        pass_days(world, 8 * week, seconds=1.5)
        assert log_start(world) == 2 + week


def test_a_few_bytes_neither_give_way_nor_stop_their_topic(monkeypatch):
    set_margin(monkeypatch, 400_000)
    world = scene()
    for topic in "large", "looked-at":
        create_topic(world, topic, 1)
    node = lead_together(world, "large", "looked-at")
    store(world, b"x" * 50_000, topic="large")
    for topic in "t", "large":
        commit(world, "billing", 0, topic=topic)
    fill(world, 1, topic="looked-at")
    visit(world, RANDOM, "looked-at")
    fill(world, 1, topic="looked-at")
    set_space(node, is_low=True)
    pass_days(world, 8, seconds=5)
    assert [write_error(world, topic).code for topic in ("large", "t")] == [pb.STORAGE_FULL, pb.OK]
    assert log_start(world, topic="looked-at") == 1
    set_space(node, is_low=False)
    world.run(0.5)
    assert write_error(world, "large").code == pb.OK


@pytest.mark.sweep(quick=0)
def test_throw_away_readers_keep_a_tenth_of_a_disk_and_the_largest_hold_goes_first():
    world = scene()
    create_topic(world, "large", 1)
    node = lead_together(world, "large")
    fill(world, 1, topic="large")
    for topic, count in ("t", 2), ("large", 20):
        visit(world, f"{topic}-{RANDOM}", topic)
        fill(world, count, topic=topic)
    node.broker.gate.disk_total_bytes = 100_000
    pass_days(world, 8)
    assert (log_start(world), log_start(world, topic="large")) == (2, 1)
    node.broker.gate.disk_total_bytes = 20_000
    world.run(3)
    assert (log_start(world), log_start(world, topic="large")) == (2, 21)


def test_a_new_leader_takes_no_write_before_it_has_counted():
    world = scene()
    commit(world, "billing", 0)
    for node in world.nodes.values():
        set_space(node, is_low=True)
    pass_days(world, 8)
    codes = set()
    for _ in range(3):
        old = leader(world)
        request = pb.TransferLeadershipRequest(topic="t", to_node_id=others(world, old)[0].node_id)
        old.enter(partial(old.api.transfer_leadership, CALLER, request, lambda _: None))
        for _ in range(100):
            codes.add(write_error(world).code)
            world.run(0.005)
        assert leader(world) is not old
    assert {pb.STORAGE_FULL, pb.THROTTLED} <= codes
    assert replica_of(leader(world)).high_watermark == 2

    commit(world, "billing", 2)
    transfer(world, "t")
    world.run_until(lambda: write_error(world).code == pb.OK, 2, "it takes no writes")


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("group", [RANDOM, "audit"])
def test_a_group_that_holds_settled_jobs_behind_an_unsettled_one_gives_way_or_stops_the_queue(group, monkeypatch):
    monkeypatch.setattr("quorumlog.node.broker.cleanup.retention.LARGE_QUEUE_BYTES", 1000)
    world = with_queue(founded())
    for broker in world.brokers().values():
        broker.parts.compactor.held_thresholds = Thresholds(freed_bytes=1000, age_seconds=0.2)
    fill(world, 1)
    visit(world, group)
    worker = Worker(world, 1, prefetch=100)
    fill(world, 40)
    work(world, worker)
    for job in worker.jobs[1:]:
        job.ack()
    work(world, worker, seconds=3)
    compacted = replica_of(leader(world)).partition.compaction
    assert (len(worker.jobs), compacted.passes) == (41, 0)
    set_space(leader(world), is_low=True)
    work(world, worker, seconds=4)
    assert (compacted.passes, write_error(world).code) == ((1, pb.OK) if group == RANDOM else (0, pb.STORAGE_FULL))


@pytest.mark.sweep(quick=0)
def test_the_command_for_a_group_with_members_works_while_they_run(monkeypatch):
    monkeypatch.setattr("quorumlog.node.broker.readers.holds.LAG_BYTES_MAX", 0)
    monkeypatch.setattr("quorumlog.node.groups.commits.PreparedCommit.command", _only_from_outside)
    world = with_queue(founded())
    commit(world, "audit", 0)
    SimMember(world, 1, "audit", ["t"], [])
    fill(world, 5)
    worker = Worker(world, 1, prefetch=5)
    work(world, worker)
    for job in worker.jobs:
        job.ack()
    set_space(leader(world), is_low=True)
    work(world, worker, seconds=3)
    command = re.search(r"topic delete-records t --partition (\d+) --before (\d+)", write_error(world).hint)
    request = pb.DeleteRecordsRequest(topic="t", partition=int(command[1]), before_offset=int(command[2]))
    assert not call(world, lambda api: api.delete_records, request, leader(world)).error.code
    world.run(2)
    assert write_error(world).code == pb.OK


def test_a_running_group_that_has_moved_to_another_topic_is_offered_to_give_up_the_old_one():
    world = scene()
    create_topic(world, "new", 1)
    commit(world, "billing", 0)
    SimMember(world, 1, "billing", ["new"], [])
    set_space(leader(world), is_low=True)
    pass_days(world, 8)
    assert "quorumlog group delete billing --topic=t" in write_error(world).hint


def _only_from_outside(prepared, member_id, *rest, command=PreparedCommit.command):
    return None if member_id else command(prepared, member_id, *rest)


@pytest.mark.sweep(quick=0)
def test_at_the_limit_on_groups_throw_away_ones_make_room_and_then_the_longest_absent_without_a_backlog(caplog):
    def admit(name):
        request = pb.CommitOffsetsRequest(group=name, offsets=[{"partition": {"topic": "t"}, "offset": 0}])
        for _ in range(3):
            response = at_coordinator(world, name, "commit_offsets", request)
            world.run(0.5)
            if (code := response.error.code or response.results[0].error.code) != pb.NOT_YET_AVAILABLE:
                return code
        return code

    caplog.set_level(logging.INFO, "quorumlog.audit")
    world = scene()
    commit(world, "billing", 0)
    for name in hold_group("east", b"\xa1" * 16), "older", "newer":
        commit(world, name, 3)
        world.run(1)
    visit(world, "first-1234567890")
    visit(world, "second-1234567890")
    fill(world, 1)
    set_quotas(world, pb.QuotaSettings(limits={"groups": 6}))
    ended = []
    for name in "abcd":
        before = group_names(world)
        assert admit(name) == pb.OK
        ended += before - group_names(world)
        world.run(SURVEY_SECONDS if name == "a" else 0)
    assert ended == ["first-1234567890", "second-1234567890", "older", "newer"]
    assert admit("e") == pb.LIMIT_EXCEEDED
    audited = [json.loads(one.getMessage()) for one in caplog.records if one.name == "quorumlog.audit"]
    assert [one["name"] for one in audited if one["event"] == "reader_released"] == ended
    assert reported(world, "", Metric.RELEASED_RECORDS).total == 2


@pytest.mark.sweep(quick=0)
def test_at_the_limit_on_a_topics_queues_an_unused_consume_group_makes_room(monkeypatch):
    def leave(reader):
        reader.close()
        brokers = world.brokers().values()
        world.run_until(lambda: not any(any(one.parts.groups.led_groups_in_use()) for one in brokers), 60, "it stays")

    monkeypatch.setattr(queues, "QUEUES_PER_TOPIC_MAX", 3)
    world = scene()
    leave(Reader(world, leader(world), group="packing").opened())
    done = Reader(world, leader(world), group="done", handler_seconds=0)
    done.wait(2)
    world.run(1)
    leave(done)
    leave(Reader(world, leader(world), group=RANDOM).opened())
    assert len(Reader(world, leader(world), group="new").wait(2)) == 2
    assert group_names(world) == {"packing", "done", "new"}
    Reader(world, leader(world), group="too-soon")
    world.run(1)
    assert {"packing", "done"} <= group_names(world)
    world.run(AWAY_SECONDS)
    assert len(Reader(world, leader(world), group="newer").wait(2)) == 2
    assert group_names(world) - {"too-soon"} == {"packing", "new", "newer"}


def test_held_bytes_count_against_the_limit_of_the_readers_team_on_every_node():
    world = scene()
    create_topic(world, "billing.out", 1)
    limits = pb.QuotaSettings(teams=[{"scope": "prefix", "name": "billing.", "limits": {"stored_bytes": 1000}}])
    set_quotas(world, limits)
    fill(world, 10)
    commit(world, "billing.reader", 0)
    world.run(2)
    assert write_error(world, "billing.out").code == pb.OK
    pass_days(world, 8, seconds=3)
    assert all(one.context.stored_bytes.totals[Team("prefix", "billing.")] > 1200 for one in world.brokers().values())
    assert (write_error(world, "billing.out").code, write_error(world).code) == (pb.LIMIT_EXCEEDED, pb.OK)
    commit(world, "billing.reader", 12)
    world.run(3)
    assert write_error(world, "billing.out").code == pb.OK


@pytest.mark.sweep(quick=0)
def test_settled_jobs_that_a_team_holds_of_its_own_queue_count_against_its_limit():
    world = with_queue(founded())
    set_quotas(world, pb.QuotaSettings(teams=[{"scope": "prefix", "name": "t", "limits": {"stored_bytes": 10**6}}]))
    commit(world, "tracing", 0)
    fill(world, 10)
    worker = Worker(world, 1, prefetch=10)
    work(world, worker)
    for job in worker.jobs:
        job.ack()
    work(world, worker, seconds=4)
    assert 1000 < leader(world).broker.context.stored_bytes.totals[Team("prefix", "t")] < 2500
