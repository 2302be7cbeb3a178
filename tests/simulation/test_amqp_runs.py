"""Runs of publishes and of acks give the same results as one message at a time, with far less work.

A run is a sequence of like frames that arrive together, and that the listener handles as one.
"""

from collections import defaultdict
from random import Random

import pytest
from pamqp import frame as their_frame

from quorumlog.chaos.sim.clients.amqp.client import publish_frames
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.node.amqp.message import AmqpMessage
from quorumlog.node.api.quotas import QuotasApi
from quorumlog.node.listeners.amqp import codec, publishing
from quorumlog.node.listeners.amqp.client import FRAME_MAX
from quorumlog.node.listeners.amqp.codec import Method, method_frame
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_properties, encode_table
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp_methods import (
    NO_WAIT,
    NORMAL_CLOSE,
    basic_ack,
    basic_consume,
    basic_publish,
    basic_qos,
    basic_reject,
    exchange_declare,
    queue_bind,
)
from tests.simulation.helpers.costs import calls_in
from tests.simulation.helpers.security import change_security
from tests.simulation.permission_scene import Scene
from tests.simulation.scenes import answer, fetch, fetched, founded, leader

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

CHANNELS = 1, 2, 3
TX_CHANNEL = 3
"""The channel that uses transactions."""
ACCESS_REFUSED = 403
PRECONDITION_FAILED = 406
TOPICS = {"small": {"max.message.bytes": "2000"}, "compacted": {"cleanup.policy": "compact"}}
"""The settings of two topics, each of which refuses some of the messages."""
PARTITIONS = {"a": 1, "b": 1, "full": 1, "spread": 2, "late": 1, **dict.fromkeys(TOPICS, 1)}
"""The number of partitions of each stored queue and topic."""
# Pairs of exchange and routing key.
ROUTES = [(b"", name) for name in (b"a", b"full", b"spread", b"transient", b"nowhere")]
ROUTES += [(name, b"a") for name in (b"amq.direct", b"amq.fanout", b"amq.headers", b"hash", b"onward", b"delay")]
ROUTES += [(b"ql.topics", name.encode()) for name in TOPICS]


class Client(AmqpClient):
    """Keeps what each channel has received. Confirms count by tag, however they were combined."""

    def __init__(self, *arguments):
        self.received = defaultdict(list)
        """By channel, all frames but confirms."""
        self.outcomes = defaultdict(dict)
        """By channel and delivery tag, "Basic.Ack" or "Basic.Nack"."""
        super().__init__(*arguments)

    def write(self, data, split=None):
        while data:
            size, channel, one = their_frame.unmarshal(data)
            if one.name in ("Basic.Ack", "Basic.Nack"):
                assert one.delivery_tag not in self.outcomes[channel]
                for tag in range(1 if one.multiple else one.delivery_tag, one.delivery_tag + 1):
                    self.outcomes[channel].setdefault(tag, one.name)
            else:
                self.received[channel].append(data[:size])
                self.methods.append(one)
            data = data[size:]

    def on(self, channel, method, *arguments):
        """Call a method on a channel. It must succeed."""
        self.feed(method_frame(channel, method, *arguments))
        assert self.next().name.endswith("Ok")

    def feed_in_pieces(self, data, rng):
        """Send the data in pieces of random sizes. Returns the connection's memory after each piece."""
        held = []
        while data:
            size = rng.choice((1, 30, 3000, 30_000))
            self.feed(data[:size])
            data = data[size:]
            held.append(self.account.held_bytes)
        return held


def connected(seed):
    """A cluster, and a client with all CHANNELS open."""
    world = founded(seed)
    client = Client(world, world.nodes[1]).open()
    for channel in CHANNELS[1:]:
        client.on(channel, Method.CHANNEL_OPEN, b"")
    return world, client


def declare_all(world, client):
    """Create the topics, queues, exchanges and bindings that ROUTES lead to."""
    for name, configs in TOPICS.items():
        create_topic(world, name, 1, configs)
    world.nodes[1].broker.parts.queue_admin.change(pb.CreateQueueRequest(name="spread", partitions=2), lambda _: None)
    for name in "a", "b", "late":
        client.declare(name)
    client.declare("full", arguments={"x-max-length": 7, "x-overflow": "reject-publish"})
    client.declare("transient", exclusive=True)
    for name, kind, table in (
        ("hash", "x-consistent-hash", {"hash-header": "to"}),
        ("onward", "direct", {"alternate-exchange": "amq.headers"}),
        ("delay", "x-delayed-message", {"x-delayed-type": "direct"}),
    ):
        client.on(1, *exchange_declare(name, kind, arguments=table))
    client.on(1, *queue_bind("late", "delay", b"a"))
    for queue in "ab":
        for exchange, key in ("amq.direct", queue.encode()), ("amq.fanout", b""), ("hash", b"10"):
            client.on(1, *queue_bind(queue, exchange, key))
        client.on(1, *queue_bind(queue, "amq.headers", arguments={"to": queue}))


