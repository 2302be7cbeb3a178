"""Kafka and AMQP connections share one overdraft of the memory pool."""

import struct

import pytest

from quorumlog.chaos.sim.clients.amqp.client import publish_frames
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp import with_queue

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

PIECE = bytes(128 << 10)


class KafkaClient(AmqpClient):
    """The same simulated link, under a Kafka connection."""

    listener, answered = "kafka", False

    def write(self, data):
        self.answered = True


def padded_api_versions(pieces):
    return [struct.pack(">ihhih", 10 + pieces * len(PIECE), 18, 0, 1, 0), *[PIECE] * pieces]


def send(world, unsent, seconds):
    for _ in range(round(seconds * 100)):
        for client, pieces in unsent.items():
            if pieces and client.reading:
                client.feed(pieces.pop(0))
        world.run(0.01)


@pytest.mark.main_path
def test_half_read_requests_of_both_protocols_that_fill_the_pool_all_finish():
    world, first, _ = with_queue()
    first.node.api.pool.size_bytes_max = 8 << 20
    kafka = {KafkaClient(world, first.node): padded_api_versions(8) for _ in range(3)}
    amqp = {AmqpClient(world, first.node).open(): publish_frames(PIECE * 8) for _ in range(3)}
    send(world, kafka | amqp, 0.08)
    assert sum(client.reading for client in kafka | amqp) == 1
    send(world, kafka | amqp, 0.8)
    assert all(client.answered for client in kafka)
    assert first.declare().message_count == 3


@pytest.mark.parametrize("leaves", [True, False])
def test_the_overdraft_passes_on_when_its_holder_leaves_or_stalls(leaves):
    world, first, _ = with_queue()
    first.node.api.pool.size_bytes_max = 1 << 20
    holder, other = KafkaClient(world, first.node), KafkaClient(world, first.node)
    send(world, {holder: padded_api_versions(8)[:-1]}, 0.1)
    send(world, unsent := {other: padded_api_versions(8)}, 0.2)
    assert not other.answered
    if leaves:
        holder.close()
    send(world, unsent, 0.3 if leaves else 1.2)
    assert other.answered
