"""MQTT on nodes that are short of memory or closed to strangers, under virtual time."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from quorumlog.chaos.sim.clients.mqtt import packets as client_packets
from quorumlog.node.api.quotas import QuotasApi
from quorumlog.node.listeners.mqtt.connection import mqtt_connections
from quorumlog.node.mqtt.packets import PUBACK
from quorumlog.node.mqtt.wire import Reason
from quorumlog.node.net.connection import ListenerContext
from quorumlog.node.security.principals import SigningKey, Token
from quorumlog.node.telemetry.metrics import Metric, Sample
from quorumlog.node.telemetry.survey import survey_mqtt
from quorumlog.proto import client_pb2 as pb
from tests.simulation.mqtt_client import MqttClient, publish_packet
from tests.simulation.scenes import founded

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def test_stalled_subscribers_do_not_fill_the_pool_and_lose_nothing(fleet):
    pool = fleet.nodes[0].api.pool
    pool.size_bytes_max = 2 << 20
    stalled = [fleet.client(0, acks=False).connect(ReceiveMaximum=1).subscribe("a") for _ in range(10)]
    payloads = [b"%02d" % number + bytes(20_000) for number in range(30)]
    fleet.client(1).connect().publish("a", *payloads)
    fleet.world.run(0.5)
    assert pool.held_bytes < pool.size_bytes_max / 2
    assert fleet.client(0).connect().publish("b", b"served") == Reason.SUCCESS
    for one in stalled:
        one.acks = True
        one.feed(client_packets.ack(PUBACK, one.messages[0].packet_id))
    assert [one.take_payloads(0.2) for one in stalled] == [payloads] * 10


def test_half_read_packets_that_fill_the_pool_finish_one_after_another(fleet):
    writers = [fleet.client(0).connect() for _ in range(4)]
    fleet.nodes[0].api.pool.size_bytes_max = 200_000
    packet = publish_packet(b"a", bytes(100_000))
    for one in writers:
        one.feed(packet[:-1])
    assert not all(one.reading for one in writers)
    while writers:
        fleet.world.run_until(lambda: any(one.reading for one in writers), 5, "all wait for each other")
        first = next(one for one in writers if one.reading)
        writers.remove(first)
        first.feed(packet[-1:])
        first.next(PUBACK)


def test_a_quota_slows_deliveries_down(fleet):
    settings = pb.QuotaSettings(quotas=[{"user": "ann", "rates": {"fetch_bytes": 100_000}}])
    assert not fleet.call(QuotasApi(fleet.keeper.api).alter, pb.AlterQuotasRequest(settings=settings)).error.code
    reader = fleet.client(0, user="ann").connect().subscribe("a")
    fleet.client(1).connect().publish("a", *[bytes(50_000)] * 8)
    early = len(reader.take_payloads())
    assert 0 < early < 8
    assert len(reader.take_payloads(4)) == 8 - early


def test_with_login_required_a_token_works_until_it_expires(fleet):
    node = fleet.nodes[0]
    now = node.broker.clock.wall_ms() / 1000
    config = replace(node.broker.config, oidc_issuer="https://login.example.org", oidc_audience="q")
    node.listeners["mqtt"] = mqtt_connections(ListenerContext(node.api, config, node.clock))
    node.api.access.login_required = True
    key = SigningKey(key_id=None, algorithms=(), public_key=None)
    token = Token("oidc:d1", groups=frozenset(), issued_at=now, expires_at=now + 3, accepted_until=now + 3, key=key)
    # This verifier takes any text for that token.
    node.api.tokens.enable(SimpleNamespace(clock=node.broker.clock, verify=lambda _, done: done(token)))
    assert fleet.client(0).try_connect("") == Reason.NOT_AUTHORIZED
    device = fleet.client(0).connect(login=(b"", b"t" * 5000))  # no user, and a long token as the password
    assert device.publish("a", b"x") == Reason.SUCCESS
    fleet.world.run(4)
    node.enter(node.api.tokens.tick)
    assert device.ended() == Reason.NOT_AUTHORIZED


def test_only_nodes_that_serve_mqtt_report_it():
    world = founded()
    sample = Sample()  # its `numbers` are by metric, and then by the tuple of label values
    survey_mqtt(world.nodes[1].broker, sample)
    assert not sample.numbers
    MqttClient(world.nodes[1]).connect().publish("a", b"x", retain=True)
    world.run(0.2)
    for node in world.nodes.values():
        survey_mqtt(node.broker, sample)
    assert sample.numbers[Metric.MQTT_CONNECTIONS] == sample.numbers[Metric.MQTT_SESSIONS] == {(): 1}
    assert sample.numbers[Metric.MQTT_RETAINED][()] > 0
    assert all(0 < sample.numbers[Metric.MQTT_LIMIT_USED][limit,] < 0.01 for limit in ("sessions", "retained"))
