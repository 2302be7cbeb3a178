"""All kinds of metadata change share one queue, and one rule for when they are answered."""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count

import pytest

from quorumlog.chaos.sim.cluster.failures import SeededBug
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.api.amqp import AmqpAdminApi
from quorumlog.node.api.backup import BackupApi
from quorumlog.node.api.mirror import MirrorApi
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.api.quotas import QuotasApi
from quorumlog.node.api.security import SecurityApi
from quorumlog.node.broker.core.cluster import changes
from quorumlog.node.metadata.features import NEWEST, OLDEST_SERVED, stored_level
from quorumlog.node.metadata.share_groups import SESSION_MS
from quorumlog.node.metadata.topics import TRANSACTIONS_TOPIC
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.backup_pb2 import ImportClusterRequest
from quorumlog.proto.internal_pb2 import ClusterCommand, ReserveIds, ShareGroupRequest
from quorumlog.proto.mirror_pb2 import ChangeMirrorRequest
from quorumlog.proto.scram import hash_password
from tests.simulation.helpers.topics import controller
from tests.simulation.scenes import answer, isolate, others, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

CLIENTS = 4
CREDENTIALS = hash_password(b"a long password")


def topic(n):
    return pb.CreateTopicRequest(name=f"t{n}", partitions=1)


def administrator(name):
    return pb.Acl(principal=name, operation="all", resource_type="cluster", name="*")


def user(name):
    return pb.User(name=name, credentials=CREDENTIALS)


# Each makes a different change for each n.
ON_ANY_NODE = {
    "topic": lambda api, n: (api.create_topic, topic(n)),
    "config": lambda api, n: (api.alter_topic, pb.AlterTopicRequest(name="t", set={"retention.ms": f"{n}00000"})),
    "queue": lambda api, n: (
        QueuesApi(api).change_queue,
        pb.CreateQueueRequest(name=f"q{n}", policy={"dead_letters": "", "max_attempts": 0}),
    ),
    "amqp": lambda api, n: (
        AmqpAdminApi(api).change_topology,
        pb.ChangeAmqpTopologyRequest(declare_queue={"name": f"a{n}", "durable": True}),
    ),
    "user": lambda api, n: (SecurityApi(api).alter, pb.AlterSecurityRequest(create_users=[user(f"u{n}")])),
    "acl": lambda api, n: (SecurityApi(api).alter, pb.AlterSecurityRequest(add_acls=[administrator(f"u{n}")])),
    "quota": lambda api, n: (
        QuotasApi(api).alter,
        pb.AlterQuotasRequest(settings={"quotas": [{"user": "u", "rates": {"requests": n}}]}),
    ),
    "limit": lambda api, n: (QuotasApi(api).alter, pb.AlterQuotasRequest(settings={"limits": {"bindings": n}})),
    "share_group": lambda api, n: (
        lambda _, *call: api.host.broker.parts.queue_admin.change(*call),
        ShareGroupRequest(group=f"g{n}", set={SESSION_MS: "50000"}),
    ),
}
ON_THE_LEADER = {
    "mirror": lambda api, n: (
        MirrorApi(api).change,
        ChangeMirrorRequest(create={"topic": topic(n), "mirror": {"name": "m"}}),
    ),
    "restore": lambda api, n: (
        BackupApi(api).import_cluster,
        ImportClusterRequest(backup_id=b"b", topic={"create": topic(n), "topic_id": b"%16d" % n}),
    ),
    "drain": lambda api, n: (api.drain_node, pb.DrainNodeRequest(node_id=1, end=True)),
}
REPEATABLE = ON_ANY_NODE | ON_THE_LEADER
KINDS = {
    "upgrade": lambda api, n: (api.upgrade_cluster, pb.UpgradeClusterRequest()),
    **REPEATABLE,
    "partitions": lambda api, n: (api.add_partitions, pb.AddPartitionsRequest(name="t", total=2)),
    "reassign": lambda api, n: (api.reassign, pb.ReassignRequest(placements=[{"topic": "t", "replicas": [1, 2]}])),
    "delete": lambda api, n: (api.delete_topic, pb.DeleteTopicRequest(name="t1")),
}


