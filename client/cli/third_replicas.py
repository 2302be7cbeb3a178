"""Plans `cluster reassign --third-replica`."""

from collections import Counter
from collections.abc import Sequence

from quorumlog.cli.errors import CommandFailed
from quorumlog.cli.plans import Placements
from quorumlog.descriptions import ClusterStatus, NodeStatus, TopicDescription
from quorumlog.records import TopicPartition


def third_replicas(topics: Sequence[TopicDescription], status: ClusterStatus, only: str | None) -> Placements:
    """Return the replicas with a third one added, for each partition whose replication factor is two.

    As at a topic's creation, it prefers another host, then another rack, then the node with the fewest replicas of the
    topic, and then of all topics.

    Args:
        topics: all topics.
        status: the cluster's nodes and moves.
        only: the one topic to change, or None for all.

    Raises:
        CommandFailed: no node can take a partition's third replica.
    """
    nodes = {node.node_id: node for node in status.nodes}
    usable = [node for node in status.nodes if _takes_replicas(node)]
    filled_by_cluster = {(one.topic, one.partition) for one in status.moving if one.replicas_wanted > 2}
    totals = Counter(node_id for topic in topics for part in topic.partitions for node_id in part.replicas)
    placements: Placements = {}
    for topic in topics:
        if only not in (None, topic.name):
            continue
        of_topic = Counter(node_id for part in topic.partitions for node_id in part.replicas)
        for part in topic.partitions:
            if len(part.replicas) != 2 or (topic.name, part.partition) in filled_by_cluster:
                continue
            holders = [nodes[node_id] for node_id in part.replicas if node_id in nodes]
            ranks = {
                node.node_id: (*_crowding(node, holders), of_topic[node.node_id], totals[node.node_id])
                for node in usable
                if node.node_id not in part.replicas
            }
            if not ranks:
                raise CommandFailed(
                    f"no node can take a third replica of {topic.name}[{part.partition}]",
                    "add one with quorumlog cluster add; quorumlog doctor names nodes that are down, full or drained",
                )
            chosen = min(ranks, key=ranks.__getitem__)
            of_topic[chosen] += 1
            totals[chosen] += 1
            placements[TopicPartition(topic.name, part.partition)] = (*part.replicas, chosen)
    return placements


def _takes_replicas(node: NodeStatus) -> bool:
    is_full = any(one.code == "DISK_FULL" and node.node_id in one.node_ids for one in node.findings)
    return node.state == "member" and not node.draining and not is_full


def _crowding(node: NodeStatus, holders: Sequence[NodeStatus]) -> tuple[int, int]:
    """Count the holders on the node's host, and in its rack."""
    on_host = sum(bool(node.host) and one.host == node.host for one in holders)
    in_rack = sum(bool(node.rack) and one.rack == node.rack for one in holders)
    return on_host, in_rack
