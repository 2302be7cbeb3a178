"""Whom an operator can have admitted."""

import asyncio

import pytest

from quorumlog.node.bootstrap.join import NodeJoin
from quorumlog.node.metadata.features import ADVERTISED
from quorumlog.node.net.transport import Transport
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto import internal_pb2, peer_pb2
from tests.node.broker.lone_broker import LoneBroker
from tests.node.metadata.founded import descriptor, good, incarnation
from tests.simulation.helpers.moving import decider
from tests.simulation.scenes import founded, isolate


@pytest.mark.parametrize("replaced", [True, False])
def test_a_former_member_cannot_be_added_with_the_data_that_it_had(
    replaced: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its replicas hold less than was acknowledged since, and would count."""
    lone = LoneBroker()
    if replaced:
        outcomes: list[object] = []
        command = internal_pb2.AdmitNode(node=descriptor(2))
        lone.broker.cluster.propose(internal_pb2.ClusterCommand(admit_node=command), outcomes.append)
        lone.until(lambda: bool(outcomes))
        good(outcomes[0])

    async def identify(transport: Transport, address: str, name: str, seconds: float) -> peer_pb2.IdentifyResponse:
        assert (address, name) == ("node2:7170", "the node")
        return peer_pb2.IdentifyResponse(
            features=ADVERTISED,
            node_id=2,
            incarnation=incarnation(9),
            cluster_id=lone.broker.founding.cluster_id,
            peer_address=address,
        )

    monkeypatch.setattr("quorumlog.node.bootstrap.join.identify", identify)
    admission = NodeJoin(lone.broker, Transport(None), wake=lambda: lone.pass_time(2.0), meet=lambda node: None)
    response = asyncio.run(admission.add(pb.AddNodeRequest(address="node2:7170"), None))
    assert "runs on the data folder of a former member" in response.error.message
    assert "empty data folder" in response.error.hint


@pytest.mark.sweep(quick=1)
@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.0, 3.0], ids=["takes itself for the leader", "knows of none"])
def test_a_node_that_may_have_missed_an_admission_calls_nobody_a_former_member(
    seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be asked by a client whose first attempt has admitted that node, and got no answer."""
    world = founded()
    world.run(1.0)
    node = decider(world)
    assert node.broker is not None
    isolate(world, node)
    world.run(seconds)

    async def identify(transport: Transport, address: str, name: str, seconds: float) -> peer_pb2.IdentifyResponse:
        return peer_pb2.IdentifyResponse(
            features=ADVERTISED, node_id=4, incarnation=incarnation(9), cluster_id=world.founding.cluster_id
        )

    monkeypatch.setattr("quorumlog.node.bootstrap.join.identify", identify)
    admission = NodeJoin(node.broker, Transport(None), wake=lambda: world.run(10.0), meet=lambda node: None)
    assert asyncio.run(admission.add(pb.AddNodeRequest(address="node4:7170"), None)).error.retriable


def test_a_node_that_is_asked_to_add_itself_says_that_it_is_a_member(monkeypatch: pytest.MonkeyPatch) -> None:
    """An operator who names new addresses to a cluster that has moved is sent on to its leader, whichever that is."""
    lone = LoneBroker()
    myself = lone.broker.catalogue.nodes[1]

    async def identify(transport: Transport, address: str, name: str, seconds: float) -> peer_pb2.IdentifyResponse:
        return peer_pb2.IdentifyResponse(
            features=ADVERTISED,
            node_id=1,
            incarnation=myself.incarnation,
            cluster_id=lone.broker.founding.cluster_id,
            peer_address=address,
        )

    monkeypatch.setattr("quorumlog.node.bootstrap.join.identify", identify)
    admission = NodeJoin(lone.broker, Transport(None), wake=lambda: lone.pass_time(2.0), meet=lambda node: None)
    response = asyncio.run(admission.add(pb.AddNodeRequest(address="node1:7170"), None))
    assert not response.HasField("error"), response.error
    assert response.node.node_id == 1