class Scene:
    def __init__(self, level=NEWEST, nodes=3):
        def make(*args, **options):
            world = World(*args, nodes=nodes, groups_partitions=1, **options)
            world.founding.feature_level = stored_level(level)
            return world

        self.world, _ = with_topic(make=make)
        self.leader = controller(self.world)
        self.follower, *_, self.last = others(self.world, self.leader)
        self.numbers, self.streamed = count(1), 0
        self.succeeds(self.send("topic", self.leader))
        self.world.run(1)

    def call(self, node, kind, reply):
        method, request = KINDS[kind](node.api, next(self.numbers))
        self.last_request = request
        node.enter(lambda: method(CALLER, request, reply))

    def has_amqp_queue(self, name):
        return all(("/", name) in broker.catalogue.amqp.queues for broker in self.world.brokers().values())

    def is_upgraded(self):
        return self.leader.broker.catalogue.feature_level == NEWEST

    def send(self, kind, node=None):
        self.call(node or (self.follower if kind in ON_ANY_NODE else self.leader), kind, (responses := []).append)
        return responses

    def succeeds(self, responses, seconds=10):
        assert answer(self.world, responses, seconds).error == pb.Error()

    def stream(self, kind):
        """One more client, on the leader, where it is quickest. It always has one request open."""

        def again(response):
            assert response.error == pb.Error()
            self.streamed += 1
            self.world.after(0, lambda: self.stream(kind))

        self.call(self.leader, kind, again)

    def overtaken(self, is_done, most):
        before = self.streamed
        self.world.run_until(lambda: is_done() or self.streamed - before > most, 30, "the stream has stopped")
        return self.streamed - before


# Each case sends all kinds through the queue. The cases differ in the kind that keeps it busy.
@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "busy",
    [
        pytest.param("amqp", marks=pytest.mark.main_path),
        "user",
        "quota",
        *(kind for kind in REPEATABLE if kind not in ("amqp", "user", "quota")),
    ],
)
def test_no_kind_of_change_starves_another(busy):
    scene, counts = Scene(OLDEST_SERVED), {}
    scene.world.faults.delay_min = scene.world.faults.delay_max = 0.001  # a reordered answer would wait for its resend
    most = 3 * CLIENTS  # those ahead in the queue, and those that finish while the request and its answer travel
    for _ in range(CLIENTS):
        scene.stream(busy)
    for kind in KINDS:
        is_done = (responses := scene.send(kind)).copy
        if kind == "amqp":  # its answer also waits for the new queue's election, which is no metadata change
            is_done = partial(scene.has_amqp_queue, scene.last_request.declare_queue.name)
        elif kind == "upgrade":  # its answer waits for a further round trip, which a new topic does not need
            is_done = scene.is_upgraded
        counts[kind] = scene.overtaken(is_done, most)
        assert counts[kind] <= most, (kind, counts)
        scene.succeeds(responses)
    broker = scene.follower.broker
    scene.follower.enter(lambda: broker.parts.transactions.find_coordinator("x"))
    assert scene.overtaken(lambda: TRANSACTIONS_TOPIC in broker.catalogue.topics, most) <= most
    assert scene.streamed >= len(KINDS)


def test_a_change_is_answered_once_the_live_nodes_have_it_or_after_a_second():
    scene = Scene()
    world, late = scene.world, scene.last
    for kind in [*KINDS][1:]:
        isolate(world, late)
        responses = scene.send(kind)
        world.run(0.1)
        assert not responses, kind
        index = scene.leader.broker.cluster.applied
        world.cut.clear()
        scene.succeeds(responses)
        assert late.broker.cluster.applied >= index, kind
        world.run(0.2)
    isolate(world, late)
    scene.succeeds(scene.send("topic"), seconds=1.2)
    world.run(0.5)
    scene.succeeds(scene.send("topic"), seconds=0.2)  # it no longer counts as live


@pytest.mark.sweep(quick=0)
def test_healing_and_producer_ids_pass_a_long_queue_and_a_resent_change_takes_one_place():
    scene = Scene(nodes=4)
    world, broker, ids = scene.world, scene.leader.broker, []
    world.faults.sync_min = world.faults.sync_max = 0.02
    before = broker.catalogue.topics["t"].partitions[0].replicas
    drained = next(one for one in before if one not in (scene.leader.node_id, scene.follower.node_id))
    scene.leader.api.drain_node(CALLER, pb.DrainNodeRequest(node_id=drained), [].append)
    waiting = [scene.send("quota") for _ in range(150)]
    world.run(0.8)
    assert len(broker.context.changes._turns.waiting) <= len(waiting)
    scene.follower.enter(lambda: scene.follower.api.init_producer(CALLER, pb.InitProducerRequest(), ids.append))
    scene.succeeds(ids)
    world.run_until(lambda: drained not in broker.catalogue.topics["t"].partitions[0].replicas, 10, "nothing moves")
    assert sum(map(len, waiting)) < len(waiting) / 2
    for responses in waiting:
        scene.succeeds(responses)


