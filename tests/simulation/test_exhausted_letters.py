"""Share groups and quorum queues keep what has used up its attempts, out of their clients' sight."""

import random

import pytest

from quorumlog.chaos.sim.clients.kafka.share_load import ACCEPT, REJECT, RELEASE
from quorumlog.core.queues.session import WorkSession
from quorumlog.node.api.context import RequestContext
from quorumlog.node.api.queues import QueuesApi
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.metadata import share_groups as shares
from quorumlog.node.util.drops import Drop
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand
from quorumlog.proto.names import ROCKETMQ_GROUP, group_queue_name
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.consumers import change_queue, store
from tests.simulation.helpers.amqp import set_policy, with_queue
from tests.simulation.helpers.kafka import EARLIEST, alter_queue, started
from tests.simulation.helpers.queues import CONTEXT, call, stats
from tests.simulation.helpers.security import change_security
from tests.simulation.helpers.topics import controller
from tests.simulation.scenes import leader, restart, values_on, with_topic
from tests.simulation.share_client import GROUP

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

ONE_ATTEMPT = {"x-queue-type": "quorum", "x-delivery-limit": 0}
TWO_ATTEMPTS = EARLIEST | {shares.DELIVERY_LIMIT: "2"}


def letters_queue(world):
    [name] = next(iter(world.brokers().values())).catalogue.letter_sources
    return name


def letters(world):
    world.run(3)
    name = letters_queue(world)
    return values_on(world, leader(world, topic=name), topic=name)


def dropped(world, reason):
    return sum(node.broker.context.drops[reason] for node in world.nodes.values())


def fail(client, *bodies, requeue=True):
    """Publish messages, and reject each on its first delivery."""
    seen = len(client.deliveries)
    client.publish(*bodies)
    client.bodies(seen + len(bodies))
    for tag, _, _ in client.deliveries[seen:]:
        client.send(Method.BASIC_REJECT, tag, requeue)
    client.world.run(0.5)


def redrive(world, queue):
    node = leader(world, topic=letters_queue(world))
    response = call(world, node, "redrive_queue", pb.RedriveQueueRequest(queue=queue))
    assert not response.error.code
    return response.moved


def exhaust_first_record(client):
    assert client.fetch() == [(0, 2, 1)]
    assert client.fetch((0, 2, RELEASE, REJECT, ACCEPT)) == [(0, 0, 2)]
    assert client.fetch((0, 0, RELEASE)) == []


@pytest.mark.main_path
def test_a_share_group_moves_on_as_on_kafka_and_a_redrive_brings_the_record_back():
    world, admin, a, _ = started(3, configs=TWO_ATTEMPTS)
    exhaust_first_record(a)
    assert letters(world) == [b"v"]
    assert (admin.offsets(), dropped(world, Drop.MAX_ATTEMPTS), dropped(world, Drop.REJECTED)) == ([(3, 0)], 0, 1)
    assert [topic["name"] for topic in admin.call("Metadata", topics=None)["topics"]] == ["t"]
    assert list(admin.broker.parts.groups.topics.names()) == ["t"]

    [queue] = shares.all_queues(admin.broker.catalogue, GROUP)
    assert redrive(world, queue.name) == 1
    assert a.fetch() == [(0, 0, 1)]


def test_only_an_explicit_choice_makes_a_share_group_drop():
    world, admin, a, _ = started(3, configs=TWO_ATTEMPTS | {shares.DEAD_LETTERS: "dlq"})
    assert not admin.configure({shares.DEAD_LETTERS: None})
    [queue] = shares.all_queues(admin.broker.catalogue, GROUP)
    assert not queue.drops_exhausted
    alter_queue(admin, dead_letters="")
    exhaust_first_record(a)
    world.run(2)
    assert (dropped(world, Drop.MAX_ATTEMPTS), admin.broker.catalogue.letter_sources) == (1, {})


def exhaust_by_leases(world, queue, topic):
    """Allow one attempt, and let its lease run out."""
    policy = pb.QueuePolicy(max_attempts=1, lease_ms=1000)
    change_queue(world, pb.AlterQueueRequest(name=queue, policy=policy, fields=["max_attempts", "lease_ms"]))
    world.run(1)
    session = WorkSession(pb.QueuePartition(queue=queue), 7, 1, wake=lambda: None)
    stream = QueuesApi(leader(world, topic=topic).api).work(CONTEXT, lambda _: None)
    stream.on_request(session.open_request())
    stream.on_request(session.next_request(renew=True))
    world.run(5)


@pytest.mark.sweep(quick=0)
def test_a_rocketmq_group_without_dead_letters_keeps_what_an_operators_limit_exhausts():
    world, _ = with_topic()
    name = group_queue_name(ROCKETMQ_GROUP, "shop", "t")
    policy = pb.QueuePolicy(follows_retention=True, ordered_by_key=True, dead_letters="", max_attempts=0)
    request = pb.CreateQueueRequest(name=name, topic="t", group="shop", group_type=ROCKETMQ_GROUP, policy=policy)
    change_queue(world, request)
    store(world, b"poison")
    exhaust_by_leases(world, name, "t")
    assert letters(world) == [b"poison"]
    assert redrive(world, name) == 1


