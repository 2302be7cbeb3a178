"""A group that a set retention overtakes keeps a count of what it has missed."""

import asyncio
import random

import pytest

from quorumlog.node.api.context import RequestContext
from quorumlog.node.telemetry.ages import AppendTimes
from quorumlog.node.telemetry.groups import GroupSurvey
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.batch import TRANSACTIONAL
from quorumlog.proto.names import ROCKETMQ_GROUP, group_queue_name
from tests.simulation.consumers import store
from tests.simulation.helpers import compaction, queues
from tests.simulation.helpers.findings import reported
from tests.simulation.helpers.kafka import started
from tests.simulation.helpers.security import change_security
from tests.simulation.helpers.unread import at_coordinator, commit, log_start, pass_days
from tests.simulation.scenes import leader, replica_of, restart, with_topic
from tests.simulation.share_client import GROUP

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

ONE_DAY = {"retention.ms": "86400000"}


def describe(world, group):
    return at_coordinator(world, group, "describe_group", pb.DescribeGroupRequest(group=group))


def missed(world, group):
    return sum(one.records for one in describe(world, group).missed)


def gauge(world):
    sample = Sample()
    for broker in world.brokers().values():
        asyncio.run(GroupSurvey(broker, AppendTimes(None, broker.context.supervisor)).add_to(sample))
    return dict(sample.numbers[Metric.MISSED_RECORDS])


@pytest.mark.main_path
def test_the_count_outlasts_the_lag_and_leaves_out_what_was_processed_after_all():
    world, _ = with_topic(configs=ONE_DAY)
    store(world, *[b"x"] * 10)
    for group, offset in {"skipper": 3, "buffered": 3, "done": 10}.items():
        commit(world, group, offset)
    pass_days(world, 2)
    assert log_start(world) == 10
    commit(world, "buffered", 8)
    for group in "skipper", "buffered":
        commit(world, group, 10)
    assert [missed(world, group) for group in ("skipper", "buffered", "done")] == [7, 2, 0]
    assert gauge(world) == {("skipper",): 7, ("buffered",): 2}

    store(world, b"x", b"x")
    commit(world, "buffered", 12)
    pass_days(world, 4)
    assert [missed(world, group) for group in ("skipper", "buffered", "done")] == [9, 2, 2]
    assert gauge(world) == {("skipper",): 9, ("done",): 2}


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seed", range(4))
def test_no_offset_is_counted_twice_or_forgotten_when_nodes_restart(seed):
    rng = random.Random(seed)
    world, _ = with_topic(seed, configs=ONE_DAY)
    store(world, b"x")
    commit(world, "away", 1)
    for day in range(2, 10, 2):
        store(world, *[b"x"] * rng.randint(1, 5))
        pass_days(world, day, seconds=rng.random())
        restart(world, rng.choice(list(world.nodes.values())))
        pass_days(world, day, seconds=8)
    store(world, b"x")
    pass_days(world, 10, seconds=8)
    assert missed(world, "away") == log_start(world) - 1 == replica_of(leader(world)).high_watermark - 1


@pytest.mark.sweep(quick=0)
def test_a_new_leader_reports_what_the_last_one_could_not(monkeypatch):
    world, _ = with_topic(configs=ONE_DAY)
    store(world, *[b"x"] * 5)
    commit(world, "away", 1)
    crashing = leader(world)
    monkeypatch.setattr(crashing.broker.parts.retention._deletions, "report", lambda *_: None)
    pass_days(world, 2)
    assert log_start(world) == 5
    restart(world, crashing)
    world.run(8)
    assert missed(world, "away") == 4


def test_a_transactions_marker_is_no_missed_record():
    world, _ = with_topic(configs=ONE_DAY)
    compaction.append_transaction_control(world, "BEGIN", 7)
    compaction.put(world, "a", producer_id=7, flags=TRANSACTIONAL)
    compaction.append_transaction_control(world, "COMMIT", 7)
    commit(world, "reader", 1)
    pass_days(world, 2)
    store(world, b"x")
    world.run(3)
    assert (log_start(world), missed(world, "reader")) == (2, 0)


def test_a_share_group_counts_in_its_queue():
    world, *_ = started(6)
    compaction.alter(world, ONE_DAY)
    pass_days(world, 2, seconds=4)
    [backlog] = describe(world, GROUP).backlogs
    assert (backlog.unsettled, backlog.missed) == (0, 6)
    assert reported(world, f"group {GROUP}", Metric.MISSED_RECORDS) == (["WARNING"], 6)


@pytest.mark.sweep(quick=0)
def test_a_rocketmq_group_is_described_by_its_queues():
    world, _ = with_topic(configs=ONE_DAY)
    name = group_queue_name(ROCKETMQ_GROUP, "shop", "t")
    request = pb.CreateQueueRequest(name=name, topic="t", group="shop", group_type=ROCKETMQ_GROUP)
    request.policy.follows_retention = True
    assert not queues.call(world, leader(world), "change_queue", request).error.code
    store(world, *[b"x"] * 6)
    pass_days(world, 2, seconds=4)
    store(world, b"x")
    [backlog] = describe(world, "shop").backlogs
    assert (backlog.unsettled, backlog.missed) == (1, 6)
    assert describe(world, "other").error.code == pb.UNKNOWN_GROUP


def test_the_count_of_a_topic_is_shown_only_to_those_who_may_describe_it():
    def topics_shown_to(user):
        replies = []
        for node in world.nodes.values():
            node.api.describe_group(RequestContext("test", user), pb.DescribeGroupRequest(group="g"), replies.append)
            node.pump()
        world.run(1)
        [reply] = [one for one in replies if not one.error.code]
        return [one.partition.topic for one in reply.missed]

    world, _ = with_topic(configs=ONE_DAY)
    store(world, b"x", b"x")
    commit(world, "g", 1)
    pass_days(world, 2)
    grants = ("insider", "group", "g"), ("insider", "topic", "t"), ("outsider", "group", "g")
    acls = [pb.Acl(principal=user, operation="read", resource_type=kind, name=name) for user, kind, name in grants]
    change_security(world, {"acls": acls})
    assert (topics_shown_to("insider"), topics_shown_to("outsider")) == (["t"], [])
