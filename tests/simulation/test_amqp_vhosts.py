"""The description and tags of virtual hosts, on a simulated cluster."""

import random

import pytest

from quorumlog.node.api.amqp import AmqpAdminApi
from quorumlog.node.api.context import RequestContext
from quorumlog.node.metadata.amqp_topology import Topology
from quorumlog.proto import client_pb2 as pb
from tests.simulation.scenes import answer, founded

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def change(world, node_id, **fields):
    node, replies, request = world.nodes[node_id], [], pb.ChangeVirtualHostRequest(**fields)
    AmqpAdminApi(node.api).change_virtual_host(RequestContext("test", None), request, replies.append)
    node.pump()
    return answer(world, replies)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("seed", range(2))
def test_after_each_change_every_node_and_its_snapshot_have_what_was_written(seed):
    world, rng, descriptions, tags = founded(seed), random.Random(seed), {}, {}
    for _ in range(50):
        name, metadata = rng.choice("ab"), {}
        if rng.random() < 0.5:
            metadata["description"] = descriptions[name] = rng.choice(["", "one", "two"])
        if rng.random() < 0.5:
            tags[name] = rng.sample("xyz", rng.randrange(3))
            metadata["tags"] = {"names": tags[name]}
        if delete := rng.random() < 0.2:
            descriptions[name], tags[name] = "", []
        assert not change(world, rng.randint(1, 3), name=name, delete=delete, metadata=metadata).error.code
        wanted = [(one, descriptions.get(one, ""), tags.get(one, [])) for one in "ab"]
        for node in world.nodes.values():
            stored = Topology(node.broker.catalogue.amqp.stored()).describe().vhost_metadata
            found = [(one.vhost, one.description, list(one.tags.names)) for one in stored]
            assert found == [one for one in wanted if any(one[1:])]
