"""AMQP on a simulated cluster: commits before answers, failover, lossy links, backpressure and bad input."""

import random
from dataclasses import replace
from functools import partial, reduce

import pytest

from quorumlog.chaos.sim.clients.amqp.client import publish_frames
from quorumlog.node.broker.amqp import publisher
from quorumlog.node.broker.core.cluster.contact import CUT_OFF_SECONDS
from quorumlog.node.broker.produce import internal_producer
from quorumlog.node.listeners.amqp import publishing
from quorumlog.node.listeners.amqp.codec import CONTENT_HEADER, Method, frame, method_frame
from quorumlog.node.listeners.amqp.connection import amqp_connections
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.net.connection import ListenerContext
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_properties, encode_table, long_string
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp import CLOSE, FAULTS, NUMBERS, limit_transient, with_queue
from tests.simulation.helpers.queues import call, stats
from tests.simulation.scenes import isolate, leader, others, replica_of, restart, values_on

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.main_path
def test_confirms_and_close_ok_wait_for_the_commit_and_connections_share_a_batch():
    world, careful, _ = with_queue()
    hasty, silent = (AmqpClient(world, careful.node).open() for _ in range(2))
    careful.call(Method.CONFIRM_SELECT, False)
    careful.publish(NUMBERS[0])
    world.run(1.5)
    before = replica_of(leader(world)).raft.last_index
    for node in world.nodes.values():
        node.hold_syncs()
    for client, bodies in (careful, NUMBERS[1:20]), (hasty, NUMBERS[20:40]), (silent, NUMBERS[40:]):
        client.connection.on_data(b"".join(one for body in bodies for one in publish_frames(body)))
    silent.close()
    hasty.send(*CLOSE)
    world.run(0.1)
    assert (careful.confirmed, hasty.methods, replica_of(leader(world)).raft.last_index) == ({1}, [], before + 1)
    for node in world.nodes.values():
        node.release_syncs()
    assert hasty.next().name == "Connection.CloseOk"
    world.run(0.1)
    assert (len(careful.confirmed), hasty.account.held_bytes, silent.account.held_bytes) == (20, 0, 0)
    for node in world.nodes.values():
        restart(world, node)
    assert values_on(world, leader(world)) == NUMBERS


def test_a_ttl_of_zero_drops_only_what_no_consumer_waits_for():
    world, writer, reader = with_queue(arguments={"x-message-ttl": 0})
    writer.publish(b"too early")
    world.run(1.5)
    reader.consume(prefetch=2)
    world.run(0.2)
    writer.publish(*NUMBERS[:3])
    world.run(0.5)
    assert (reader.bodies(0), writer.declare(passive=True).message_count) == (NUMBERS[:2], 0)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(("seed", "fault"), list(enumerate([*FAULTS] * 5)))
def test_clients_on_other_nodes_notice_nothing(seed, fault):
    """Stricter than the simulator's seeds can be: after one fault elsewhere, nothing is redelivered."""
    (world, writer, reader), rng = with_queue(seed), random.Random(seed)
    writer.call(Method.CONFIRM_SELECT, False)
    reader.consume(prefetch=8)
    for place, body in enumerate(NUMBERS):
        world.after(place * 0.005, partial(writer.publish, body))
    fault_at = rng.randrange(20, 40)
    for tag in range(2, 61):  # the first delivery is held throughout
        reader.bodies(tag)
        reader.send(Method.BASIC_ACK, tag, False)
        if tag == fault_at:
            world.run(rng.random() * 0.01)
            FAULTS[fault](world, rng)
    world.run_until(lambda: len(writer.confirmed) == 60, 45, "confirms are missing")
    reader.send(Method.BASIC_ACK, 1, False)
    assert reader.call(*CLOSE).name == "Connection.CloseOk"
    assert (reader.bodies(60), len(writer.confirmed), writer.declare().message_count) == (NUMBERS, 60, 0)


def test_a_dead_node_gives_up_its_messages_and_transient_queues():
    world, lost, other = with_queue(auto_delete=True)
    for name in "mine", "forgotten":
        lost.declare(name, exclusive=True)
        lost.call(Method.QUEUE_BIND, name, "amq.topic", b"#", False, b"")
    lost.consume()
    other.publish(b"held")
    lost.bodies(1)
    (restored := Catalogue()).restore(other.broker.catalogue.snapshot())
    topology = other.broker.catalogue.amqp
    assert restored.amqp.describe() == topology.describe()
    lost.node.crash()
    world.run(1.5)
    assert other.declare("mine", exclusive=True).queue == "mine"
    other.consume()
    assert (other.bodies(1), other.deliveries[0][1]) == ([b"held"], True)
    other.close()
    world.run_until(lambda: not topology.queues, 20, "queues are left")
    assert not topology.describe().bindings


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("fault", ["restart", "restart and reconnect", "silence"])
def test_a_client_gets_its_exclusive_queue_back_while_its_node_seems_alive(fault):
    """Celery's workers exit on a 405."""
    world, lost, other = with_queue()
    lost.declare("mine", exclusive=True)
    assert AmqpClient(world, other.node).open().declare("mine", exclusive=True).reply_code == 405
    if fault == "silence":
        isolate(world, lost.node)
    else:
        lost.node.crash()
        lost.node.start()
    if fault == "restart and reconnect":
        world.run(0.1)
        other = AmqpClient(world, lost.node).open()
    assert other.declare("mine", exclusive=True).queue == "mine"


