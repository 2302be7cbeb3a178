"""A request that has waited is judged by the permissions that hold when it is served."""

from functools import partial

import pytest

from quorumlog.chaos.sim.checks.invariants import Invariants
from quorumlog.chaos.sim.clients.vaults import Vaults
from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.committed_metadata import CommittedMetadata
from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.api.amqp import AmqpAdminApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.kafka.share_groups import ShareGroupsApi
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.api.quotas import QuotasApi
from quorumlog.node.api.security import SecurityApi
from quorumlog.node.api.transactions import TransactionsApi
from quorumlog.node.broker.share_groups.positions import PositionCalls
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.util.tasks import Callback
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.rows import NO_RECORD, rows_to_batch
from quorumlog.proto.scram import hash_password
from tests.simulation.helpers.backup import restoring
from tests.simulation.helpers.kafka import at_coordinator
from tests.simulation.helpers.security import change_security
from tests.simulation.permission_scene import Scene
from tests.simulation.scenes import IDLE, acked, answer, batch, isolate, leader, produce, values_on
from tests.simulation.share_client import GROUP

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.fixture
def scene():
    return Scene(pace=IDLE)


@pytest.mark.parametrize(
    "command",
    [
        (Method.BASIC_GET, "t", True),
        (Method.BASIC_CONSUME, "t", b"", False, True, False, False, b""),
        (Method.QUEUE_DECLARE, "t", True, False, False, False, False, b""),
        (Method.QUEUE_PURGE, "t", False),
        (Method.QUEUE_DELETE, "t", False, False, False),
    ],
    ids=lambda command: command[0].name,
)
def test_an_amqp_command_that_waits_for_its_queue(scene, command):
    acked(scene.world, produce(scene.home, batch([b"secret"])))
    ann = scene.amqp("ann")
    scene.home.crash()
    ann.send(*command)
    scene.world.run(1)
    scene.deny()
    scene.home.start()
    assert (scene.messages(), ann.deliveries) == (1, [])
    assert ann.next().reply_code == 403


def test_a_passive_declaration_that_waits_for_the_metadata(scene):
    ann = scene.amqp("ann", scene.home)
    isolate(scene.world, scene.home)
    ann.send(Method.EXCHANGE_DECLARE, "unknown", "direct", True, False, False, False, False, b"")
    scene.deny()
    scene.world.heal()
    assert ann.next().reply_code == 403


@pytest.mark.main_path
def test_a_consumer_gets_nothing_between_the_change_and_the_next_tick(scene):
    (ann := scene.amqp("ann")).consume()
    scene.deny()
    acked(scene.world, produce(scene.home, batch([b"secret"])))
    assert (scene.messages(), ann.deliveries, ann.next().reply_code) == (1, [], 403)


def test_of_two_waiting_publishes_only_the_permitted_one_is_stored(scene):
    ann, bob = scene.amqp("ann"), scene.amqp("bob")
    scene.home.crash()
    scene.world.run(3)
    for client in ann, bob:
        client.send(Method.CONFIRM_SELECT, True)
        client.publish(client.principal.encode())
    scene.world.run(1)
    scene.deny()
    scene.home.start()
    scene.world.run(5)
    assert (values_on(scene.world, scene.home), ann.confirmed, bob.confirmed) == ([b"bob"], set(), {1})
    assert ann.methods[-1].reply_code == 403


def test_a_transaction_is_judged_at_its_commit(scene):
    (ann := scene.amqp("ann")).call(Method.TX_SELECT)
    ann.publish(b"forged")
    scene.world.run(1)
    scene.deny()
    ann.send(Method.TX_COMMIT)
    assert (scene.messages(), ann.next().reply_code) == (0, 403)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("user", ["ann", "bob"])
def test_changes_that_a_cut_off_node_took_by_its_old_acls(scene, user):
    amqp, api = scene.amqp(user, scene.home), scene.home.api
    isolate(scene.world, scene.home)
    scene.deny()
    call = partial(scene.call, caller=RequestContext("grpc", user))
    waiting = [
        call(api.create_topic, pb.CreateTopicRequest(name="new", partitions=1)),
        call(api.alter_topic, pb.AlterTopicRequest(name="t", set={"max.message.bytes": "9999"})),
    ]
    amqp.send(Method.EXCHANGE_DELETE, "missing", False, False)
    scene.world.heal()
    codes = {answer(scene.world, one).error.code for one in waiting}
    expected = ({pb.OK}, "Exchange.DeleteOk") if user == "bob" else ({pb.NOT_AUTHORIZED}, "Channel.Close")
    assert (codes, amqp.next().name) == expected
    assert ("new" in scene.controller.broker.catalogue.topics) == (user == "bob")


