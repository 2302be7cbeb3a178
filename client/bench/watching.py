"""Whether a cluster has got over a fault."""

import asyncio

from quorumlog import aio
from quorumlog.clock import monotonic
from quorumlog.descriptions import ClusterStatus
from quorumlog.errors import TimedOut

LOOK_SECONDS = 0.1
WHOLE_SECONDS = 120.0


async def until_whole(
    client: aio.Client,
    topic: str,
    partition: int,
    nodes: int,
    seconds: float = WHOLE_SECONDS,
    *,
    scrubbed: bool = False,
) -> int:
    """Wait until every replica on every node has everything, and return who leads a partition. With `scrubbed`, also
    until every node has read its logs through since its start: before that it does not know what it lacks.

    Raises:
        TimedOut: that takes longer than `seconds`.
    """
    deadline = monotonic() + seconds
    while monotonic() < deadline:
        status = await client.cluster.status()
        leader = leader_if_whole(status, topic, partition, nodes)
        read_through = (node.storage and node.storage.scrubbed_seconds_ago is not None for node in status.nodes)
        if leader is not None and (not scrubbed or all(read_through)):
            return leader
        await asyncio.sleep(LOOK_SECONDS)
    raise TimedOut(f"the cluster is not whole again after {seconds:g} s", hint="see the nodes' logs")


def leader_if_whole(status: ClusterStatus, topic: str, partition: int, nodes: int) -> int | None:
    """Return the node that leads a partition; None while nobody does, any partition lacks replicas, or any replica of
    the cluster knows no leader, lags behind, has damaged entries or is in repair."""
    if status.moving or len(status.nodes) < nodes or any(node.state != "member" for node in status.nodes):
        return None
    leader = None
    for node in status.nodes:
        for replica in node.replicas:
            if not replica.counting or replica.leader is None or replica.damaged_entries:
                return None
            if any(not peer.alive or peer.match_index < replica.commit_index for peer in replica.peers):
                return None
            if (replica.topic, replica.partition, replica.role) == (topic, partition, "leader"):
                leader = node.node_id
    return leader