def test_a_waiting_change_is_refused_once_its_caller_has_lost_the_permission():
    def alter(name, **request):
        SecurityApi(scene.leader.api).alter(
            replace(CALLER, principal=name), pb.AlterSecurityRequest(**request), (responses := []).append
        )
        scene.leader.pump()
        return responses

    scene, both = Scene(), ("ann", "bob")
    scene.leader.api.access.attach(scene.leader.broker)
    scene.succeeds(alter(None, create_users=map(user, both), add_acls=map(administrator, both), enabled=True))
    scene.world.faults.sync_min = scene.world.faults.sync_max = 0.05
    revoked, late = alter("ann", remove_acls=[administrator("bob")]), alter("bob", create_users=[user("eve")])
    scene.succeeds(revoked)
    assert answer(scene.world, late).error.code == pb.NOT_AUTHORIZED
    assert "eve" not in scene.leader.broker.catalogue.security.users


def test_a_previous_password_is_replicated_and_expires():
    def alter(**request):
        wanted, responses = pb.AlterSecurityRequest(**request), []
        scene.follower.enter(lambda: SecurityApi(scene.follower.api).alter(CALLER, wanted, responses.append))
        return responses

    scene, renewed = Scene(), [pb.User(name="ann", credentials=hash_password(b"new", CREDENTIALS))]
    (access := scene.last.api.access).attach(scene.last.broker)
    scene.succeeds(alter(create_users=[user("ann")]))
    logged_in = replace(CALLER, principal="ann", login=access.state.logins["ann"])
    kept = alter(update_users=renewed, keep_previous_ms=5000)
    scene.succeeds(kept)
    seen = []
    access.watchers[lambda: seen.append(access.is_current(logged_in))] = logged_in
    scene.world.run(4)
    assert access.is_current(logged_in)
    scene.world.run(2.5)
    assert seen == [False]
    assert not access.is_current(logged_in)


def test_waiting_changes_outlive_their_leader():
    scene = Scene()
    scene.world.faults.sync_min = scene.world.faults.sync_max = 0.02
    forwarded = [scene.send(kind) for kind in [*ON_ANY_NODE] * 2]
    scene.world.run(0.1)
    direct = [scene.send(kind) for kind in ON_THE_LEADER]
    isolate(scene.world, scene.leader)
    assert sum(map(len, forwarded)) < len(forwarded) / 2
    errors = [error.code for one in forwarded if (error := answer(scene.world, one, 15).error).code]
    assert errors in ([], [pb.QUEUE_EXISTS])  # the one change in flight is resent, and may find its own work done
    assert all(answer(scene.world, responses).error.retriable for responses in direct)
    assert not scene.leader.broker.context.changes._turns._taken


def test_a_change_is_decided_again_after_a_command_that_needs_no_turn():
    scene = Scene()
    broker = scene.leader.broker
    command = ClusterCommand(reserve_ids=ReserveIds(catalogue_version=broker.catalogue.catalogue_version + 1))
    broker.cluster.submit(command, 5, [].append)
    scene.succeeds(scene.send("drain"))


def test_a_bug_in_a_decision_fails_the_simulation():
    scene = Scene()
    with suppress(ZeroDivisionError):  # as a listener would
        scene.leader.broker.context.changes.start(lambda: 1 / 0, [].append)
    with pytest.raises(Exception, match="division by zero"):
        scene.world.run(1)


def bug():
    raise SeededBug


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("deletes", [tuple, bug], ids=["decide", "deletes"])
def test_the_queue_is_bounded_and_outlives_a_bug_in_a_decision(monkeypatch, deletes):
    scene, outcomes = Scene(), []
    monkeypatch.setattr(changes, "WAITING_MAX", 2)
    first = scene.send("mirror")
    scene.leader.broker.context.changes.start(bug, outcomes.append, deletes=deletes)
    third, fourth = scene.send("mirror"), scene.send("mirror")
    assert answer(scene.world, fourth).error.code == pb.THROTTLED
    assert answer(scene.world, outcomes).code == pb.UNKNOWN
    scene.succeeds(first)
    scene.succeeds(third)