def random_publishes(rng):
    """The frames of two runs for each route. Headers, sizes and sometimes the channel change within a run."""
    frames = []
    for exchange, key in rng.sample(ROUTES * 2, 2 * len(ROUTES)):
        channel = rng.choice(CHANNELS)
        mandatory = rng.random() < 0.5
        for _ in range(rng.choice((3, 8, 20))):
            channel = rng.choice(CHANNELS) if rng.random() < 0.1 else channel
            optional = {"to": rng.choice("abcdef"), "ql-key": rng.choice("wxyz")}
            optional |= rng.choice(({}, {}, {}, {"CC": ["b"]}, {"BCC": ["b"]}, {"x-delay": 3_600_000}))
            headers = {name: value for name, value in optional.items() if rng.random() < 0.7}
            body = b"%d" % len(frames) + bytes(rng.choice((0, 0, 0, 10, 500, 2500)))
            frames.append(method_frame(channel, *basic_publish(exchange, key, mandatory=mandatory)))
            message = AmqpMessage(b"", b"", encode_properties({"headers": encode_table(headers)}), {}, body)
            codec.add_content(frames, channel, message, FRAME_MAX)
    return b"".join(frames)


def stored(world, topic, partition=0):
    node = leader(world, partition, topic)
    records = []
    while rows := fetched(world, fetch(node, len(records), partition=partition, topic=topic)).rows.records:
        records += [(row.key, row.value, list(row.headers)) for row in rows]
    return records


def publish_at_random(seed):
    """Returns all that runs must not change: what is stored, what the client receives, and the connection's memory."""
    world, client = connected(seed)
    rng = Random(seed)
    declare_all(world, client)
    for channel in CHANNELS[:2]:
        client.on(channel, Method.CONFIRM_SELECT, NO_WAIT)
    client.on(TX_CHANNEL, Method.TX_SELECT)
    client.publish(b"first", key=b"a")
    world.run_until(lambda: bool(client.outcomes), 10, "no confirm")
    client.received.clear()
    held = client.feed_in_pieces(random_publishes(rng), rng)
    world.run(2)
    client.feed(method_frame(TX_CHANNEL, Method.TX_COMMIT))
    world.run(2)
    client.methods.clear()
    logs = {
        (name, partition): stored(world, name, partition)
        for name, count in PARTITIONS.items()
        for partition in range(count)
    }
    assert all(logs.values())
    assert {*client.outcomes[1].values(), *client.outcomes[2].values()} == {"Basic.Ack", "Basic.Nack"}
    waiting = client.declare("transient", passive=True).message_count
    return logs, waiting, client.outcomes, client.received, held, client.account.held_bytes


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(3))
def test_runs_of_publishes_change_no_result(seed, monkeypatch):
    in_runs = publish_at_random(seed)
    monkeypatch.setattr(publishing._PublishRun, "admits", lambda *_: False)  # no runs
    assert in_runs == publish_at_random(seed)


def publish_under_limits(case):
    """ann sends the numbers 0 to 59 at once, and bob then sends -1 to the same queue.

    In the cases "key", "BCC" and "user-id", that field of number 40 is forbidden. In "revoked", ann loses her
    permission while the queue is down. In "quota", she sends six seconds' worth of her quota.
    """
    scene = Scene()
    world = scene.world
    bob = scene.amqp("bob")
    bob.call(*queue_bind("t", "amq.topic", b"#"))
    keys = pb.TopicPermission(user="ann", vhost="/", exchange="amq.topic", write="^own$")
    change_security(world, {"grants": {"topic_permissions": [keys]}})
    if case == "quota":
        quota = pb.AlterQuotasRequest(settings={"quotas": [{"user": "ann", "rates": {"produce_bytes": 10_000}}]})
        assert not answer(world, scene.call(QuotasApi(scene.controller.api).alter, quota)).error.code
        world.run(1)
    ann = Client(world, scene.third)
    ann.principal = "ann"
    ann.open().call(Method.CONFIRM_SELECT, NO_WAIT)
    if case == "revoked":
        scene.home.crash()
        world.run(3)
    frames = []
    for number in range(60):
        forbidden = case if number == 40 else ""
        key = b"other" if forbidden == "key" else b"own"
        user = b"bob" if forbidden == "user-id" else b"ann"
        properties = {"user-id": user, "headers": encode_table({"BCC": ["other"]} if forbidden == "BCC" else {})}
        frames.append(method_frame(1, *basic_publish(b"amq.topic", key)))
        message = AmqpMessage(b"", b"", encode_properties(properties), {}, b"%1000d" % number)  # 1,000 bytes
        codec.add_content(frames, 1, message, FRAME_MAX)
    ann.feed(*frames)
    bob.publish(b"-1")
    world.run(1)
    confirmed_soon = len(ann.outcomes[1])
    if case == "revoked":
        scene.deny()
        scene.home.start()
    world.run(8 if case in ("revoked", "quota") else 1)
    closes = [one.reply_code for one in ann.methods if one.name == "Channel.Close"]
    values = [int(value) for _, value, _ in stored(world, "t")]
    return confirmed_soon, values, closes, ann.outcomes[1]


