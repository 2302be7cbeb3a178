"""The plan of `cluster reassign --third-replica`."""

from collections import Counter

import pytest

from quorumlog.cli.errors import CommandFailed
from quorumlog.cli.third_replicas import third_replicas
from quorumlog.descriptions import ClusterStatus, MovingPartition, NodeStatus, PartitionDescription, TopicDescription
from quorumlog.errors import InvalidRequest


def node(node_id, host="", rack="", state="member", **more):
    return NodeStatus(node_id, address="", host=host or f"host-{node_id}", rack=rack, state=state, **more)


def plan(others, partitions=1, moving=(), check=lambda _: None):
    """Return the new replicas of each partition of a topic that is on the nodes 2 and 1. `others` are further nodes."""
    described = tuple(
        PartitionDescription(number, leader=1, leader_address="", leader_epoch=1, replicas=(2, 1))
        for number in range(partitions)
    )
    topic = TopicDescription("t", topic_id=b"", partitions=described)
    nodes = (node(1, rack="a"), node(2, rack="b"), *others)
    status = ClusterStatus(cluster_id=b"", leader=1, nodes=nodes, moving=moving)
    return list(third_replicas([topic], status, only_topic=None, check=check).values())


def test_it_prefers_another_host_then_another_rack_and_keeps_the_preferred_leader():
    assert plan([node(3, host="host-1", rack="c"), node(4, rack="a")]) == [(2, 1, 4)]
    assert plan([node(3, rack="a"), node(4, rack="c")]) == [(2, 1, 4)]


def test_it_spreads_the_new_replicas():
    assert Counter(replicas[2] for replicas in plan([node(3), node(4)], partitions=6)) == {3: 3, 4: 3}


def test_it_passes_over_a_node_without_disk_space():
    capacity = {3: 1, 4: 3}  # how many replicas fit on each node

    def check(placements):
        added = Counter(replicas[2] for replicas in placements.values())
        if any(count > capacity[node_id] for node_id, count in added.items()):
            raise InvalidRequest("lack of disk space")

    assert [replicas[2] for replicas in plan([node(3), node(4)], partitions=4, check=check)] == [3, 4, 4, 4]
    with pytest.raises(InvalidRequest, match="disk space"):
        plan([node(3), node(4)], partitions=5, check=check)


def test_nodes_that_are_down_or_drained_get_none():
    with pytest.raises(CommandFailed):
        plan([node(3, state="unreachable"), node(4, draining=True)])


def test_a_higher_replication_factor_that_lacks_replicas_is_not_lowered():
    lacking = MovingPartition("t", partition=0, replicas=(2, 1), leaving=(), replicas_wanted=5, settled=True)
    assert plan([node(3)], moving=(lacking,)) == []
