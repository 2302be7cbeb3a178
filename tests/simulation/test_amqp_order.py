"""The order of requeued and overflowing messages, as in RabbitMQ 4.2."""

import random

import pytest

from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.proto.amqp_fields import encode_properties
from tests.simulation.helpers.amqp import with_queue

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

QUORUM = {"x-queue-type": "quorum"}
UNLIMITED = QUORUM | {"x-delivery-limit": -1}


def publish(client, number, priority=0):
    client.publish(b"%03d" % number, properties=encode_properties({"priority": bytes([priority])}))
    client.world.run(0.1)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(6))
def test_a_quorum_queue_delivers_requeued_messages_first_in_the_order_of_their_return(seed):
    (_, client, other), rng = with_queue(seed, arguments=QUORUM), random.Random(seed)
    tag = client.consume().consumer_tag
    for number in range(8):
        publish(client, number, rng.choice([0, 7]))
    client.bodies(8)
    client.call(Method.BASIC_CANCEL, tag.encode(), False)
    publish(client, 8, 7)
    rng.shuffle(client.deliveries)
    for delivery_tag, *_ in client.deliveries:
        client.send(Method.BASIC_REJECT, delivery_tag, True)
    client.world.run(0.5)
    other.consume()
    assert other.bodies(9) == [*client.bodies(8), b"008"]


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seed", range(6))
def test_without_a_delivery_limit_a_requeue_goes_to_the_back_but_a_closed_channel_returns_to_the_front(seed):
    (world, client, _), rng = with_queue(seed, arguments=UNLIMITED), random.Random(seed)
    expected = []
    for number in range(30):
        publish(client, number)
        expected.append(number)
        client.send(Method.BASIC_GET, "t", False)
        assert int(client.bodies(number + 1)[-1]) == expected[0]
        if (choice := rng.random()) < 0.2:
            client.call(Method.CHANNEL_CLOSE, 200, b"", 0, 0)
            client.call(Method.CHANNEL_OPEN, b"")
        else:
            client.send(Method.BASIC_REJECT, client.deliveries[-1][0], requeue := choice < 0.7)
            expected = expected[1:] + expected[:requeue]
        world.run(0.1)


def test_messages_at_the_back_are_delivered_when_no_more_can_be_opened(monkeypatch):
    monkeypatch.setattr("quorumlog.node.queues.capacity.OPEN_MAX", 2)
    _, client, _ = with_queue(arguments=UNLIMITED)
    for number in range(3):
        publish(client, number)
    client.consume(prefetch=1)
    for tag in range(1, 5):
        client.bodies(tag)
        client.send(Method.BASIC_REJECT, tag, tag < 4)
    assert list(map(int, client.bodies(5))) == [0, 1, 0, 1, 2]


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(
    ("arguments", "kept"),
    [
        (QUORUM | {"x-max-length": 3}, [1, 2, 4]),
        ({"x-max-length": 3, "x-max-priority": 9}, [1, 2, 4]),
        (QUORUM | {"x-max-length": 2, "x-overflow": "reject-publish"}, [3, 1, 2]),
        (QUORUM | {"x-max-length-bytes": 6, "x-overflow": "reject-publish"}, [3, 1, 2]),
    ],
)
def test_what_a_full_queue_keeps(arguments, kept):
    world, client, _ = with_queue(arguments=arguments)
    for number in 1, 2, 3, 4:
        publish(client, number, 7 * (number == 3))
    client.consume()
    world.run(0.5)
    assert list(map(int, client.bodies(3))) == kept
