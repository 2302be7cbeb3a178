"""Plans `cluster reassign --third-replica`: chooses a node for the third replica of each partition that has two."""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

from quorumlog.cli.errors import CommandFailed
from quorumlog.cli.plans import Placements
from quorumlog.descriptions import ClusterStatus, NodeStatus, TopicDescription
from quorumlog.errors import InvalidRequest
from quorumlog.records import TopicPartition


def third_replicas(
    topics: Sequence[TopicDescription],
    status: ClusterStatus,
    only_topic: str | None,
    check: Callable[[Placements], object],
) -> Placements:
    """Return the replicas with a third one added, for each partition whose replication factor is two.

    Like the placement of a new topic, this prefers another host, then another rack, then the node with the fewest
    replicas of the topic, and then of all topics. It passes over a node that lacks the disk space.

    Args:
        topics: all topics.
        status: the cluster's nodes and moves.
        only_topic: the one topic to change, or None for all.
        check: raises InvalidRequest if the cluster would refuse a plan.

    Raises:
        CommandFailed: no node can take a partition's third replica.
        InvalidRequest: the cluster refuses each node that could.
    """
    # First plan without asking the cluster, and then check the whole plan at once.
    placements = _plan(topics, status, only_topic, check=lambda _: None)
    try:
        if placements:
            check(placements)
    except InvalidRequest:  # only now ask the cluster about each partition, which is slow
        return _plan(topics, status, only_topic, check)
    return placements


def _plan(
    topics: Sequence[TopicDescription],
    status: ClusterStatus,
    only_topic: str | None,
    check: Callable[[Placements], object],
) -> Placements:
    """Choose the nodes a partition at a time. After each choice, `check` gets the whole plan so far."""
    nodes = {node.node_id: node for node in status.nodes}
    usable = [node for node in status.nodes if _takes_replicas(node)]
    # The cluster is already adding a replica to these partitions.
    filled_by_cluster = {(one.topic, one.partition) for one in status.moving if one.replicas_wanted > 2}
    total_counts = Counter(node_id for topic in topics for part in topic.partitions for node_id in part.replicas)
    placements: Placements = {}
    for topic in topics:
        is_selected = only_topic in (None, topic.name)
        if not is_selected:
            continue
        topic_counts = Counter(node_id for part in topic.partitions for node_id in part.replicas)
        for part in topic.partitions:
            if len(part.replicas) != 2 or (topic.name, part.partition) in filled_by_cluster:
                continue
            holders = [nodes[node_id] for node_id in part.replicas if node_id in nodes]
            # For each node that could take the replica, a sort key: the lowest is the best.
            ranks = {
                node.node_id: (
                    *_shared_host_and_rack(node, holders),
                    topic_counts[node.node_id],
                    total_counts[node.node_id],
                )
                for node in usable
                if node.node_id not in part.replicas
            }
            if not ranks:
                raise CommandFailed(
                    f"no node can take a third replica of {topic.name}[{part.partition}]",
                    "add one with quorumlog cluster add; quorumlog doctor names nodes that are down, full or drained",
                )
            tp = TopicPartition(topic.name, part.partition)
            choices = [(*part.replicas, node_id) for node_id in sorted(ranks, key=ranks.__getitem__)]
            _add_first_accepted(placements, tp, choices, check)
            chosen = placements[tp][-1]
            topic_counts[chosen] += 1
            total_counts[chosen] += 1
    return placements


def _add_first_accepted(
    placements: Placements,
    tp: TopicPartition,
    choices: Sequence[tuple[int, ...]],
    check: Callable[[Placements], object],
) -> None:
    """Add the first choice of replicas with which the plan passes `check`, or raise the last one's refusal."""
    for replicas in choices[:-1]:
        placements[tp] = replicas
        with suppress(InvalidRequest):
            check(placements)
            return
    placements[tp] = choices[-1]
    check(placements)


def _takes_replicas(node: NodeStatus) -> bool:
    is_full = any(one.code == "DISK_FULL" and node.node_id in one.node_ids for one in node.findings)
    return node.state == "member" and not node.draining and not is_full


def _shared_host_and_rack(node: NodeStatus, holders: Sequence[NodeStatus]) -> tuple[int, int]:
    """Count the `holders` of a partition's replicas that are on the node's host, and those in its rack."""
    on_host = sum(bool(node.host) and one.host == node.host for one in holders)
    in_rack = sum(bool(node.rack) and one.rack == node.rack for one in holders)
    return on_host, in_rack
