"""Finds the node that coordinates a consumer group."""

from quorumlog.aio.channels import Connection
from quorumlog.aio.cluster import METADATA_SECONDS, Call, Cluster
from quorumlog.errors import NotCoordinator, from_wire
from quorumlog.proto import client_pb2 as pb


async def _ask_for_coordinator(group: str, connection: Connection, seconds: float) -> pb.FindCoordinatorResponse:
    return await connection.groups.FindCoordinator(pb.FindCoordinatorRequest(group=group), timeout=seconds)


def who_coordinates(group: str) -> Call[str]:
    """Return the question for the address of a group's coordinator; its answer is empty where none is known."""

    async def call(connection: Connection, seconds: float) -> str:
        return (await _ask_for_coordinator(group, connection, seconds)).coordinator.address

    return call


async def find_coordinator(cluster: Cluster, group: str, timeout: float | None) -> str:
    """Return the address of the node that coordinates a group.

    Raises:
        QuorumlogError: nobody knows within `timeout` seconds.
    """

    async def call(connection: Connection, seconds: float) -> str:
        answer = await _ask_for_coordinator(group, connection, seconds)
        if answer.HasField("error") and answer.error.code != pb.OK:
            raise from_wire(answer.error)
        if answer.coordinator.address:
            return answer.coordinator.address
        if answer.replicas:
            return str(cluster.rng.choice(list(answer.replicas)))
        raise NotCoordinator(f"group {group} has no coordinator", hint="see quorumlog doctor")

    return await cluster.ask_anyone(call, timeout, METADATA_SECONDS)
