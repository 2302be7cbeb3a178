"""What basic.get and RPC cost in entries, syncs and packets, and that the savings change nothing for clients."""

from collections import Counter

import pytest

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.world import Pace, World
from quorumlog.node.amqp.routing import REPLY_TO
from quorumlog.node.broker.broker import Broker
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.replica.replica import Replica
from quorumlog.proto import client_pb2 as pb
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp import NUMBERS
from tests.simulation.scenes import founded, isolate, leader, others, replica_of

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.fixture
def cost(monkeypatch):
    """Returns the mean counts of an operation on all nodes."""
    counts = Counter()

    def count(owner, method, name, weigh=lambda *_: 1):
        def counted(*arguments, **options):
            counts[name] += weigh(*arguments)
            return original(*arguments, **options)

        original = getattr(owner, method)
        monkeypatch.setattr(owner, method, counted)

    def measure(operation, times):
        operation()
        counts.clear()
        for _ in range(times):
            operation()
        return Counter({name: total / times for name, total in counts.items()})

    count(Replica, "propose", "entries")
    count(SimNode, "submit", "syncs")
    count(World, "send", "raft", lambda *arguments: len(arguments[-1].raft))
    count(World, "send", "relayed", lambda *arguments: len(arguments[-1].relay))
    return measure


class Client(AmqpClient):
    def receive(self):
        self.bodies(1)
        return self.deliveries.pop(0)

    def get(self):
        self.send(Method.BASIC_GET, "t", False)
        self.world.run_until(lambda: bool(self.deliveries or self.methods), 45, "no answer")
        if self.deliveries:
            return self.receive()
        assert self.next().name == "Basic.GetEmpty"
        return None

    def ack(self, delivery):
        self.send(Method.BASIC_ACK, delivery[0], False)
        return delivery[2]

    def listen(self, queue, no_ack=False):
        assert self.call(Method.BASIC_CONSUME, queue, b"c", False, no_ack, False, False, b"").name == "Basic.ConsumeOk"


def two_clients(seed=1):
    """With default timing. They are on the nodes that do not lead the queue `t`."""
    world = founded(seed, pace=Pace())
    Client(world, world.nodes[1]).open().declare()
    world.run(3)
    return world, *(Client(world, node).open() for node in others(world, leader(world)))


def call(caller, server, address):
    caller.publish(b"request")
    request = server.receive()
    server.publish(b"reply", key=address.encode())
    server.ack(request)
    return caller.receive()


def test_gets_share_the_commits_of_their_acks(cost):
    world, client, _ = two_clients()
    world.faults.delay_min = world.faults.delay_max  # as over TCP; a reordered packet would cost a pause of heartbeats
    client.publish(*NUMBERS)
    bodies = []
    each = cost(lambda: bodies.append(client.ack(client.get())), 59)
    assert each <= Counter(entries=0.15, syncs=0.45, raft=0.8, relayed=2.3)
    assert (bodies, client.get()) == (NUMBERS, None)
    (state,) = replica_of(leader(world)).partition.queues.by_id.values()
    assert state.totals["acked"] == len(NUMBERS), "get-empty comes after the commit of all acks"


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("prefetch", [0, 1])
def test_a_call_by_direct_reply_to_takes_one_entry(cost, prefetch):
    _, caller, server = two_clients()
    server.consume(prefetch=prefetch)
    caller.listen(REPLY_TO, no_ack=True)
    (address,) = caller.broker.parts.amqp.server.reply_consumers
    assert cost(lambda: call(caller, server, address), 30) <= Counter(entries=1.15, syncs=3.45, raft=5, relayed=4.6)


@pytest.mark.sweep(quick=0)
def test_a_call_with_a_durable_queue_of_its_own(cost):
    def operation():
        caller.declare("replies")
        caller.listen("replies")
        assert caller.ack(call(caller, server, "replies")) == b"reply"
        assert caller.call(Method.BASIC_CANCEL, b"c", False).name == "Basic.CancelOk"
        assert caller.call(Method.QUEUE_DELETE, "replies", True, True, False).name == "Queue.DeleteOk"
        assert not any("replies" in node.broker.catalogue.queues for node in world.nodes.values())

    world, caller, server = two_clients()
    server.consume()
    assert cost(operation, 10) <= Counter(entries=7.8, syncs=30, raft=55, relayed=10)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(3))
def test_gets_keep_their_order_through_requeues_and_the_loss_of_uncommitted_acks(seed):
    world, client, _ = two_clients(seed)
    client.publish(*NUMBERS[:20])
    for number, body in enumerate(NUMBERS[:20]):
        delivery = client.get()
        if number % 7 == seed:
            client.send(Method.BASIC_REJECT, delivery[0], True)
            delivery = client.get()
            assert delivery[1]
        assert client.ack(delivery) == body
        if number == 12:
            isolate(world, leader(world))
    assert client.get() is None


def test_a_get_finds_the_message_that_the_previous_ack_has_released():
    world = founded(pace=Pace())
    request = pb.CreateQueueRequest(name="t", partitions=1, policy=pb.QueuePolicy(max_running=1))
    world.nodes[1].broker.parts.queue_admin.change(request, lambda _: None)
    world.run(3)
    client = Client(world, others(world, leader(world))[0]).open()
    client.publish(*NUMBERS[:4])
    assert [client.ack(client.get()) for _ in range(2)] == NUMBERS[:2]
    assert (client.get()[2], client.get()) == (NUMBERS[2], None)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(3))
def test_a_new_queue_is_elected_by_its_first_campaign(monkeypatch, seed):
    world, client, _ = two_clients(seed)
    monkeypatch.setattr(Broker, "_campaign_again", lambda *_: None)
    for number in range(6):
        began = world.clock.now()
        assert client.declare(f"q{number}").name == "Queue.DeclareOk"
        assert world.clock.now() - began < 0.2, "in virtual time; an election timeout is longer"


def test_the_next_leader_awaits_a_cancelled_consumer_only_while_it_holds_messages():
    world, holding, finished = two_clients()
    holding.publish(*NUMBERS[:2])
    for client in holding, finished:
        client.call(Method.BASIC_QOS, 0, 1, False)
        client.listen("t")
        client.bodies(1)
    finished.ack(finished.receive())
    for client in holding, finished:
        client.call(Method.BASIC_CANCEL, b"c", False)
    (state,) = replica_of(leader(world)).partition.queues.by_id.values()
    assert state.workers == {holding.broker.parts.subscriptions.readers[0].worker_id}


def test_a_consumer_that_never_acks_still_frees_its_delivery_memory():
    world, client, _ = two_clients()
    Client(world, node := leader(world)).open().consume(prefetch=5)
    client.publish(b"held")
    world.run_until(lambda: node.broker.context.relay.memory.sent_bytes > 0, 5, "no delivery")
    world.run(0.15)
    assert node.broker.context.relay.memory.sent_bytes == 0
