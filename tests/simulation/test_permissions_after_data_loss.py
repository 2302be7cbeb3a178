"""A node that has lost its metadata does not take permissions to be off."""

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.channel import admitted
from quorumlog.node.api.context import RequestContext
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.security import change_security
from tests.simulation.scenes import isolate, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

ANONYMOUS = RequestContext("grpc")


def wipe_and_cut_off(world):
    """Returns a node that is a member again, but has not heard from a peer since."""
    node, connect = world.nodes[3], world.connect
    node.crash()
    node.lose_disk()
    node.start()
    world.connect = lambda _: isolate(world, node)
    Admission(world)
    world.run_until(lambda: node.running, 30, "the node is not admitted")
    world.connect = connect
    return node


@pytest.mark.parametrize("permissions", [True, False])
def test_a_request_does_not_wait_unchecked_for_the_metadata(permissions):
    world, _ = with_topic()
    if permissions:
        change_security(world)
    node = wipe_and_cut_off(world)
    admitted(lambda: node.api.delete_topic(ANONYMOUS, pb.DeleteTopicRequest(name="t"), lambda _: None))
    for operation in "hello", "status", "recover":  # an operator needs them when no peer is left
        assert node.api.admit(ANONYMOUS, operation) is node.broker
    world.heal()
    world.run(3)
    assert "t" in node.broker.catalogue.topics
    assert node.api.access.enabled == permissions
    assert permissions or node.api.admit(ANONYMOUS, "delete_topic", "t") is node.broker
