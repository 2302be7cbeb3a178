"""A message to many queues: what its copies share, and that sharing changes nothing for clients."""

import gc
import random

import pytest

from quorumlog.node.broker.amqp.direct import Bypass
from quorumlog.node.broker.core.peers.outbox import Outbox
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_properties
from quorumlog.proto.quotas import FETCH_BYTES
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp import limit_transient, set_policy
from tests.simulation.helpers.broadcast import AUTO_DELETE, DURABLE, EXCLUSIVE, Sender, Subscriber, one_node
from tests.simulation.helpers.costs import calls_in, calls_of
from tests.simulation.scenes import founded

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

CELERY = {"x-message-ttl": 2000, "x-expires": 60_000}
BODY = b"a heartbeat"


def bodies_in(sent):
    return sum(data.count(BODY) for _, data in sent)


@pytest.mark.main_path
def test_a_heartbeat_crosses_to_each_node_once_and_a_copy_takes_few_calls(monkeypatch):
    world = founded()
    flags = [EXCLUSIVE, AUTO_DELETE] * 9
    workers = [Subscriber(world, 1 + at % 3, f"w{at}", one, CELERY).listen() for at, one in enumerate(flags)]
    sender, relayed = Sender(world), calls_of(monkeypatch, Outbox, "relay")
    idle = calls_in(lambda: world.run(0.2))
    calls = calls_in(lambda: [sender.broadcast(BODY, seconds=0.005) for _ in range(40)])
    assert [one.bodies(40) for one in workers] == [[BODY] * 40] * 18
    assert (bodies_in(relayed), calls["Routes.route"], calls["from_record"]) == (2 * 40, 40, 3 * 40)
    assert (calls.total() - idle.total()) / 40 / 18 < 60
    assert {one.counts() for one in workers} == {(40, 40, 40, 0)}


def test_a_copy_that_is_acked_does_not_reach_the_dispatcher():
    def exchange():
        sender.broadcast(BODY, BODY, seconds=0.001)
        for tag, _, _ in reader.deliveries[-2:]:
            reader.send(Method.BASIC_ACK, tag, False)
            world.run(0.001)

    world = one_node()
    (reader := Subscriber(world, 1, "q")).consume("q", prefetch=2)
    sender = Sender(world)
    calls = calls_in(lambda: [exchange() for _ in range(10)])
    assert (calls["Dispatcher._run"], reader.counts()) == (0, (20, 20, 20, 0))


def test_a_backlog_that_nobody_reads_is_scanned_in_lumps_and_counted_at_once():
    world = one_node()
    reader = Subscriber(world, 1, "q", DURABLE)
    sender = Sender(world)
    bodies = [b"%d" % number for number in range(50)]
    calls = calls_in(lambda: [sender.broadcast(body, seconds=0.01) for body in bodies])
    assert calls["ReplicaQueueLog._decode"] < 10
    assert reader.counts() == (50, 0, 0, 50)
    assert reader.listen().bodies(50) == bodies


@pytest.mark.sweep(quick=0)
def test_copies_for_durable_queues_share_their_batch_requests_and_syncs(monkeypatch):
    world = founded()
    readers = [Subscriber(world, 1, f"q{at}", DURABLE) for at in range(18)]
    sender = Sender(world)
    sender.publish(b"ahead", key=b"q3")  # so that the copies have different offsets
    sender.broadcast(b"first", seconds=0.3)
    forwarded = calls_of(monkeypatch, Outbox, "produce_request")
    calls = calls_in(lambda: sender.broadcast(BODY))
    assert (sender.confirmed, bodies_in(forwarded), calls["InternalProducer._seal"]) == ({1, 2, 3}, 2, 1)
    assert (calls["ReplicaQueueLog._decode"], calls["Dispatcher.count_arrivals"]) == (3, 18)
    assert sum(one.counts()[3] for one in readers) == 37
    assert 3 <= calls["MultiRaft._finish_sync"] <= 9  # on each node, one for each leading node
    for one in readers:
        expected = [b"ahead"] * (one.queue == "q3") + [b"first", BODY]
        assert one.listen().bodies(len(expected)) == expected
    world.run(0.5)
    assert sum(one.counts()[2] for one in readers) == 37


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", [1, 2])
def test_each_publishers_order_holds_while_consumers_stall_and_packets_are_lost(seed):
    world, rng = founded(seed), random.Random(seed)
    readers = [Subscriber(world, 1 + at % 3, f"q{at}").listen(no_ack=at < 4) for at in range(6)]
    readers += [Subscriber(world, 1, f"d{at}", DURABLE).listen() for at in range(4)]
    Subscriber(world, 1, "far", AUTO_DELETE)
    readers.append(Subscriber(world, 2, "far", AUTO_DELETE).listen())
    senders, expected = [Sender(world, 1), Sender(world, 2)], {one: [] for one in readers}
    world.faults.loss = world.faults.duplication = 0.005
    for step in range(150):
        number, reader, choice = rng.randrange(2), rng.choice(readers), rng.random()
        bodies = [b"%d %03d %d" % (number, step, at) for at in range(rng.randint(1, 3))]
        if choice < 0.2:
            senders[number].publish(*bodies, key=reader.queue.encode())
            expected[reader] += bodies
            continue
        if choice < 0.7:
            reader.set_writable(not reader.writable)
        elif choice < 0.8 and reader in readers[6:10]:
            reader.call(Method.BASIC_CANCEL, b"tag", False)
            reader.listen()
        elif not reader.no_ack:
            reader.send(Method.BASIC_ACK, 0, True)
        senders[number].broadcast(*bodies, seconds=rng.choice((0, 0, 0.001, 0.03)))
        for each in expected.values():
            each += bodies
    for reader in readers:
        reader.set_writable(True)
    for reader, bodies in expected.items():
        assert sorted(reader.bodies(len(bodies)), key=lambda body: body[0]) == sorted(bodies)
        assert [tag for tag, _, _ in reader.deliveries] == list(range(1, len(bodies) + 1))
    queues = {one: one.broker.catalogue.amqp.queues["/", one.queue].queue_id for one in readers[:4]}
    direct = sum(one.broker.parts.amqp.server.bypassed(queue_id) for one, queue_id in queues.items())
    assert 0.1 < direct / sum(len(expected[one]) for one in queues) < 0.9


