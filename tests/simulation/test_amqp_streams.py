"""AMQP streams on a simulated cluster: positions, failover, retention, memory and metadata."""

import random
from functools import partial

import pytest

from quorumlog.common.findings.archives import RUNNING, Report
from quorumlog.node.api.amqp import AmqpAdminApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.broker.amqp.streams import buffer
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.telemetry.metrics import Metric
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import Encoded, encode_properties, encode_table
from quorumlog.proto.rows import BatchRows
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.consumers import call
from tests.simulation.helpers.amqp import (
    FAULTS,
    LARGE,
    NUMBERS,
    POOL_BYTES,
    BusyClient,
    drain,
    with_queue,
    with_small_pools,
)
from tests.simulation.helpers.findings import reported
from tests.simulation.helpers.unread import commit
from tests.simulation.scenes import acked, answer, batch, isolate, leader, produce, restart, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

STREAM = {"x-queue-type": "stream"}
FIRST = {"x-stream-offset": "first"}


def reading(beside, arguments, prefetch=100, kind=AmqpClient):
    (client := kind(beside.world, beside.node).open()).consume(prefetch=prefetch, arguments=arguments)
    return client


def set_policy(world, definition, apply_to="queues"):
    policy = pb.AmqpPolicy(name="p", pattern="", apply_to=apply_to, definition=encode_table(definition))
    request, results = pb.ChangeAmqpTopologyRequest(set_policy=policy), []
    AmqpAdminApi(world.nodes[1].api).change_topology(RequestContext("test", None), request, results.append)
    return answer(world, results).error.code


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(("seed", "fault"), list(enumerate([*FAULTS] * 2)))
def test_a_fault_of_the_leader_causes_no_gap_and_no_repeat(seed, fault):
    (world, writer, other), rng = with_queue(seed, arguments=STREAM), random.Random(seed)
    writer.publish(b"earlier")
    writer.declare(passive=True)
    reader, stalled = reading(other, {}, rng.randint(1, 8)), reading(writer, {"x-stream-offset": "last"}, 1)
    for place, body in enumerate(NUMBERS):
        world.after(place * 0.005, partial(writer.publish, body))
    fault_at = rng.choice((0, rng.randrange(40), rng.randrange(40)))
    for done in range(60):
        if done == fault_at:
            world.run(rng.random() * 0.01)
            FAULTS[fault](world, rng)
        reader.bodies(done + 1)
        reader.send(*rng.choice([(Method.BASIC_ACK, done + 1, False), (Method.BASIC_REJECT, done + 1, True)]))
    for tag in range(1, 61):
        stalled.bodies(tag)
        stalled.send(Method.BASIC_ACK, tag, False)
    world.run(0.5)
    assert (reader.bodies(60), stalled.bodies(61)) == (NUMBERS, [b"earlier", *NUMBERS])
    counts = writer.declare(arguments=STREAM)
    assert (counts.message_count, counts.consumer_count, reader.methods) == (61, 2, [])


