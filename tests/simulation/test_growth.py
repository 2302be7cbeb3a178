"""Nothing grows without bound while clients of every protocol come and go under fresh names."""

import logging
from collections import Counter

import pytest

from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.node.amqp import decisions as amqp_decisions
from quorumlog.node.amqp import policies
from quorumlog.node.api.messaging.stream import ConsumeStream
from quorumlog.node.broker.broker import Broker
from quorumlog.node.broker.core.cluster import forwarded
from quorumlog.node.broker.health import growth_warnings
from quorumlog.node.broker.leadership import slowness
from quorumlog.node.broker.queues import cache
from quorumlog.node.broker.unread.group_expiry import GroupExpiry
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.groups.state import GroupChange, GroupsState
from quorumlog.node.metadata import queues, quotas
from quorumlog.node.replica import producers, snapshots
from quorumlog.node.scheduling import requests as timer_requests
from quorumlog.node.storage.kv.interface import Family
from quorumlog.node.storage.kv.keys import MetaRow, group_and_row_of_meta_key
from quorumlog.node.telemetry.metrics import Metric
from quorumlog.node.transactions import participant
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import kafka_records
from quorumlog.proto.internal_pb2 import ClusterCommand
from quorumlog.proto.quotas import PRODUCE_BYTES
from tests.harness.census import module_variables, take_census
from tests.simulation import consumers
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers import scheduling
from tests.simulation.helpers.amqp import set_policy, with_queue
from tests.simulation.helpers.findings import reported
from tests.simulation.helpers.kafka import with_kafka
from tests.simulation.helpers.topics import controller, delete_topic
from tests.simulation.scenes import answer, leader, with_topic
from tests.simulation.visitors import Visitor

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

