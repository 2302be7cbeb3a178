"""Runs of publishes and of acks give the same results as one message at a time, with far less work."""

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
from tests.simulation.helpers.costs import calls_in
from tests.simulation.helpers.security import change_security
from tests.simulation.permission_scene import Scene
from tests.simulation.scenes import answer, fetch, fetched, founded, leader

pytestmark = pytest.mark.slow

CHANNELS = 1, 2, 3
TOPICS = {"small": {"max.message.bytes": "2000"}, "compacted": {"cleanup.policy": "compact"}}
PARTITIONS = {"a": 1, "b": 1, "full": 1, "spread": 2, "late": 1, **dict.fromkeys(TOPICS, 1)}
ROUTES = [(b"", name) for name in (b"a", b"full", b"spread", b"transient", b"nowhere")]
ROUTES += [(name, b"a") for name in (b"amq.direct", b"amq.fanout", b"amq.headers", b"hash", b"onward", b"delay")]
ROUTES += [(b"ql.topics", name.encode()) for name in TOPICS]


class Client(AmqpClient):
    """Keeps what each channel has received. Confirms count by tag, however they were combined."""

    def __init__(self, *arguments):
        self.received, self.outcomes = defaultdict(list), defaultdict(dict)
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
        self.feed(method_frame(channel, method, *arguments))
        assert self.next().name.endswith("Ok")

    def feed_in_pieces(self, data, rng):
        """Returns the connection's memory after each."""
        held = []
        while data:
            size = rng.choice((1, 30, 3000, 30_000))
            self.feed(data[:size])
            data = data[size:]
            held.append(self.account.held_bytes)
        return held


def connected(seed):
    world = founded(seed)
    client = Client(world, world.nodes[1]).open()
    for channel in CHANNELS[1:]:
        client.on(channel, Method.CHANNEL_OPEN, b"")
    return world, client


def declare_all(world, client):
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
        client.on(1, Method.EXCHANGE_DECLARE, name, kind, False, True, False, False, False, encode_table(table))
    client.on(1, Method.QUEUE_BIND, "late", "delay", b"a", False, b"")
    for queue in "ab":
        for exchange, key in ("amq.direct", queue.encode()), ("amq.fanout", b""), ("hash", b"10"):
            client.on(1, Method.QUEUE_BIND, queue, exchange, key, False, b"")
        client.on(1, Method.QUEUE_BIND, queue, "amq.headers", b"", False, encode_table({"to": queue}))


def random_publishes(rng):
    frames = []
    for exchange, key in rng.sample(ROUTES * 2, 2 * len(ROUTES)):
        channel, mandatory = rng.choice(CHANNELS), rng.random() < 0.5
        for _ in range(rng.choice((3, 8, 20))):
            channel = rng.choice(CHANNELS) if rng.random() < 0.1 else channel
            optional = {"to": rng.choice("abcdef"), "ql-key": rng.choice("wxyz")}
            optional |= rng.choice(({}, {}, {}, {"CC": ["b"]}, {"BCC": ["b"]}, {"x-delay": 3_600_000}))
            headers = {name: value for name, value in optional.items() if rng.random() < 0.7}
            body = b"%d" % len(frames) + bytes(rng.choice((0, 0, 0, 10, 500, 2500)))
            frames.append(method_frame(channel, Method.BASIC_PUBLISH, exchange, key, mandatory, False))
            message = AmqpMessage(b"", b"", encode_properties({"headers": encode_table(headers)}), {}, body)
            codec.add_content(frames, channel, message, FRAME_MAX)
    return b"".join(frames)


def stored(world, topic, partition=0):
    records, node = [], leader(world, partition, topic)
    while rows := fetched(world, fetch(node, len(records), partition=partition, topic=topic)).rows.records:
        records += [(row.key, row.value, list(row.headers)) for row in rows]
    return records


def publish_at_random(seed):
    (world, client), rng = connected(seed), Random(seed)
    declare_all(world, client)
    for channel in CHANNELS[:2]:
        client.on(channel, Method.CONFIRM_SELECT, False)
    client.on(3, Method.TX_SELECT)
    client.publish(b"first", key=b"a")
    world.run_until(lambda: bool(client.outcomes), 10, "no confirm")
    client.received.clear()
    held = client.feed_in_pieces(random_publishes(rng), rng)
    world.run(2)
    client.feed(method_frame(3, Method.TX_COMMIT))
    world.run(2)
    client.methods.clear()
    logs = {(name, at): stored(world, name, at) for name, count in PARTITIONS.items() for at in range(count)}
    assert all(logs.values())
    assert {*client.outcomes[1].values(), *client.outcomes[2].values()} == {"Basic.Ack", "Basic.Nack"}
    waiting = client.declare("transient", passive=True).message_count
    return logs, waiting, client.outcomes, client.received, held, client.account.held_bytes


@pytest.mark.parametrize("seed", range(3))
def test_runs_of_publishes_change_no_result(seed, monkeypatch):
    in_runs = publish_at_random(seed)
    monkeypatch.setattr(publishing._PublishRun, "admits", lambda *_: False)
    assert in_runs == publish_at_random(seed)