def test_a_node_that_is_cut_off_tells_its_clients(monkeypatch):
    monkeypatch.setattr(internal_producer, "TIMEOUT_SECONDS", 2 * CUT_OFF_SECONDS)
    world, careful, _ = with_queue()
    hasty, reader = (AmqpClient(world, careful.node).open() for _ in range(2))
    careful.call(Method.CONFIRM_SELECT, False)
    reader.consume()
    isolate(world, careful.node)
    careful.publish(b"a")
    hasty.publish(b"b")
    assert (hasty.call(*CLOSE).reply_code, careful.next().reply_code, reader.next().reply_code) == (541, 320, 320)
    assert not careful.confirmed


@pytest.mark.sweep(quick=0)
def test_a_consumer_is_told_of_an_exclusive_one_and_of_a_lost_leader():
    world, client, _ = with_queue()
    call(world, client.node, "change_queue", pb.CreateQueueRequest(name="lone", replicas=1))
    owner = leader(world, topic="lone")
    world.run(0.3)
    first, second = (AmqpClient(world, node).open() for node in others(world, owner))
    exclusively = Method.BASIC_CONSUME, "lone", b"tag", False, False, True, False, b""
    first.call(*exclusively)
    refusal = second.call(*exclusively)
    assert (refusal.reply_code, refusal.reply_text) == (403, "ACCESS_REFUSED - queue 'lone' in exclusive use")
    owner.crash()
    world.run(35.0)
    closed = first.next()
    assert closed.reply_code == 541
    assert closed.reply_text.startswith("INTERNAL_ERROR - queue 'lone' has no leader")


def test_backpressure_heartbeats_and_the_consumer_timeout():
    world, writer, reader = with_queue(arguments={"x-consumer-timeout": 1000})
    idle, reader.writable = AmqpClient(world, writer.node).open(heartbeat=1), False
    reader.consume()
    for owner, name, value in (writer.broker.gate, "disk_full", "full"), (writer.node.api.pool, "size_bytes_max", 0):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, name, value)
            writer.publish(b"x")
            assert writer.next().name == "Connection.Blocked"
        assert writer.next().name == "Connection.Unblocked"
    assert (writer.declare(passive=True).message_count, reader.deliveries) == (2, [])
    reader.writable = True
    reader.connection.on_writable()
    assert (reader.bodies(2), reader.next().reply_code) == ([b"x", b"x"], 406)
    assert writer.declare(passive=True).message_count == 2
    world.run_until(lambda: idle.closed, 5, "a silent client stays")
    assert idle.heartbeats


def test_a_wide_fan_out_keeps_its_order_and_transient_memory_is_bounded(monkeypatch):
    for module in publisher, publishing:
        monkeypatch.setattr(module, "FAN_OUT_BYTES_MAX", 10_000)
    world, writer, reader = with_queue()
    transient = limit_transient(reader.broker, 20_000)
    reader.declare("small", exclusive=True)
    for name in "t", "small":
        reader.call(Method.QUEUE_BIND, name, "amq.fanout", b"", False, b"")
    writer.call(Method.CONFIRM_SELECT, False)
    writer.publish(*(bodies := [bytes(9000), b"x", bytes(9000), b"last"]), exchange=b"amq.fanout")
    world.run(1)
    assert writer.confirmed == {1, 2}
    reader.consume("small")
    reader.bodies(3)
    reader.send(Method.BASIC_ACK, 0, True)
    assert reader.bodies(4) == bodies
    reader.send(Method.BASIC_ACK, 0, True)
    world.run_until(lambda: transient.size_bytes == 0 and len(writer.confirmed) == 4, 5, "memory is not freed")


def test_half_read_messages_that_fill_the_pool_do_not_block_each_other():
    world, first, _ = with_queue()
    first.node.api.pool.size_bytes_max = 8 << 20
    unsent = {AmqpClient(world, first.node).open(): publish_frames(bytes(1 << 20)) for _ in range(6)}
    for _ in range(100):
        for client, frames in unsent.items():
            if frames and client.reading:
                client.feed(frames.pop(0))
        world.run(0.01)
    assert any(one.name == "Connection.Blocked" for client in unsent for one in client.methods)
    assert first.declare().message_count == 6


