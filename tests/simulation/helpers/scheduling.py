"""Sends delayed and half messages, and sets the clocks."""

from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import acked, answer, batch, leader, values_on

CANCELLED = pb.ResolveResponse.CANCELLED
SENT = pb.ResolveResponse.SENT
NOT_FOUND = pb.ResolveResponse.NOT_FOUND
HOUR_MS = 3_600_000


def call(node, method, request):
    """Start a request to a method of the node's broker. Its response will be appended to the list returned."""
    results = []
    method(request, results.append)
    node.pump()
    return results


def send(node, *values, producer_id=0, sequence=0, **when):
    """Start to write a delayed batch to `t`, as `call` does. `when` has fields of DelayedBatch."""
    delayed = pb.DelayedBatch(batch=batch(list(values), producer_id=producer_id, sequence=sequence), **when)
    request = pb.ProduceRequest(batches=[pb.PartitionBatch(topic="t", delayed=delayed)])
    return call(node, node.broker.parts.producing.produce, request)


def store(world, *values, **when):
    """Like `send`, at the leader. Waits for the ack, and returns its `base_offset`."""
    return acked(world, send(leader(world), *values, **when)).base_offset


def resolve(world, **action):
    """Act on a timer of `t`, and return the resolution. `action` has fields of ResolveRequest."""
    node = leader(world)
    response = answer(world, call(node, node.broker.parts.scheduling.resolve, pb.ResolveRequest(topic="t", **action)))
    assert not response.HasField("error")
    return response.resolution


def visible(world, start=0):
    """The values that a consumer of `t` gets, from the offset `start` on."""
    return values_on(world, leader(world), start=start)


def set_clocks(world, seconds):
    """Set all wall clocks this far ahead of the simulated time, and let the nodes notice. Calls do not add up."""
    for node in world.nodes.values():
        node.clock.set_wall_offset(seconds)
    world.run(1.5)