def publish_under_limits(case):
    """ann sends 60 messages at once, and bob then sends one to the same queue."""
    scene = Scene()
    world, bob = scene.world, scene.amqp("bob")
    bob.call(Method.QUEUE_BIND, "t", "amq.topic", b"#", False, b"")
    keys = pb.TopicPermission(user="ann", vhost="/", exchange="amq.topic", write="^own$")
    change_security(world, {"grants": {"topic_permissions": [keys]}})
    if case == "quota":
        quota = pb.AlterQuotasRequest(settings={"quotas": [{"user": "ann", "rates": {"produce_bytes": 10_000}}]})
        assert not answer(world, scene.call(QuotasApi(scene.controller.api).alter, quota)).error.code
        world.run(1)
    ann = Client(world, scene.third)
    ann.principal = "ann"
    ann.open().call(Method.CONFIRM_SELECT, False)
    if case == "revoked":
        scene.home.crash()
        world.run(3)
    frames = []
    for number in range(60):
        odd = case if number == 40 else ""
        key, user = b"other" if odd == "key" else b"own", b"bob" if odd == "user-id" else b"ann"
        properties = {"user-id": user, "headers": encode_table({"BCC": ["other"]} if odd == "BCC" else {})}
        frames.append(method_frame(1, Method.BASIC_PUBLISH, b"amq.topic", key, False, False))
        message = AmqpMessage(b"", b"", encode_properties(properties), {}, b"%1000d" % number)
        codec.add_content(frames, 1, message, FRAME_MAX)
    ann.feed(*frames)
    bob.publish(b"-1")
    world.run(1)
    confirmed_soon = len(ann.outcomes[1])
    if case == "revoked":
        scene.deny()
        scene.home.start()
    world.run(8)
    closes = [one.reply_code for one in ann.methods if one.name == "Channel.Close"]
    values = [int(value) for _, value, _ in stored(world, "t")]
    return confirmed_soon, values, closes, ann.outcomes[1]


@pytest.mark.parametrize(
    ("case", "count", "closes"),
    [("key", 40, [403]), ("BCC", 40, [403]), ("user-id", 40, [406]), ("revoked", 0, [403]), ("quota", 60, [])],
)
def test_permissions_and_quotas_hold_for_each_message_of_a_run(case, count, closes):
    confirmed_soon, values, closed_with, outcomes = publish_under_limits(case)
    assert (values.count(-1), closed_with) == (1, closes)
    assert confirmed_soon < 30 or case != "quota"
    assert [value for value in values if value >= 0] == list(range(count))
    assert [tag for tag in sorted(outcomes) if outcomes[tag] == "Basic.Ack"] == list(range(1, count + 1))


def settle_at_random(seed):
    """Each channel ends with a tag that it has settled before."""
    (world, client), rng, count = connected(seed), Random(seed), 60
    client.declare()
    client.publish(*[b"%d" % number for number in range(count * len(CHANNELS))])
    world.run(1)
    client.on(3, Method.TX_SELECT)
    scripts = {}
    for channel in CHANNELS:
        client.on(channel, Method.BASIC_QOS, 0, count, False)
        client.on(channel, Method.BASIC_CONSUME, "t", b"c", False, False, False, False, b"")
        world.run(0.5)
        client.methods.clear()
        client.on(channel, Method.BASIC_CANCEL, b"c", False)
        tags = rng.sample(range(5, count + 1), 50)
        script = [
            (Method.BASIC_REJECT, tag, True) if rng.random() < 0.1 else (Method.BASIC_ACK, tag, False) for tag in tags
        ]
        script.insert(rng.randrange(40), (Method.BASIC_ACK, 3, True))
        script.insert(rng.randrange(40), (Method.TX_COMMIT,) if channel == 3 else (Method.BASIC_ACK, 4, False))
        script.insert(-3, (Method.BASIC_ACK, tags[0], False))
        scripts[channel] = [method_frame(channel, *command) for command in script]
    frames = []
    while any(scripts.values()):
        script, length = scripts[rng.choice(CHANNELS)], rng.randrange(12)
        frames += script[:length]
        del script[:length]
    client.feed_in_pieces(b"".join(frames), rng)
    world.run(2)
    assert sum(one.name == "Channel.Close" for one in client.methods) == len(CHANNELS)
    reader = AmqpClient(world, client.node).open()
    left = reader.declare().message_count
    reader.consume()
    return sorted(reader.bodies(left)), client.received


@pytest.mark.parametrize("seed", range(2))
def test_runs_of_acks_change_no_result(seed, monkeypatch):
    in_runs = settle_at_random(seed)
    monkeypatch.setattr(codec, "single_acks", lambda *_: [])
    assert in_runs == settle_at_random(seed)


@pytest.mark.main_path
def test_pipelined_messages_take_few_calls():
    world, count = founded(), 1000
    client = AmqpClient(world, world.nodes[1]).open()
    client.declare()
    client.call(Method.CONFIRM_SELECT, False)
    frames = [one for number in range(count) for one in publish_frames(b"%d" % number)]
    calls = calls_in(lambda: (client.feed(*frames), world.run(0.5)))
    assert len(client.confirmed) == count
    assert max(calls["Routes.route"], calls["InternalProducer.send"]) < count / 40
    client.consume()
    assert client.bodies(count) == [b"%d" % number for number in range(count)]
    acks = [method_frame(1, Method.BASIC_ACK, tag + 1, False) for tag in range(count)]
    assert calls_in(lambda: client.feed(*acks)).total() < 3 * count
    client.call(Method.CHANNEL_CLOSE, 200, b"", 0, 0)
    assert AmqpClient(world, client.node).open().declare().message_count == 0
