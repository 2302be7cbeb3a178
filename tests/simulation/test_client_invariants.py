"""The simulator notices when a class that serves clients breaks the invariants of its docstring."""

import pytest

from quorumlog.chaos.sim.clients.members import SimMember
from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.node.queues.replicated.message import Status
from tests.simulation.helpers.amqp import with_queue
from tests.simulation.scenes import with_topic

pytestmark = pytest.mark.slow


def expect_violation(world, of):
    with pytest.raises(Violation, match=of):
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
        client.call(Method.QUEUE_DELETE, "mine", False, False, False)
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


def test_a_consumers_cursor_that_miscounts_its_buffer_is_caught():
    world, _ = with_topic(partitions=1)
    member = SimMember(world, 0, "g", ["t"], [])
    world.run(5)
    (cursor,) = member.core.cursors.values()
    cursor.buffered_bytes -= 1
    expect_violation(world, "consumer's cursor")