def test_a_change_whose_answer_is_lost_has_an_unknown_outcome(scene, monkeypatch):
    cluster, api = scene.third.broker.cluster, scene.third.api
    forward = cluster._forward

    def unanswered(message, seconds, on_result):
        is_change = message.command or message.HasField("request")
        forward(message, seconds, (lambda _: on_result(None)) if is_change else on_result)

    monkeypatch.setattr(cluster, "_forward", unanswered)
    admin, exchange = {"name": "admin", "credentials": hash_password(b"secret")}, {"name": "e", "type": "direct"}
    for method, request in [
        (api.create_topic, pb.CreateTopicRequest(name="new", partitions=1)),
        (SecurityApi(api).alter, pb.AlterSecurityRequest(create_users=[admin])),
        (QuotasApi(api).alter, pb.AlterQuotasRequest()),
        (AmqpAdminApi(api).change_virtual_host, pb.ChangeVirtualHostRequest(name="new")),
        (AmqpAdminApi(api).change_topology, pb.ChangeAmqpTopologyRequest(declare_exchange=exchange)),
    ]:
        error = answer(scene.world, scene.call(method, request, RequestContext("grpc", "bob"))).error
        assert (error.retriable, error.outcome) == (True, pb.OUTCOME_UNKNOWN), error.message


def test_a_change_that_waits_for_its_turn_behind_the_denial(scene):
    scene.begin_denial()
    create = partial(scene.controller.api.create_topic, forward=False)
    assert answer(scene.world, scene.call(create, pb.CreateTopicRequest(name="new"))).error.code == pb.NOT_AUTHORIZED


def test_requests_that_wait_for_the_metadata_of_a_new_topic(scene):
    world, api = scene.world, scene.home.api
    isolate(world, scene.home)
    scene.deny()
    answer(world, scene.call(scene.controller.api.create_topic, pb.CreateTopicRequest(name="new"), CALLER))
    described = scene.call(api.describe_topic, pb.DescribeTopicRequest(name="new"))
    produced = scene.call(api.produce, pb.ProduceRequest(batches=[{"topic": "new", "batch": batch([b"forged"])}]))
    add = pb.AddToTransactionRequest(transactional_id="id", partitions=[{"topic": "new"}])
    added = scene.call(TransactionsApi(api).add, add)
    listed = scene.call(QueuesApi(api).list_queues, pb.ListQueuesRequest(name="t"))
    world.heal()
    assert [answer(world, one).error.code for one in (described, added, listed)] == [pb.NOT_AUTHORIZED] * 3
    assert answer(world, produced).error.code == pb.NOT_YET_AVAILABLE


def test_metadata_that_is_held_while_the_callers_password_changes(scene):
    world, api = scene.world, scene.home.api
    change_security(world, {"users": [{"name": "ann", "credentials": hash_password(b"old")}]})
    caller = RequestContext("grpc", "ann", login=api.access.state.logins["ann"])
    isolate(world, scene.home)
    scene.begin_change(users=[{"name": "ann", "credentials": hash_password(b"new")}])
    held = scene.call(api.metadata, pb.MetadataRequest(topics=["t", "unknown"]), caller)
    world.run(0.1)
    world.heal()
    assert (answer(world, held).error.code, list(held[0].topics)) == (pb.UNAUTHENTICATED, [])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("user", ["ann", "bob"])
def test_a_share_groups_reset_that_waits_for_a_position(scene, user, monkeypatch):
    world, held, results = scene.world, [], []
    node = at_coordinator(world).node
    monkeypatch.setattr(PositionCalls, "ask", lambda *_: Callback(held.append))
    ShareGroupsApi(node.api, RequestContext("kafka", user)).reset(GROUP, {"t": {0: 0}}, results.append)
    world.run_until(lambda: held, 5, "no position is asked for")
    monkeypatch.undo()  # it asks more than once
    scene.deny()
    held.pop()({})
    error = answer(world, results)
    started = any(queue.group == GROUP for queue in scene.controller.broker.catalogue.queues.values())
    assert (error and error.code, started) == ((None, True) if user == "bob" else (pb.NOT_AUTHORIZED, False))


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("how", [{}, {"to": "t"}, {"to": "t", "selection": {"offsets": [0]}}], ids=str)
@pytest.mark.parametrize("user", ["ann", "bob"])
def test_a_redrive_that_waits_for_its_target(scene, user, how):
    """Without `to`, the attached queue delivers its original record again."""
    world, source = scene.world, pb.QueuePartition(queue="q")

    def call(node, method, request):
        return answer(world, scene.call(getattr(QueuesApi(node.api), method), request, CALLER))

    assert not call(scene.third, "change_queue", pb.CreateQueueRequest(name="q", topic="t")).error.code
    world.run(3)
    move = pb.ReassignRequest(placements=[{"topic": "q.dead", "replicas": [scene.third.node_id]}])
    assert not answer(world, scene.call(scene.controller.api.reassign, move, CALLER)).error.code
    acked(world, produce(scene.home, batch([b"letter"])))
    got = call(scene.home, "receive", pb.ReceiveRequest(source=source, max_wait_ms=1000)).deliveries
    rejection = {"action": "REJECT", "lease": {"leader_epoch": got.leader_epoch, "serial": got.first_serial}}
    assert not call(scene.home, "settle", pb.SettleRequest(source=source, settlements=[rejection])).refused
    world.run(5)
    scene.home.crash()
    world.run(3)
    request = pb.RedriveQueueRequest(queue="q", **how)
    results = scene.call(QueuesApi(scene.third.api).redrive_queue, request, RequestContext("grpc", user))
    world.run(1)
    scene.deny()
    scene.home.start()
    world.run(8)
    ready = call(scene.home, "describe_queue", source).ready
    left = call(scene.third, "describe_queue", pb.QueuePartition(queue="q.dead")).ready
    assert (results[0].failure.code, ready, left) == ((pb.OK, 1, 0) if user == "bob" else (pb.NOT_AUTHORIZED, 0, 1))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("user", ["ann", "bob"])
