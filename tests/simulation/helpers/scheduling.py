"""Sends delayed and half messages, and sets the clocks."""

from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import acked, answer, batch, leader, values_on

CANCELLED, SENT, NOT_FOUND = pb.ResolveResponse.CANCELLED, pb.ResolveResponse.SENT, pb.ResolveResponse.NOT_FOUND
HOUR_MS = 3_600_000


def call(node, method, request):
    results = []
    method(request, results.append)
    node.pump()
    return results


def send(node, *values, producer_id=0, sequence=0, **when):
    delayed = pb.DelayedBatch(batch=batch(list(values), producer_id=producer_id, sequence=sequence), **when)
    request = pb.ProduceRequest(batches=[pb.PartitionBatch(topic="t", delayed=delayed)])
    return call(node, node.broker.parts.producing.produce, request)


def store(world, *values, **when):
    return acked(world, send(leader(world), *values, **when)).base_offset


def resolve(world, **action):
    node = leader(world)
    response = answer(world, call(node, node.broker.parts.scheduling.resolve, pb.ResolveRequest(topic="t", **action)))
    assert not response.HasField("error")
    return response.resolution


def visible(world, start=0):
    return values_on(world, leader(world), start=start)


def set_clocks(world, seconds):
    for node in world.nodes.values():
        node.clock.set_wall_offset(seconds)
    world.run(1.5)
