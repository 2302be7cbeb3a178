"""Calls of a node's mirror API."""

from quorumlog.chaos.sim.cluster.node import CALLER
from quorumlog.node.api.mirror import MirrorApi
from quorumlog.proto import mirror_pb2 as mp
from tests.simulation.scenes import answer


def call(node, method, request):
    """Start a request to the node's `MirrorApi`. Its response will be appended to the list returned."""
    results = []
    getattr(MirrorApi(node.api), method)(CALLER, request, results.append)
    node.pump()
    return results


def change(world, **step):
    """Make one change of the mirror, which must succeed. `step` has fields of ChangeMirrorRequest."""
    world.run(1)
    node = next(node for node in world.nodes.values() if node.broker.cluster.takes_requests)
    assert not answer(world, call(node, "change", mp.ChangeMirrorRequest(**step))).error.code
    world.run(1)