def test_a_purge_of_selected_messages_that_waits_for_the_workers_of_a_former_leader(scene, user):
    world = scene.world
    worker = QueuesApi(scene.home.api).work(CALLER, lambda _: None)
    worker.on_request(pb.WorkRequest(open={"source": {"queue": "t"}, "worker_id": 1}, credit=1))
    acked(world, produce(scene.home, batch([b"held", b"precious"])))
    world.run(1)
    scene.home.crash()
    scene.home.start()
    world.run_until(lambda: scene.home.broker.context.leaders.serving, 10, "no leader")
    request = pb.RedriveQueueRequest(queue="t", single=True, discard=True, selection={"offsets": [1]})
    results = scene.call(QueuesApi(scene.home.api).redrive_queue, request, RequestContext("grpc", user))
    world.run(0.2)
    scene.deny()
    assert not results
    world.run(10)
    assert (results[0].error.code, scene.messages()) == ((pb.OK, 1) if user == "bob" else (pb.NOT_AUTHORIZED, 2))


def test_a_lookup_that_waits_for_a_key(scene):
    world = scene.world
    create = pb.CreateTopicRequest(name="keys", partitions=1, configs={"cleanup.policy": "compact"})
    assert not answer(world, scene.call(scene.controller.api.create_topic, create, CALLER)).error.code
    node = leader(world, topic="keys")
    world.run(1)
    request = pb.LookupRequest(topic="keys", keys=[b"k"], known_offsets=[NO_RECORD], max_wait_ms=20_000)
    ann, bob = (scene.call(node.api.lookup, request, RequestContext("grpc", user)) for user in ("ann", "bob"))
    world.run(2)
    scene.deny()
    assert not ann
    written = rows_to_batch(pb.Rows(records=[{"key": b"k", "value": b"secret"}]), 0)
    scene.call(node.api.produce, pb.ProduceRequest(batches=[{"topic": "keys", "batch": written}]), CALLER)
    assert [one.value for one in answer(world, bob).records] == [b"secret"]
    assert (answer(world, ann).error.code, list(ann[0].records)) == (pb.NOT_AUTHORIZED, [])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_an_outsider_gets_nothing_through_restores_new_acls_restarts_and_a_wipe(seed):
    world = World(seed)
    invariants, world.advertises_kafka = Invariants(world), True
    world.watchers.append(metadata := CommittedMetadata())
    world.found()
    Admission(world)
    invariants.commit_listeners.append(Vaults(world, metadata).on_committed)  # its first restore turns permissions on
    for done, node in enumerate(world.nodes.values(), 1):
        world.run_until(lambda done=done: world.counts["queues_protected"] >= done, 60, "the restores are stuck")
        world.run(2 * world.rng.random())
        node.crash()
        if done == 3:
            node.lose_disk()
        node.start()
    world.run_until(lambda: world.counts["queues_protected"] >= 5, 60, "the restores are stuck")


def test_a_wrong_leader_hint_sends_no_publish_to_a_node_that_may_have_finished_the_restore(monkeypatch):
    world, forwarded = restoring(1), []
    broker = world.nodes[1].broker
    real = broker.router.live_leader
    monkeypatch.setattr(broker.router, "live_leader", lambda group: (2, False) if group < 0 else real(group))
    monkeypatch.setattr(broker.outbox, "produce_request", lambda *request: forwarded.append(request))
    broker.parts.internal_producer.send(b"t" * 16, 0, pb.Record(value=b"forged"), forwarded.append)
    world.run(2)
    assert forwarded == []
