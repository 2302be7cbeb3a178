"""The simulator notices when a class that serves clients breaks the invariants of its docstring."""

from unittest.mock import Mock

import pytest

from quorumlog.chaos.sim.clients.members import SimMember
from quorumlog.chaos.sim.clients.producers import SimProducer
from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.chaos.sim.cluster.world import Pace
from quorumlog.core.consumer.chunk import Chunk
from quorumlog.core.consumer.decoded_batch import memory_bytes
from quorumlog.core.consumer.fetch_requests import NodeRequest
from quorumlog.errors import Fatal
from quorumlog.node.queues.replicated.message import Status
from tests.simulation.helpers.amqp import with_queue
from tests.simulation.helpers.amqp_methods import queue_delete
from tests.simulation.scenes import with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def expect_violation(world, pattern):
    with pytest.raises(Violation, match=pattern):
        world.run(5)


def test_a_hub_that_goes_back_in_the_log_is_caught(fleet):
    client = fleet.client(0).connect()
    client.publish("a", b"one")
    fleet.world.run(5)
    hub = client.broker.parts.mqtt.hub
    hub._advance = lambda _: None
    hub.position -= 1
    expect_violation(fleet.world, "MQTT hub")


def test_a_subscriber_whose_connection_the_hub_has_lost_is_caught(fleet):
    fleet.client(0).connect()
    connections = fleet.client(0).connect().broker.parts.mqtt.hub.connections
    first, second = connections
    connections[first] = connections[second]  # so that their count is still right
    expect_violation(fleet.world, "subscriber without a connection")


def test_a_keeper_that_miscounts_evictions_is_caught(fleet):
    fleet.keeper.broker.parts.mqtt.keeper._evicting_steps -= 1
    expect_violation(fleet.world, "MQTT keeper")


def test_a_subscriber_that_owes_a_message_twice_is_caught(fleet):
    reader = fleet.client(0, acks=False).connect(ReceiveMaximum=1).subscribe("a")
    fleet.client(1).connect().publish("a", b"sent", b"waits")
    fleet.world.run(1)
    (subscriber,) = reader.broker.parts.mqtt.hub.lag.readers
    subscriber._owed.append(subscriber._owed[-1])
    expect_violation(fleet.world, "MQTT subscriber")


def test_a_shared_subscriptions_window_that_holds_too_much_is_caught(fleet):
    reader = fleet.client(0, acks=False).connect().subscribe("$share/g/a")
    fleet.client(1).connect().publish("a", b"unacknowledged")
    fleet.world.run(1)
    (member,) = reader.connection._session.deliverer.members.values()
    member._window.size = 0
    expect_violation(fleet.world, "a window holds more")


def test_an_mqtt_connection_that_releases_its_session_while_open_is_caught(fleet):
    client = fleet.client(0).connect()
    client.connection._is_releasing = True
    expect_violation(fleet.world, "MQTT connection")


def test_an_amqp_connection_that_reads_past_its_buffer_is_caught():
    world, client, _ = with_queue()
    client.connection._position += 1
    expect_violation(world, "AMQP connection")


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("broken", ["dispatcher's counts", "queue's moves"])
def test_a_transient_queue_that_miscounts_is_caught(broken, is_deleted):
    world, client, _ = with_queue()
    client.declare("mine", exclusive=True)
    client.publish(b"waits", key=b"mine")
    world.run(1)
    transient = client.broker.parts.amqp._transient
    ((dispatcher, log),) = transient._queues.values()
    if is_deleted:
        dispatcher.drain = lambda: 1  # as while a dead letter waits for its target
        client.call(*queue_delete("mine"))
        world.run(1)
        assert not transient._queues
    if broken == "queue's moves":
        log.state.moves[0] = log.state.next_move
    else:
        dispatcher.table.counts[Status.DELAYED] += 1
    expect_violation(world, broken)


def test_a_stream_cursor_that_skips_ahead_of_its_fetch_is_caught():
    world, client, _ = with_queue(arguments={"x-queue-type": "stream"})
    client.consume(prefetch=1)
    world.run(0.5)
    (cursor,) = client.broker.parts.subscriptions.readers
    cursor._buffer.next_offset += 1
    expect_violation(world, "stream cursor")