@pytest.fixture(scope="module")
def shared():
    return with_queue()


def header(size, channel=1):
    return frame(2, channel, CONTENT_HEADER.pack(60, 0, size) + b"\0\0")


def with_headers(table):
    return publish_frames(b"", properties=encode_properties({"headers": table}))


PUBLISH, _, BODY = publish_frames(b"xx")
DEEP = reduce(lambda inner, _: b"\1aF" + long_string(inner), range(5000), b"")
BAD = {
    "huge frame": (501, [b"\1\0\1\xff\xff\xff\xff"]),
    "frame end": (501, [PUBLISH[:-1], b"\0"]),
    "frame type": (501, [frame(9, 1, b"")]),
    "truncated method": (501, [frame(1, 1, PUBLISH[7:-3])]),
    "truncated header": (501, [PUBLISH, frame(2, 1, b"\0")]),
    "long body": (501, [PUBLISH, header(1), BODY]),
    "deep arguments": (501, [method_frame(1, Method.QUEUE_UNBIND, "t", "x", b"", DEEP)]),
    "deep headers": (501, with_headers(DEEP)),
    "name": (502, [frame(1, 1, Method.BASIC_GET.prefix + b"\0\0\1\xff\0")]),
    "a server's method": (503, [method_frame(1, Method.TX_COMMIT_OK)]),
    "closed channel": (504, [method_frame(2, Method.TX_SELECT)]),
    "second open": (504, [method_frame(1, Method.CHANNEL_OPEN, b"")]),
    "body first": (505, [BODY]),
    "no header": (505, [PUBLISH, BODY]),
    "no body": (505, [PUBLISH, header(1), PUBLISH]),
    "heartbeat on a channel": (505, [frame(8, 1, b"")]),
    "endless transaction": (506, [method_frame(1, Method.TX_SELECT), *publish_frames(bytes(100_000)) * 12]),
    "channel number": (530, [method_frame(2048, Method.CHANNEL_OPEN, b"")]),
    "unknown method": (540, [frame(1, 1, b"\0\1\0\1")]),
    "huge message": (406, [PUBLISH, header(2**63), BODY]),
    "many routing keys": (406, with_headers(encode_table({"CC": ["." * 20_000]}))),
}


@pytest.mark.parametrize("case", BAD)
def test_bad_frames_end_only_their_sender(shared, case):
    (world, bystander, _), (code, frames) = shared, BAD[case]
    client = AmqpClient(world, bystander.node).open()
    client.connection._client.kept_bytes_max = 1 << 20
    client.feed(*frames)
    world.run(0.02)
    closing = client.methods[-1]
    assert (closing.name, closing.reply_code) == ("Channel.Close" if code < 500 else "Connection.Close", code)
    client.close()
    world.run_until(lambda: client.account.held_bytes == 0, 1, "memory is not freed")
    assert bystander.declare().message_count == 0


def test_refused_connections(shared, monkeypatch):
    world, node = shared[0], shared[1].node
    assert "only connect from localhost" in AmqpClient(world, node, "192.0.2.1").log_in().reply_text
    config = replace(node.broker.config, amqp_remote_guest=True, handshake_timeout_seconds=1)
    monkeypatch.setitem(node.listeners, "amqp", amqp_connections(ListenerContext(node.api, config, node.clock)))
    early, browser, mute = (AmqpClient(world, node, "192.0.2.1") for _ in range(3))
    assert (early.log_in().name, early.call(Method.CHANNEL_OPEN, b"").reply_code) == ("Connection.Tune", 505)
    browser.feed(b"GET / HTTP/1.1\r\n")
    assert (browser.next().name, "speaks HTTP" in browser.warnings[0]) == ("ProtocolHeader", True)
    world.run_until(lambda: mute.closed and early.closed, 5, "connections stay open")


@pytest.mark.sweep(quick=0)
def test_a_burst_passes_a_bounded_queue_and_a_closing_consumer_returns_it_in_parts(monkeypatch):
    monkeypatch.setattr("quorumlog.node.broker.consuming.subscription.SETTLEMENTS_MAX", 7)
    world, writer, reader = with_queue(arguments={"x-max-length": 5, "x-overflow": "reject-publish"})
    reader.consume(prefetch=50)
    world.run(0.2)
    writer.publish(*NUMBERS)
    world.run(2)
    assert (stats(world).leased, values_on(world, leader(world))) == (50, NUMBERS[:55])
    assert reader.call(*CLOSE).name == "Connection.CloseOk"
    assert (stats(world).ready, stats(world).totals) == (55, {"retried": 50})
