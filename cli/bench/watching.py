"""Detects when a cluster has recovered from a fault."""

import asyncio

from quorumlog import aio
from quorumlog.descriptions import ClusterStatus
from quorumlog.errors import TimedOut
from quorumlog.util.clock import monotonic

LOOK_SECONDS = 0.1
WHOLE_SECONDS = 120.0


async def until_whole(client: aio.Client, topic: str, partition: int, nodes: int) -> int:
    """Wait until all replicas are intact and caught up, and return the leader of `partition`.

    Raises:
        TimedOut: that takes longer than WHOLE_SECONDS.
    """
    began = monotonic()
    while (leader := leader_if_whole(await client.cluster.status(), topic, partition, nodes)) is None:
        await until_next_look(began, WHOLE_SECONDS)
    return leader


async def until_next_look(began: float, seconds: float, pause_seconds: float = LOOK_SECONDS) -> None:
    """Sleep until the next poll. Raises TimedOut when `seconds` have passed since `began`."""
    if monotonic() - began >= seconds:
        raise TimedOut(f"the cluster has not recovered after {seconds:g} s", hint="see the nodes' logs")
    await asyncio.sleep(pause_seconds)


class Wholeness:
    """Tracks, over successive status polls, since when all replicas have been intact.

    A node does not know what it lacks before it has scanned its logs to the end, so `since` is certain only once
    `read_through`. Damage that is found and repaired between two polls shows in the count of repaired entries.
    """

    def __init__(self, topic: str, nodes: int) -> None:
        self._topic = topic
        self._nodes = nodes
        self._mended = 0
        self.since: float | None = None
        """When the current run of healthy polls began. None if the last poll was unhealthy."""
        self.read_through = False

    def look(self, status: ClusterStatus, now: float) -> None:
        """Record a status that was polled at `now` (seconds)."""
        disks = [node.storage for node in status.nodes if node.storage is not None]
        before, self._mended = self._mended, sum(disk.entries_mended for disk in disks)
        self.read_through = all(
            disk.scrubbed_seconds_ago is not None and disk.scrubbed_seconds_ago < disk.uptime_seconds for disk in disks
        )
        if leader_if_whole(status, self._topic, 0, self._nodes) is None:
            self.since = None
        elif self.since is None or self._mended != before:
            self.since = now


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
