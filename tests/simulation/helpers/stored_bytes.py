"""Limits and counts a team's stored bytes."""

from quorumlog.node.metadata.quotas import Team
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.internal_pb2 import ClusterCommand
from tests.simulation.scenes import answer, batch, leader, others, produce


def set_limit(world, size_bytes):
    """Limit the stored bytes of the team that owns the prefix `t`. Returns the settings."""
    settings = pb.QuotaSettings(teams=[{"scope": "prefix", "name": "t", "limits": {"stored_bytes": size_bytes}}])
    outcomes = []
    leader(world).broker.cluster.submit(ClusterCommand(alter_quotas=settings), 10, outcomes.append)
    assert not isinstance(answer(world, outcomes), pb.Error)
    world.run(2)
    return settings


def totals(world):
    """The team's stored bytes as each node counts them. The set has one element if all agree."""
    nodes = leader(world), *others(world, leader(world))
    return {node.broker.context.stored_bytes.totals[Team("prefix", "t")] for node in nodes}


def write(world, partition):
    """Try to write 10 kB, and return the error code."""
    return answer(world, produce(leader(world, partition), batch([bytes(10_000)]), partition=partition)).error.code
