"""AMQP queues, policies, limits and faults."""

from dataclasses import replace

from quorumlog.chaos.sim.checks.serving import ServingRules
from quorumlog.node.api.amqp import AmqpAdminApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.listeners.amqp.codec import Method
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.amqp_fields import encode_table
from tests.simulation.amqp_client import AmqpClient
from tests.simulation.helpers.amqp_methods import NORMAL_CLOSE, basic_ack
from tests.simulation.helpers.queues import transfer
from tests.simulation.scenes import answer, founded, isolate, leader, others, restart

NUMBERS = [b"%d" % number for number in range(60)]
CLOSE = Method.CONNECTION_CLOSE, *NORMAL_CLOSE
POOL_BYTES = 4 << 20
LARGE = [number.ljust(100_000) for number in NUMBERS]
"""Bodies that together exceed POOL_BYTES."""


def with_queue(seed=1, **options):
    """A cluster with the queue `t`, and a client on each node that does not lead it."""
    world = founded(seed)
    ServingRules(world)  # from now on, the world checks the invariants of connections and queues
    assert AmqpClient(world, world.nodes[1]).open().declare(**options).queue == "t"
    return world, *(AmqpClient(world, node).open() for node in others(world, leader(world)))


def limit_transient(broker, size_bytes):
    """Give a node's transient queues this much memory, and no room on disk."""
    broker.gate.disk_free_bytes = broker.config.disk_free_bytes_min
    transient = broker.parts.amqp._transient
    transient._size_bytes_max = size_bytes
    return transient


def lose_relay_packets(world, rng):
    """From now on, a fifth of the relay's segments are lost, and another fifth arrive twice."""
    send = world.send

    def lossy(sender, peer, lane, packet):
        segments = [one for one in packet.relay for _ in range(rng.choice((0, 1, 1, 1, 2)))]
        send(sender, peer, lane, replace(packet, relay=segments))

    world.send = lossy


FAULTS = {
    "crash": lambda world, _: leader(world).crash(),
    "restart": lambda world, _: restart(world, leader(world)),
    "isolate": lambda world, _: isolate(world, leader(world)),
    "pause": lambda world, _: leader(world).pause(),
    "transfer": lambda world, _: transfer(world, "t"),
    "loss": lose_relay_packets,
}
"""Each takes the world and a random generator. All but the last hit the leader of `t`."""


def change(client, **operation):
    """Change the AMQP topology through the admin API of the client's node, and return the error code."""
    request = pb.ChangeAmqpTopologyRequest(**operation)
    replies = []
    AmqpAdminApi(client.node.api).change_topology(RequestContext("test", None), request, replies.append)
    client.node.pump()
    return answer(client.world, replies).error.code


def set_policy(client, definition, name="p", **more):
    return change(client, set_policy={"name": name, "definition": encode_table(definition), **more})


class BusyClient(AmqpClient):
    """It stops reading at its first delivery, for as long as `busy` is set."""

    busy = True

    def write(self, data, split=None):
        super().write(data)
        self.writable = not (self.busy and self.deliveries)


def with_small_pools(**options):
    """Like `with_queue`, but each node's relay has only POOL_BYTES, and the queue holds LARGE."""
    world, writer, other = with_queue(**options)
    for node in world.nodes.values():
        relay = node.broker.parts.amqp.cluster.relay
        for one in relay, relay.memory, *(session.memory for session in relay._remote.values()):
            one._pool_bytes = POOL_BYTES
    writer.publish(*LARGE)
    assert writer.declare(**options).message_count == len(LARGE)
    return world, writer, other


def drain(world, clients, count):
    """Ack everything until the clients have `count` messages in all, or 12 seconds have passed. Returns the bodies."""
    for _ in range(400):
        for client in clients:
            client.send(*basic_ack(0, multiple=True))  # all that it holds
        bodies = [body for client in clients for body in client.bodies(0)]
        if len(bodies) >= count:
            break
        world.run(0.03)
    return bodies