def test_a_shared_subscription_keeps_what_an_operators_limit_exhausts(fleet):
    fleet.client(0).resume("away").subscribe("$share/g/a").disconnect()
    fleet.world.run(3)
    fleet.produce(pb.Record(key=b"a", value=b"poison"))
    [name] = fleet.keeper.broker.catalogue.queues
    exhaust_by_leases(fleet.world, name, "mqtt")
    assert letters(fleet.world) == [b"poison"]
    assert redrive(fleet.world, name) == 1


def limit_queues(world, count):
    command = ClusterCommand(alter_quotas=pb.QuotaSettings(limits={"queues": count}))
    controller(world).broker.cluster.submit(command, 10, lambda _: None)
    world.run(1)


@pytest.mark.sweep(quick=0)
def test_at_the_limit_on_queues_a_letter_waits_and_says_why():
    world, client, _ = with_queue(arguments=ONE_ATTEMPT)
    limit_queues(world, 1)
    client.consume()
    fail(client, b"poison")
    world.run(3)
    assert "queues" in stats(world).problem
    limit_queues(world, 2)
    assert letters(world) == [b"poison"]


def test_a_quorum_queue_keeps_only_exhausted_messages_and_amqp_clients_cannot_tell():
    world, client, other = with_queue(arguments=ONE_ATTEMPT)
    client.consume()
    fail(client, b"poison")
    fail(client, b"unwanted", requeue=False)
    assert letters(world) == [b"poison"]
    assert other.declare(arguments=ONE_ATTEMPT).message_count == 0
    assert other.declare("t.dead", arguments={"x-max-length": 5}).message_count == 0
    assert other.declare(letters_queue(world), passive=True).reply_code == 404
    assert redrive(world, "t") == 1
    assert client.bodies(3)[-1] == b"poison"


def test_letters_outlive_their_queue_and_its_successor_adds_to_them():
    world, client, other = with_queue(arguments=ONE_ATTEMPT)
    client.consume()
    fail(client, b"first")
    assert letters(world) == [b"first"]
    assert other.call(Method.QUEUE_DELETE, "t", False, False, False).name == "Queue.DeleteOk"
    other.declare(arguments=ONE_ATTEMPT)
    other.consume()
    fail(other, b"second")
    assert letters(world) == [b"first", b"second"]


def test_a_dead_letter_exchange_comes_first_unless_no_queue_takes_the_letter():
    full_at_one = {"x-max-length": 1, "x-overflow": "reject-publish"}
    world, client, other = with_queue(arguments=ONE_ATTEMPT)
    client.consume()
    assert not set_policy(other, {"dead-letter-exchange": "", "dead-letter-routing-key": "parked"})
    fail(client, b"unroutable")
    assert letters(world) == [b"unroutable"]
    other.declare("parked", arguments=full_at_one)
    fail(client, b"routed")
    assert letters(world) == [b"unroutable"]
    fail(client, b"refused")
    assert letters(world) == [b"unroutable", b"refused"]
    assert other.declare("parked", arguments=full_at_one).message_count == 1
    assert dropped(world, Drop.DEAD_LETTER_UNROUTABLE) == dropped(world, Drop.DEAD_LETTER_REFUSED) == 0


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(6))
def test_each_letter_is_kept_once_whenever_a_node_crashes(seed):
    rng = random.Random(seed)
    world, client, _ = with_queue(seed, arguments=ONE_ATTEMPT)
    bodies = [b"%d" % number for number in range(8)]
    client.consume()
    client.publish(*bodies)
    client.bodies(len(bodies))
    world.run(0.3)
    client.send(Method.BASIC_NACK, 0, True, True)
    world.run(rng.choice([0.001, 0.005, 0.02, 0.05, 0.2]))
    restart(world, rng.choice(list(world.nodes.values())))
    world.run(3)
    survivor = AmqpClient(world, leader(world)).open()
    survivor.consume()
    world.run(1)
    survivor.close()  # which fails what the crash has returned
    world.run(2)
    kept = letters(world)
    waiting = AmqpClient(world, leader(world)).open()
    waiting.consume()
    world.run(1)
    assert sorted(kept + waiting.bodies(0)) == bodies


def acl(user, kind, name, **more):
    return pb.Acl(principal=user, operation="read", resource_type=kind, name=name, **more)


def readers_of_letters(world, acls):
    """Turn permissions on with these ACLs, and return those of their users who may peek at the letters."""

    def may_peek(user):
        context = RequestContext("test", user)
        steps = access.queue_steps(context, "peek_queue", letters_queue(world))
        return all(access.allows(context, *step) for step in steps)

    assert letters(world)
    change_security(world, {"acls": acls})
    access = leader(world).api.access
    return set(filter(may_peek, (one.principal for one in acls)))


def test_a_groups_letters_need_the_permissions_of_its_own_queue():
    world, _, a, _ = started(3, configs=TWO_ATTEMPTS)
    exhaust_first_record(a)
    member = [acl("member", "topic", "t"), acl("member", "group", GROUP)]
    others = [acl("reader", "topic", "t"), acl("namesake", "topic", GROUP, prefixed=True)]
    assert readers_of_letters(world, member + others) == {"member"}


def test_a_quorum_queues_letters_need_the_permissions_of_that_queue():
    world, client, _ = with_queue(arguments=ONE_ATTEMPT)
    client.consume()
    fail(client, b"poison")
    acls = [acl("worker", "topic", "t"), acl("namesake", "topic", "t-", prefixed=True)]
    assert readers_of_letters(world, acls) == {"worker"}
