"""The work for a job does not grow with its batch, with other backlogs, or with idle consumers and connections."""

import pytest

from quorumlog.node.broker.consuming import subscription
from quorumlog.node.broker.consuming.server import ConsumerServer
from quorumlog.node.broker.consuming.subscription import Subscription
from quorumlog.node.broker.queues import cache
from quorumlog.node.listeners.amqp import consuming
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.listeners.amqp.connection import AmqpConnection
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.rows import BatchRows
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp import CLOSE, NUMBERS, with_queue
from tests.simulation.helpers.costs import calls_of
from tests.simulation.helpers.queues import call, stats, transfer
from tests.simulation.scenes import IDLE, acked, batch, founded, leader, produce, replica_of

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=0)
def test_backlogs_whose_batches_exceed_the_cache_decode_each_job_about_once(monkeypatch):
    monkeypatch.setattr(cache, "CACHE_BYTES_MAX", 100_000)
    monkeypatch.setattr(cache, "OPENED_BYTES_MAX", 0)
    world, names = founded(), [f"q{number}" for number in range(18)]
    values, node = [b"%d" % number for number in range(1000)], world.nodes[1]
    for name in names:
        call(world, node, "change_queue", pb.CreateQueueRequest(name=name, policy={"dead_letters": ""}))
        acked(world, produce(leader(world, topic=name), batch(values), topic=name))
    world.run(0.3)
    opened, decoded = (calls_of(monkeypatch, BatchRows, name) for name in ("__init__", "decode"))
    for value in values[:30]:
        for name in names:
            got = call(
                world, leader(world, topic=name), "receive", pb.ReceiveRequest(source={"queue": name}, max_messages=1)
            )
            assert [record.value for record in got.deliveries.records] == [value]
    jobs = 30 * len(names)
    assert len(opened) < jobs / 10
    assert sum(stop - start for start, stop in decoded) < 4 * jobs


@pytest.mark.parametrize("channel_limit", [0, 1])
def test_a_delivery_visits_no_idle_consumer(monkeypatch, channel_limit):
    world, writer, reader = with_queue()
    reader.call(Method.BASIC_QOS, 0, channel_limit, True)
    reader.declare("quiet", exclusive=True)
    for name in "t", *["quiet"] * 30:
        reader.consume(name)
    world.run(0.1)
    visits = calls_of(monkeypatch, Subscription, "want")
    for count in range(1, 6):
        writer.publish(b"x")
        reader.bodies(count)
        reader.send(Method.BASIC_ACK, count, False)
    assert len(visits) == 10


@pytest.mark.sweep(quick=0)
def test_an_idle_connection_wakes_for_little_but_its_heartbeats(monkeypatch):
    world, ticks = founded(pace=IDLE), calls_of(monkeypatch, AmqpConnection, "_tick")
    client = AmqpClient(world, world.nodes[1]).open(heartbeat=10)
    client.declare()
    client.consume()
    world.run(19)
    assert (client.heartbeats, client.closed) == (3, False)
    assert len(ticks) <= 7
    world.run(3)
    assert client.closed


@pytest.mark.sweep(quick=0)
def test_a_consumer_lists_what_it_holds_once_for_each_failover_and_in_steps(monkeypatch):
    monkeypatch.setattr(subscription, "CLAIMS_STEP_MAX", 7)
    world, writer, reader = with_queue()
    reader.consume()
    times, now, lease, find = [], reader.broker.clock.now, subscription.QueueDelivery.lease, ConsumerServer.find
    monkeypatch.setattr(subscription.QueueDelivery, "lease", lambda one: times.append(now()) or lease(one))
    for count in 30, 60:
        writer.publish(*NUMBERS[count - 30 : count])
        reader.bodies(count)
        times.clear()
        term = replica_of(leader(world)).raft.term
        monkeypatch.setattr(ConsumerServer, "find", lambda *_: None)  # the next leader is still loading
        transfer(world, "t")
        world.run(0.5)
        monkeypatch.setattr(ConsumerServer, "find", find)
        world.run(3)
        failovers = replica_of(leader(world)).raft.term - term  # the preferred leader may have returned
        assert (len(times), max(map(times.count, times))) == (count * failovers, 7)
        assert (reader.bodies(count), stats(world).leased) == (NUMBERS[:count], count)
    monkeypatch.setattr(subscription, "SETTLEMENTS_MAX", 7)
    leader(world).crash()
    reader.send(Method.BASIC_ACK, 50, True)
    assert reader.call(*CLOSE).name == "Connection.CloseOk"
    assert (stats(world).ready, stats(world).totals["acked"]) == (10, 50)


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("crash_after", [4, None, 1, 9])
def test_many_messages_are_settled_in_steps_and_no_faster_than_they_commit(monkeypatch, crash_after, in_transaction):
    monkeypatch.setattr(subscription, "SETTLEMENTS_MAX", 5)
    monkeypatch.setattr(consuming, "STEP_MAX", 10)
    world, writer, reader = with_queue()
    reader.consume()
    writer.publish(*NUMBERS[:60])
    reader.bodies(60)
    times, in_flight, settle, write = [], [], Subscription.settle, Subscription._write_settlements

    def counted(one, request):
        write(one, request)
        in_flight.append(sum(len(some) for _, some in one._uncommitted_requests))

    monkeypatch.setattr(Subscription, "_write_settlements", counted)
    monkeypatch.setattr(Subscription, "settle", lambda *all_: times.append(reader.broker.clock.now()) or settle(*all_))
    if in_transaction:
        reader.call(Method.TX_SELECT)
    reader.send(Method.BASIC_ACK, 30, True)
    if in_transaction:
        reader.send(Method.TX_COMMIT)
    reader.send(*CLOSE)
    if crash_after:
        while len(in_flight) < crash_after:
            world.run(0.001)
        leader(world).crash()
    while not reader.closed:
        world.run(0.001)
    assert (stats(world).ready, stats(world).leased) == (30, 0)
    assert (max(in_flight), max(map(times.count, times))) == (5, 10)


@pytest.mark.parametrize("closes", [False, True])
def test_messages_that_return_in_steps_keep_their_order_for_a_single_active_consumer(monkeypatch, closes):
    monkeypatch.setattr(subscription, "SETTLEMENTS_MAX", 5)
    monkeypatch.setattr(consuming, "STEP_MAX", 10)
    _, first, second = with_queue(arguments={"x-single-active-consumer": True})
    first.consume(prefetch=30)
    second.consume()
    second.publish(*NUMBERS[:60])
    first.bodies(30)
    if closes:
        first.send(*CLOSE)
        assert second.bodies(60) == NUMBERS[:60]
    else:
        first.send(Method.BASIC_NACK, 30, True, True)
        assert first.bodies(60) == NUMBERS[:30] * 2