VISITORS_PER_ROUND = 6
REPLICAS_PER_VISITOR = 5
"""Its topic, a queue with its dead letters, and two stored AMQP queues."""
LEAP_SECONDS = 8 * 86_400
"""A little more than a week, which is the longest default expiry."""
COUNT_PER_VISITOR_MAX = 1 / 2
"""Every second visitor deletes what it made (see visitors.py). Even a leak of one object in only that half, on one
node, must be found.
"""
BYTES_PER_VISITOR_MAX = 300
"""Logs and their snapshots rise and fall by some kilobytes between two trims."""


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    """Limits that take thousands of clients to reach are reached in the warm-up."""
    monkeypatch.setattr(snapshots, "SNAPSHOT_ENTRIES_MIN", 8)
    monkeypatch.setattr(snapshots, "SNAPSHOT_AMPLIFICATION_MIN", 0)
    monkeypatch.setattr(forwarded, "FORWARDS_MAX", 4)
    monkeypatch.setattr(cache, "SEGMENTS_MAX", cache.LOADS_MAX)
    monkeypatch.setattr(slowness, "REMEMBERED_ROUNDS", 4)
    monkeypatch.setattr(participant, "ENDED_MAX", 2)
    # A partition's time advances by at most an hour with each entry, so it does not follow the leaps of the clocks.
    monkeypatch.setattr(producers, "PRODUCER_TTL_MS", producers.PURGE_PERIOD_MS // 2)


class VisitedCluster:
    """A cluster with a lasting topic and queue. In each round visitors come, and then a month passes."""

    def __init__(self):
        # Groups count the hours that their coordinator has seen end, and a leap of the clocks ends only one.
        self.world = with_kafka(seed=1, group_settings=GroupSettings.with_retention(3600), groups_partitions=3)
        self.world.found()
        for broker in self.world.brokers().values():
            broker.context.conversions._size_bytes_max = 1000  # so that this cache is full after the warm-up
        create_topic(self.world, "t", 1, {"retention.ms": "3600000"})
        self.world.faults.delay_min = self.world.faults.delay_max  # packets keep their order, as over TCP
        consumers.change_queue(self.world, pb.CreateQueueRequest(name="jobs", partitions=1))
        self.visitors = 0
        self._leaps = 0

    def run_rounds(self, rounds):
        for _ in range(rounds):
            for _ in range(VISITORS_PER_ROUND):
                Visitor(self.world, self.visitors).visit()
                self.visitors += 1
            self._let_all_expire()

    def _let_all_expire(self):
        self.world.run(3)
        for _ in range(4):  # sessions end, then their groups' hours pass, and then share groups are swept
            self._leaps += 1
            for node in self.world.nodes.values():
                node.clock.leap(LEAP_SECONDS)
                node.clock.set_wall_offset(self._leaps * LEAP_SECONDS)
            self.world.run(6)
        for node in self.world.nodes.values():  # in a real node, `MemoryWatch` does this
            node.api.pool.end_round(set(node.api.pool.accounts))

    def count(self):
        """Live objects by type, items by the attribute that holds them, and stored rows and bytes, of all nodes."""
        roots = module_variables("quorumlog.node", "quorumlog.raft", "quorumlog.proto")
        counts = Counter()
        for node in self.world.nodes.values():
            roots[f"node {node.node_id}"] = (node.broker, node.api, node.listeners, node.timers)
            for family in Family:
                keys = [key for key in node.storage.keys(family) if not _is_vote(family, key)]
                counts[f"rows in {family.name}"] += len(keys)
                counts[f"bytes in {family.name}"] += sum(len(key + node.storage.peek(family, key)) for key in keys)
        # Votes are kept for ever, and have a gauge and an alert. The cache of varints ends at those of two bytes.
        known = {id(kafka_records._VARINTS), *(id(node.opened.votes) for node in self.world.nodes.values())}
        # Ints are not counted: CPython shares those up to 256, so a counter that passes 256 looks like a new object.
        # The containers that hold them are still counted.
        census = take_census(roots, is_outside=lambda one: id(one) in known or type(one) is int or _is_simulator(one))
        counts.update({f"objects of {name}": count for name, count in census.objects.items()})
        counts.update({f"items in {name}": count for name, count in census.items.items()})
        counts["bytes in objects"] = census.size_bytes
        return counts

    def growth(self, rounds):
        """Let so many rounds of visitors come, and return the counts that have grown with their number."""
        before = self.count()
        self.run_rounds(rounds)
        visitors = rounds * VISITORS_PER_ROUND
        return {
            name: f"{before[name]} + {added}"
            for name, added in (self.count() - before).items()
            if added >= visitors * (BYTES_PER_VISITOR_MAX if name.startswith("bytes") else COUNT_PER_VISITOR_MAX)
        }


def _is_vote(family, key):
    return family is Family.META and group_and_row_of_meta_key(key)[1] == MetaRow.HARD_STATE


def _is_simulator(one):
    """Whether it is part of the simulated network or disks, or of their checks."""
    modules = ("quorumlog.chaos", "quorumlog.node.storage.datadir.memory_files")
    return type(one).__module__.startswith(modules) and not isinstance(one, Broker)


def test_four_times_the_visitors_leave_no_more_behind_than_votes(caplog):
    caplog.set_level(logging.INFO, "quorumlog.audit")  # as in a real node
    cluster = VisitedCluster()
    cluster.run_rounds(1)  # the warm-up
    assert cluster.growth(rounds=4) == {}
    for node in cluster.world.nodes.values():
        assert node.broker.multi.removed_count == REPLICAS_PER_VISITOR * cluster.visitors


@pytest.mark.sweep(quick=0)
def test_leaks_in_memory_and_on_disk_are_found_and_named(monkeypatch):
    def close_and_keep(self):
        vars(self._api).setdefault("closed_streams", []).append(self)
        close(self)

    close = ConsumeStream.close
    monkeypatch.setattr(ConsumeStream, "close", close_and_keep)
    monkeypatch.setattr(GroupExpiry, "tick", lambda *_: None)
    monkeypatch.setattr(GroupsState, "_delete_group", lambda _, command: GroupChange(command.group))
    cluster = VisitedCluster()
    cluster.run_rounds(1)  # the warm-up
    leaks = {"objects of ConsumeStream", "items in ClientApi.closed_streams", "objects of Group", "bytes in STATE"}
    assert leaks <= cluster.growth(rounds=2).keys()


def test_doctor_warns_once_of_a_limit_that_is_nearly_reached():
    world, _ = with_topic(partitions=5)
    for limit, severities in ((7, []), (6, ["WARNING"])):  # it warns above 80%
        outcomes = []
        command = ClusterCommand(alter_quotas=pb.QuotaSettings(limits={"partitions": limit}))
        controller(world).broker.cluster.submit(command, 10, outcomes.append)
        assert not isinstance(answer(world, outcomes), pb.Error)
        world.run(1)
        assert reported(world, "limit partitions", Metric.LIMIT_USED).severities == severities


def test_doctor_warns_of_a_fixed_limit_until_some_are_deleted(monkeypatch):
    monkeypatch.setattr(quotas, "USERS_MAX", 5)
    world, _ = with_topic(partitions=1)
    for users, rate, severities in (
        (["a", "b", "c", "d"], 1000, []),  # four of five
        (["e"], 1000, ["WARNING"]),
        (["a"], 0, []),  # a rate of 0 deletes the quota
    ):
        outcomes = []
        settings = pb.QuotaSettings(quotas=[{"user": user, "rates": {PRODUCE_BYTES: rate}} for user in users])
        controller(world).broker.cluster.submit(ClusterCommand(alter_quotas=settings), 10, outcomes.append)
        assert not isinstance(answer(world, outcomes), pb.Error)
        world.run(1)
        assert reported(world, "limit user_quotas", Metric.LIMIT_USED).severities == severities


def test_the_votes_of_removed_replicas_have_a_gauge_and_a_warning(monkeypatch):
    monkeypatch.setattr(growth_warnings, "REMOVED_REPLICAS_MAX", 1)
    world, _ = with_topic(partitions=2)
    assert reported(world, "node 1", Metric.REMOVED) == ([], 0)
    delete_topic(world)
    world.run(1)
    assert reported(world, "node 1", Metric.REMOVED) == (["WARNING"], 2 * len(world.nodes))


def test_doctor_warns_before_the_size_of_the_amqp_topology_refuses_a_declaration(monkeypatch):
    """That size is reached before the count limits on queues and bindings are."""
    monkeypatch.setattr(amqp_decisions, "TOPOLOGY_BYTES_MAX", 40 << 10)
    world, _ = with_topic(partitions=1)
    client = AmqpClient(world, leader(world)).open()
    severities = []
    while client.declare(f"queue-{len(severities)}", exclusive=True).name == "Queue.DeclareOk":
        severities.append(reported(world, "limit amqp_topology_bytes", Metric.LIMIT_USED).severities)
    assert severities[0] == []
    assert severities[-2] == ["WARNING"]  # in time: one more declaration was accepted after this

    client.close()
    world.run(1)
    assert reported(world, "limit amqp_topology_bytes", Metric.LIMIT_USED).severities == []


def test_doctor_warns_before_a_topic_refuses_another_consume_group(monkeypatch):
    monkeypatch.setattr(queues, "QUEUES_PER_TOPIC_MAX", 3)
    world, _ = with_topic(partitions=1)
    consumers.store(world, b"x")
    consumers.change_queue(world, pb.CreateQueueRequest(name="counted-apart", topic="t"))
    for group, severities in (("a", []), ("b", []), ("c", ["WARNING"])):
        reader = consumers.Reader(world, leader(world), group=group)
        reader.wait(1)
        reader.close()
        assert reported(world, "limit queues_per_topic", Metric.LIMIT_USED).severities == severities


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("constant", "limit", "when"),
    [
        ("SCHEDULES_MAX", "schedules", lambda name: {"schedule": pb.Schedule(name=name, cron="@yearly")}),
        ("HALVES_MAX", "half_messages", lambda name: {"checker": name}),
        ("TIMERS_MAX", "pending_messages", lambda _: {"delay_ms": [scheduling.HOUR_MS]}),
    ],
)
def test_doctor_warns_before_a_partition_refuses_another_timer(monkeypatch, constant, limit, when):
    def warnings():
        world.run(1)
        return reported(world, f"limit {limit}_per_partition", Metric.LIMIT_USED)

    monkeypatch.setattr(timer_requests, constant, 6)
    world, _ = with_topic(partitions=1)
    for name in "abcd":
        scheduling.store(world, b"x", **when(name))
    assert warnings().severities == []
    last = scheduling.store(world, b"x", **when("e"))
    severities, used = warnings()  # each node's share of the limit, summed
    assert severities == ["WARNING"]
    assert used >= len(world.nodes) * 0.83  # five of six timers

    scheduling.resolve(world, **({"delete_schedule": "e"} if limit == "schedules" else {"cancel": last}))
    assert warnings().severities == []


def test_doctor_warns_before_a_virtual_host_refuses_another_policy(monkeypatch):
    monkeypatch.setattr(policies, "POLICIES_MAX", 2)
    world, client, _ = with_queue()
    for name, severities in (("a", []), ("b", ["WARNING"])):
        assert not set_policy(client, {"max-length": 9}, name)
        assert reported(world, "limit amqp_policies_per_vhost", Metric.LIMIT_USED).severities == severities
