"""Large deliveries that wait at the sockets of hung subscribers hold up nobody else, and arrive whole later."""

import random

import pytest

from quorumlog.node.listeners.amqp.codec import Method
from tests.simulation.helpers.broadcast import Sender, Subscriber, one_node
from tests.simulation.helpers.disks import fail, on_disk

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

POOL_BYTES = 16 << 20
BODIES = [random.Random(seed).randbytes(1_000_000) for seed in range(2)]


class Hung(Subscriber):
    """From its first delivery on, each write fills its socket."""

    def write(self, data, split=None):
        super().write(data)
        self.writable = not self.deliveries


def read(*clients):
    for _ in range(60):
        for client in clients:
            client.set_writable(True)
        client.world.run(0.02)


def with_hung(count):
    world = one_node()
    world.nodes[1].broker.context.relay.memory._pool_bytes = POOL_BYTES
    return Sender(world), [Hung(world, 1, f"q{number}").listen(no_ack=number % 2 == 0) for number in range(count)]


def leftovers(node):
    return node.broker.context.relay.memory.share, node.api.pool.undelivered_bytes, on_disk(node)


def test_hung_subscribers_do_not_stop_a_healthy_one_and_lose_nothing():
    sender, (gone, closing, *hung) = with_hung(20)
    healthy, node = Subscriber(sender.world, 1, "healthy").listen(), sender.node
    for body in BODIES:
        sender.broadcast(body, seconds=3)
    assert [body in healthy.bodies(0) for body in BODIES] == [True, True]
    assert node.api.pool.undelivered_bytes < POOL_BYTES / 4 < on_disk(node)

    gone.close()
    closing.send(Method.CONNECTION_CLOSE, 200, b"", 0, 0)
    sender.world.run(0.2)
    read(closing, *hung)
    assert (closing.bodies(0) == BODIES[:1], closing.next().name, closing.closed) == (True, "Connection.CloseOk", True)
    read(*hung)
    assert all(one.bodies(0) == BODIES and not one.closed for one in hung)
    assert leftovers(node) == (0, 0, 0)


@pytest.mark.parametrize("failing", ["create", "open"])
def test_a_failing_disk_loses_no_output_and_a_stopping_node_waits_for_it(failing, monkeypatch):
    sender, hung = with_hung(4)
    with monkeypatch.context() as patch:
        patch.setattr(sender.node.files, failing, fail)
        sender.broadcast(BODIES[0], seconds=2)
        for one in hung:
            one.connection.on_stopping()
        sender.world.run(0.2)
        assert not any(one.connection.is_drained(0) for one in hung)
        read(*hung)
    read(*hung)
    assert all(one.bodies(0) == BODIES[:1] and one.next().name == "Connection.Close" for one in hung)
    assert leftovers(sender.node) == (0, 0, 0)