def observed(seed):
    """All that clients see of random commands on queues with different arguments."""
    world, rng, seen = one_node(), random.Random(seed), []
    dead, sender = AmqpClient(world, world.nodes[1]).open(), Sender(world)
    dead.declare("dead", exclusive=True)
    dead.consume("dead")
    kinds = [
        {"x-max-priority": 2},
        {"x-max-length": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"},
        {"x-max-length": 2, "x-overflow": "reject-publish"},
        {"x-message-ttl": 75},
    ]
    readers = [Subscriber(world, 1, f"q{at}", (False, True, False), one) for at, one in enumerate(kinds)]
    held = {one: [] for one in readers}
    for reader in readers:
        reader.call(Method.BASIC_QOS, 0, rng.choice((0, 1, 3)), False)
        reader.listen(no_ack=False)
    world.run(0.05)
    for step in range(300):
        reader, choice = rng.choice(readers), rng.random()
        if choice < 0.2:
            properties = encode_properties({"priority": bytes([rng.randrange(3)])})
            sender.broadcast(b"%d" % step, seconds=0, properties=properties)
        elif choice < 0.24:
            seen.append(reader.counts())
        elif choice < 0.26:
            seen.append(reader.call(Method.QUEUE_PURGE, reader.queue, False).message_count)
        elif choice < 0.28:
            reader.call(Method.BASIC_CANCEL, b"tag", False)
            reader.listen(no_ack=rng.random() < 0.3)
        elif choice < 0.3:
            reader.call(Method.CHANNEL_CLOSE, 200, b"", 0, 0)
            reader.call(Method.CHANNEL_OPEN, b"")
            held[reader.listen(no_ack=False)].clear()
        elif choice < 0.6:
            reader.send(Method.BASIC_ACK, 0, True)
            held[reader].clear()
        elif held[reader]:
            tag = held[reader].pop(rng.randrange(len(held[reader])))
            reader.send(Method.BASIC_REJECT if choice < 0.8 else Method.BASIC_ACK, tag, choice < 0.7)
        world.run(0.05)
        for one in readers:
            held[one] += [tag for tag, _, _ in one.deliveries if not one.no_ack]
            seen.append((step, one.queue, one.deliveries, len(sender.methods), len(dead.deliveries)))
            one.deliveries = []
    for one in *readers, dead:
        one.close()
    world.run(1)
    assert sender.broker.parts.amqp._transient.size_bytes == sender.broker.context.relay.memory.sent_bytes == 0
    return [*seen, dead.deliveries, sender.broker.context.drops]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", [3, 6, 12])
def test_clients_see_the_same_with_and_without_direct_delivery(seed, monkeypatch):
    leased, settled = (calls_of(monkeypatch, Bypass, name) for name in ("_lease_newest", "_count_settled"))
    direct = observed(seed)
    assert min(len(leased), len(settled)) > 10
    monkeypatch.setattr(Bypass, "deliver", lambda *_: False)
    assert direct == observed(seed)


@pytest.mark.parametrize("flags", [EXCLUSIVE, DURABLE])
def test_a_queue_that_refuses_its_copy_nacks_the_publish_and_the_others_keep_theirs(flags):
    world = founded()
    readers = [Subscriber(world, 2, f"q{at}", flags).listen() for at in range(3)]
    full = Subscriber(world, 2, "full", flags, {"x-max-length": 0, "x-overflow": "reject-publish"}).listen()
    (sender := Sender(world)).broadcast(BODY)
    assert (sender.next().name, sender.confirmed, full.deliveries) == ("Basic.Nack", set(), [])
    assert [one.bodies(1) for one in readers] == [[BODY]] * 3


def test_a_consumer_that_does_not_read_gets_limits_expiry_and_back_pressure():
    world = founded()
    limits = {"quick": {}, "slow": {}, "short": {"x-max-length": 1}, "brief": {"x-message-ttl": 100}}
    quick, slow, short, brief = (Subscriber(world, 2, name, arguments=one).listen() for name, one in limits.items())
    limit_transient(quick.broker, 100_000)
    sender, bodies = Sender(world), [bytes([number]) * 10_000 for number in range(12)]
    slow.writable = short.writable = brief.writable = False
    for body in bodies:
        sender.broadcast(body)
    world.run(0.5)
    assert (quick.bodies(12), slow.deliveries) == (bodies, [])
    assert 0 < len(sender.confirmed) < 12
    for one in slow, short, brief:
        one.set_writable(True)
    world.run(0.3)
    assert (slow.bodies(12), short.bodies(1), brief.deliveries, len(sender.confirmed)) == (bodies, bodies[-1:], [], 12)


def test_consumers_take_turns_by_priority_and_a_rate_holds():
    world, bodies = founded(), [b"0", b"1", b"2", b"3"]
    sharing = [Subscriber(world, 1, "shared", AUTO_DELETE).listen(priority=one) for one in (0, 1, 1)]
    single = [Subscriber(world, 1, "single", AUTO_DELETE, {"x-single-active-consumer": True}).listen() for _ in "ab"]
    paced = Subscriber(world, 1, "paced").listen()
    assert not set_policy(paced, {"rate": "1/s"}, pattern="paced")
    Sender(world).broadcast(*bodies)
    assert [one.bodies(0) for one in (*sharing, *single, paced)] == [[], bodies[::2], bodies[1::2], bodies, [], [b"0"]]


def test_a_message_that_another_consumer_returns_passes_over_one_that_is_busy():
    world = founded()
    busy, far, idle = (Subscriber(world, one, "q", AUTO_DELETE, {"x-message-ttl": 200}) for one in (1, 2, 1))
    for one, priority in (far, 3), (busy, 2), (idle, 1):
        one.consume("q", prefetch=1, arguments={"x-priority": priority})
    sender = Sender(world)
    for body in b"returned", b"slow":
        sender.broadcast(body, seconds=0.01)
    assert (far.bodies(1), busy.bodies(1)) == ([b"returned"], [b"slow"])
    far.close()
    world.run(1)
    assert idle.deliveries == [[1, True, b"returned"]]


def test_direct_deliveries_count_toward_the_fetch_quota():
    world, bodies = one_node(), [bytes([number]) * 5000 for number in range(10)]
    reader, sender = Subscriber(world, 1, "q").listen(), Sender(world)
    reader.broker.catalogue.quotas.apply(pb.QuotaSettings(quotas=[{"rates": {FETCH_BYTES: 10_000}}]))
    sender.broadcast(*bodies)
    assert 0 < len(reader.deliveries) < 5
    assert reader.bodies(10) == bodies


def test_each_topic_applies_its_own_settings_to_a_shared_batch():
    world, bodies = one_node(), [b"small", bytes(5000), b"small again"]
    stamped, packed = {"message.timestamp.type": "LogAppendTime"}, {"compression.type": "zstd"}
    configs = {"a": stamped, "b": packed, "c": {}, "d": {"max.message.bytes": "2000"}}
    readers = [Subscriber(world, 1, name, DURABLE).listen() for name in configs]
    for name, one in configs.items():
        readers[0].broker.catalogue.topics[name].configs.update(one)
    (sender := Sender(world)).broadcast(*bodies, seconds=0.3)
    assert [one.bodies(0) for one in readers] == [bodies] * 3 + [bodies[::2]]
    assert sender.next().name in ("Basic.Nack", "Channel.Close")


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("flags", [EXCLUSIVE, DURABLE])
def test_a_delivered_broadcast_is_freed_without_the_garbage_collector(flags):
    """It runs only once in about a thousand publishes, however large they are."""

    def copies():
        return sum(type(one) is pb.Record and one.value == BODY for one in gc.get_objects())

    world = one_node()
    subscribers, sender = [Subscriber(world, 1, name, flags).listen() for name in "ab"], Sender(world)
    gc.collect()
    gc.disable()
    try:
        sender.broadcast(*[BODY] * 20, seconds=1)
        assert [one.bodies(20) for one in subscribers] == [[BODY] * 20] * 2
        before = copies()
        gc.collect()
        assert copies() == before
    finally:
        gc.enable()