@pytest.mark.parametrize(
    ("case", "stored_count", "closes"),
    [
        ("key", 40, [ACCESS_REFUSED]),
        ("BCC", 40, [ACCESS_REFUSED]),
        ("user-id", 40, [PRECONDITION_FAILED]),
        ("revoked", 0, [ACCESS_REFUSED]),
        ("quota", 60, []),
    ],
)
def test_permissions_and_quotas_hold_for_each_message_of_a_run(case, stored_count, closes):
    confirmed_soon, values, closed_with, outcomes = publish_under_limits(case)
    assert (values.count(-1), closed_with) == (1, closes)
    if case == "quota":
        assert confirmed_soon < 30
    assert [value for value in values if value >= 0] == list(range(stored_count))
    assert [tag for tag in sorted(outcomes) if outcomes[tag] == "Basic.Ack"] == list(range(1, stored_count + 1))


def settle_at_random(seed):
    """Three channels get 60 messages each, and ack or reject most in random order. Near its end, each acks a tag that
    it has settled before, which closes it. Returns the bodies left in the queue, and the frames received.
    """
    world, client = connected(seed)
    rng = Random(seed)
    count = 60
    client.declare()
    client.publish(*[b"%d" % number for number in range(count * len(CHANNELS))])
    world.run(1)
    client.on(TX_CHANNEL, Method.TX_SELECT)
    scripts = {}
    for channel in CHANNELS:
        client.on(channel, *basic_qos(prefetch_count=count))
        client.on(channel, *basic_consume("t", consumer_tag=b"c"))
        world.run(0.5)
        client.methods.clear()
        client.on(channel, Method.BASIC_CANCEL, b"c", NO_WAIT)
        tags = rng.sample(range(5, count + 1), 50)  # 1 to 4 are left for the acks that are inserted below
        script = [basic_reject(tag, requeue=True) if rng.random() < 0.1 else basic_ack(tag) for tag in tags]
        script.insert(rng.randrange(40), basic_ack(3, multiple=True))
        script.insert(rng.randrange(40), (Method.TX_COMMIT,) if channel == TX_CHANNEL else basic_ack(4))
        script.insert(-3, basic_ack(tags[0]))
        scripts[channel] = [method_frame(channel, *command) for command in script]
    frames = []
    while any(scripts.values()):
        script = scripts[rng.choice(CHANNELS)]
        length = rng.randrange(12)
        frames += script[:length]
        del script[:length]
    client.feed_in_pieces(b"".join(frames), rng)
    world.run(2)
    assert sum(one.name == "Channel.Close" for one in client.methods) == len(CHANNELS)
    reader = AmqpClient(world, client.node).open()
    left = reader.declare().message_count
    reader.consume()
    return sorted(reader.bodies(left)), client.received


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seed", range(2))
def test_runs_of_acks_change_no_result(seed, monkeypatch):
    in_runs = settle_at_random(seed)
    monkeypatch.setattr(codec, "single_acks", lambda *_: [])  # no runs
    assert in_runs == settle_at_random(seed)


@pytest.mark.main_path
def test_pipelined_messages_take_few_calls():
    world = founded()
    count = 1000
    client = AmqpClient(world, world.nodes[1]).open()
    client.declare()
    client.call(Method.CONFIRM_SELECT, NO_WAIT)
    frames = [one for number in range(count) for one in publish_frames(b"%d" % number)]
    calls = calls_in(lambda: (client.feed(*frames), world.run(0.5)))
    assert len(client.confirmed) == count
    assert max(calls["Routes.route"], calls["InternalProducer.send"]) < count / 40
    client.consume()
    assert client.bodies(count) == [b"%d" % number for number in range(count)]
    acks = [method_frame(1, *basic_ack(tag + 1)) for tag in range(count)]
    assert calls_in(lambda: client.feed(*acks)).total() < 3 * count
    client.call(Method.CHANNEL_CLOSE, *NORMAL_CLOSE)
    assert AmqpClient(world, client.node).open().declare().message_count == 0