def test_each_consumer_gets_what_its_arguments_say():
    world, writer, other = with_queue(arguments=STREAM)
    readers = [(reading(other, {"x-stream-offset": start}), 0) for start in ("last", "1h")]
    acked(world, produce(leader(world), batch(NUMBERS[:3])))
    world.run(3)
    acked(world, produce(leader(world), batch(NUMBERS[3:6])))
    times = [Encoded(b"T" + seconds.to_bytes(8)) for seconds in (writer.broker.clock.wall_ms() // 1000 - 1, 2**63 - 1)]
    starts = {"2s": 3, "last": 3, "first": 0, "next": 6, -5: 0, 4: 4, 7: 7, "99Y": 0, times[0]: 3, times[1]: 6}
    readers += [(reading(other, {"x-stream-offset": start}), first) for start, first in starts.items()]
    only = reading(other, FIRST | {"x-stream-filter": ["b", "c"]}, 2)
    also = reading(other, FIRST | {"x-stream-filter": "a", "x-stream-match-unfiltered": True})
    for body, value in zip(NUMBERS[6:9], "abc", strict=True):
        writer.publish(body, properties=encode_properties({"headers": encode_table({"x-stream-filter-value": value})}))
    world.run(1.5)
    assert [reader.bodies(0) for reader, _ in readers] == [NUMBERS[first:9] for _, first in readers]
    assert (only.bodies(0), also.bodies(0)) == (NUMBERS[7:9], NUMBERS[:7])


@pytest.mark.sweep(quick=0)
def test_the_log_tells_once_of_archived_messages_that_consumers_have_asked_for(caplog):
    world, _, other = with_queue(arguments=STREAM)
    acked(world, produce(leader(world), batch(NUMBERS[:6])))
    commit(world, "quorumlog-archive-own", 6, metadata=Report(RUNNING, "a/file", "0" * 16, 0).to_metadata())

    def warnings_after(*starts):
        for reader in [reading(other, {"x-stream-offset": start}) for start in starts]:
            reader.bodies(1)
        world.run(2)
        return caplog.text.count("only in an archive")

    for count, (before, start) in enumerate([(2, "first"), (4, "1h")]):
        copied = pb.CopiedLog(end_offset=6, group="quorumlog-archive-own")
        request = pb.DeleteRecordsRequest(topic="t", before_offset=before, copied=copied)
        assert call(world, lambda api: api.delete_records, request, leader(world)).log_start_offset == before
        assert warnings_after(before, "last") == count
        assert warnings_after(start, start) == count + 1


def test_small_batches_are_merged_and_opened_once_however_many_acks_they_take(monkeypatch):
    (world, _, other), opened = with_queue(arguments=STREAM), []
    monkeypatch.setattr(buffer, "BatchRows", lambda *arguments: opened.append(1) or BatchRows(*arguments))
    for start in range(0, 60, 6):
        acked(world, produce(leader(world), batch(NUMBERS[start : start + 6])))
    assert (drain(world, [reading(other, FIRST, 1)], 60), opened) == (NUMBERS, [1])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("seed", "fault"), list(enumerate([*FAULTS] * 3)))
def test_readers_that_share_fetches_each_get_every_message_once(seed, fault):
    (world, writer, other), rng = with_queue(seed, arguments=STREAM), random.Random(seed)
    readers = {reading(rng.choice((writer, other)), {}, rng.choice((1, 3, 100))): 0 for _ in range(8)}
    late, fault_at = reading(other, {"x-stream-offset": 30}), rng.randrange(20)
    for step in range(20):
        for body in NUMBERS[3 * step : 3 * step + 3]:
            writer.publish(body)
        world.run(rng.random() * 0.02)
        if step == fault_at:
            FAULTS[fault](world, rng)
        if step % 5 == 4:  # it may be the one whose fetch the others wait for
            del readers[(leaving := rng.choice(list(readers)))]
            leaving.connection.on_closed()
        for reader in rng.sample(list(readers), len(readers) - 1):
            if (count := len(reader.bodies(0))) > readers[reader]:
                readers[reader] = count
                reader.send(Method.BASIC_ACK, count, True)
    for reader, done in readers.items():
        for tag in range(done + 1, 61):
            reader.bodies(tag)
            reader.send(Method.BASIC_ACK, tag, False)
    world.run(0.5)
    assert [reader.bodies(60) for reader in readers] == [NUMBERS] * 4
    assert late.bodies(30) == NUMBERS[30:]


def test_a_node_opens_a_batch_for_all_its_waiting_readers_and_reports_their_lag(monkeypatch):
    (world, writer, other), opened = with_queue(arguments=STREAM), []
    monkeypatch.setattr(buffer, "BatchRows", lambda *arguments: opened.append(1) or BatchRows(*arguments))
    readers = [reading(other, {}) for _ in range(10)]
    stalled = reading(other, {}, 2)
    for body in NUMBERS[:5]:
        world.run(0.1)
        writer.publish(body)
    world.run(2.5)
    assert ([one.bodies(5) for one in readers], stalled.bodies(2)) == ([NUMBERS[:5]] * 10, NUMBERS[:2])
    assert (len(opened), reported(world, "stream 't'", Metric.STREAM_LAG)) == (2 * 5, ([], 3))
    stalled.send(Method.BASIC_ACK, 2, True)
    stalled.bodies(4)
    stalled.send(Method.BASIC_ACK, 4, True)
    writer.publish(NUMBERS[5])
    world.run(2.5)
    assert (stalled.bodies(6), reported(world, "stream 't'", Metric.STREAM_LAG)) == (NUMBERS[:6], ([], 0))


def test_policies_set_the_retention_and_an_overtaken_consumer_goes_on_and_is_reported():
    def retention():
        configs = writer.broker.catalogue.topics["t"].configs
        return int(configs["retention.ms"]), int(configs["retention.bytes"])

    world, writer, other = with_queue(arguments=STREAM | {"x-max-length-bytes": 10**6})
    writer.declare("second", arguments=STREAM), writer.declare("classic")
    slow = reading(other, FIRST, 1)
    for values in NUMBERS[:1], NUMBERS[1:9]:
        acked(world, produce(leader(world), batch(values)))
        world.run(1)
    assert reported(world, "stream 't'", Metric.STREAM_LAG) == ([], 8)
    set_policy(world, {"max-age": "1s", "max-length-bytes": 10**7})
    assert (retention(), writer.broker.catalogue.amqp.queues["/", "classic"].policy) == ((1000, 10**7), "")
    world.run(3)
    set_policy(world, {"max-length-bytes": 1, "message-ttl": 1})
    assert (retention(), writer.declare(passive=True).message_count) == ((-1, 10**6), 0)
    writer.publish(b"new")
    assert (drain(world, [slow], 2), reading(other, FIRST).bodies(1)) == ([b"0", b"new"], [b"new"])
    assert reported(world, "stream 't'", Metric.STREAM_MISSED) == (["WARNING"], 8)
    writer.call(Method.QUEUE_DELETE, "second", False, False, False)
    (copy := Catalogue()).restore(writer.broker.catalogue.snapshot())
    for node in world.nodes.values():
        restart(world, node)
    world.run(2)
    assert {node.broker.catalogue.digest() for node in world.nodes.values()} == {copy.digest()}
    assert (list(copy.amqp.streams), copy.topic("second"), copy.counts()["queues"]) == (["t"], None, 2)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("on_leader", [True, False])
def test_consumers_that_stall_on_a_backlog_hold_bounded_memory_and_starve_nobody(on_leader):
    world, writer, other = with_small_pools(arguments=STREAM)
    other = AmqpClient(world, leader(world) if on_leader else other.node).open()
    stalled = [reading(other, FIRST, 1) for _ in range(24)] + [reading(other, FIRST, 60_000, BusyClient)]
    pool, peak = other.node.api.pool, 0
    for _ in range(300):
        world.run(0.01)
        peak = max(peak, pool.undelivered_bytes)
    assert 0 < peak <= POOL_BYTES < len(b"".join(LARGE))
    assert all(1 <= len(one.bodies(1)) <= 4 for one in stalled)
    stalled[-1].busy, stalled[-1].writable = False, True
    stalled[-1].connection.on_writable()
    assert stalled[-1].bodies(60) == drain(world, stalled[:1], 60) == LARGE
    assert writer.call(Method.QUEUE_DELETE, "t", False, False, False).message_count == 60
    assert {one.next().name for one in stalled} == {"Basic.Cancel"}
    world.run(1.5)
    relays = [node.broker.context.relay for node in world.nodes.values()]
    assert not any(one.memory.share for relay in relays for one in (relay, *relay._remote.values()))
    assert pool.undelivered_bytes == 0


@pytest.mark.sweep(quick=0)
def test_a_node_that_is_cut_off_sends_its_consumers_away():
    world, writer, other = with_queue(arguments=STREAM)
    reader = reading(other, {})
    isolate(world, reader.node)
    assert (reader.next().reply_code, writer.declare(passive=True).consumer_count) == (320, 0)


def test_refusals_change_nothing():
    world, _ = with_topic()
    client, catalogue = lambda: AmqpClient(world, world.nodes[1]).open(), world.nodes[1].broker.catalogue
    client().declare("s", arguments=STREAM), client().declare("classic")
    before = catalogue.catalogue_version, catalogue.amqp.version
    for name, flags, more in (
        *((name, {}, {"x-max-age": "1s"}) for name in ("t", "s", "classic", "")),
        *(("new", {flag: True}, {}) for flag in ("exclusive", "auto_delete")),
        *(("new", {}, {"x-max-age": age}) for age in ("7d", "0s", 7)),
        ("new", {}, {"x-message-ttl": 5}),
    ):
        assert client().declare(name, **flags, arguments=STREAM | more).reply_code == 406
    for code, name, prefetch, shared, no_ack, start in (
        (406, "s", 0, 0, True, 0),
        (540, "s", 1, 0, True, 0),
        (540, "s", 1, 1, False, 0),
        (406, "s", 1, 0, False, "5"),
        (406, "classic", 1, 0, False, 0),
    ):
        one, table = client(), encode_table({"x-stream-offset": start})
        one.call(Method.BASIC_QOS, 0, prefetch, False), one.call(Method.BASIC_QOS, 0, shared, True)
        assert one.call(Method.BASIC_CONSUME, name, b"", False, no_ack, False, False, table).reply_code == code
    assert [client().call(one, "s", False).reply_code for one in (Method.BASIC_GET, Method.QUEUE_PURGE)] == [540, 540]
    client().call(Method.QUEUE_DELETE, "t", False, False, False)
    assert (catalogue.catalogue_version, catalogue.amqp.version) == before