class SlowConsumer:
    """A member that is handling the record at offset 0, and has three more batches in its buffer."""

    def __init__(self):
        self.world, _ = with_topic(partitions=1, pace=Pace())
        self.deliveries = []
        self.member = SimMember(
            self.world, number=0, group="g", topics=["t"], deliveries=self.deliveries, handler_seconds=lambda: 3.0
        )
        producer = SimProducer(self.world)
        self.world.run_until(lambda: self.member.core.cursors, 5, "it gets no partition")
        (self.cursor,) = self.member.core.cursors.values()
        for _ in range(4):
            producer.send("t", 0, b"x")
            self.world.run(0.2)
        assert (len(self.deliveries), len(self.cursor.buffered)) == (1, 3)


# Each of these functions seeds one bug in a SlowConsumer.


def go_back_before_the_start(consumer, _):
    consumer.cursor.reading.position = consumer.cursor.reading.position._replace(offset=2)


def miscount_the_buffer(consumer, _):
    consumer.cursor.buffered_bytes -= 1


def reorder_the_buffer(consumer, _):
    consumer.cursor.buffered.rotate()


def lose_a_batch(consumer, _):
    consumer.cursor.buffered_bytes -= memory_bytes(consumer.cursor.buffered.popleft())


def skip_offsets_after_a_response(consumer, _):
    take = consumer.member.core._take

    def take_and_skip(cursor, part):
        take(cursor, part)
        cursor.fetch_offset += 1

    consumer.member.core._take = take_and_skip


def forget_the_fetch_in_flight(consumer, _):
    consumer.cursor.fetching = False
    consumer.member.pump()


def accept_an_outdated_response(consumer, monkeypatch):
    monkeypatch.setattr(NodeRequest, "cursors", lambda request: list(request.generations))
    consumer.cursor.rewind()
    consumer.member.pump()


def deliver_an_outdated_chunk(consumer, monkeypatch):
    monkeypatch.setattr(Chunk, "valid", True)
    consumer.member.checks._chunk.batches += consumer.cursor.buffered
    consumer.cursor.rewind()


def ignore_the_stop(consumer, monkeypatch):
    open_batch = Chunk._open

    def open_without_stop(chunk, batch, position):
        with monkeypatch.context() as patch:
            patch.setattr(chunk.cursor, "stop", None)
            return open_batch(chunk, batch, position)

    monkeypatch.setattr(Chunk, "_open", open_without_stop)
    consumer.cursor.stop = 3


def raise_the_error_first(consumer, _):
    consumer.cursor.error = Fatal("refused", hint="none")
    consumer.member.core.take = Mock(side_effect=consumer.cursor.error)


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize(
    ("bug", "symptom"),
    [
        (go_back_before_the_start, "outside"),
        (miscount_the_buffer, "miscounts"),
        (reorder_the_buffer, "buffers batches"),
        (lose_a_batch, "has lost"),
        (skip_offsets_after_a_response, "where its response ended"),
        (forget_the_fetch_in_flight, "two requests"),
        (accept_an_outdated_response, "response to an earlier generation"),
        (deliver_an_outdated_chunk, "chunk of an earlier generation"),
        (ignore_the_stop, "its stop"),
        (raise_the_error_first, "raises its error"),
    ],
)
def test_a_bug_in_a_consumers_cursor_is_caught(bug, symptom, monkeypatch):
    consumer = SlowConsumer()

    def run_with_bug():
        bug(consumer, monkeypatch)
        consumer.world.run(5)

    with pytest.raises(Violation, match=f"consumer's cursor.*{symptom}"):
        run_with_bug()


@pytest.mark.sweep(quick=0)
def test_a_consumer_delivers_its_buffer_up_to_its_stop_and_then_its_error():
    consumer = SlowConsumer()
    consumer.cursor.stop = 3
    error = Fatal("refused", hint="none")
    consumer.cursor.error = error
    consumer.world.run(10)
    assert [delivery.offset for delivery in consumer.deliveries] == [0, 1, 2]
    assert consumer.member.errors == [error]
