"""The plan of `cluster reassign --third-replica`."""

from collections import Counter

import pytest

from quorumlog.cli.errors import CommandFailed
from quorumlog.cli.third_replicas import third_replicas
from quorumlog.descriptions import ClusterStatus, MovingPartition, NodeStatus, PartitionDescription, TopicDescription
from quorumlog.errors import InvalidRequest


def node(node_id, host="", rack="", state="member", **more):
    return NodeStatus(node_id, "", host or f"host-{node_id}", rack, state, **more)


def plan(others, partitions=1, moving=(), check=lambda _: None):
    topic = TopicDescription("t", b"", tuple(PartitionDescription(n, 1, "", 1, (2, 1)) for n in range(partitions)))
    status = ClusterStatus(b"", 1, (node(1, rack="a"), node(2, rack="b"), *others), moving)
    return list(third_replicas([topic], status, None, check).values())


def test_it_prefers_another_host_then_another_rack_and_keeps_the_preferred_leader():
    assert plan([node(3, host="host-1", rack="c"), node(4, rack="a")]) == [(2, 1, 4)]
    assert plan([node(3, rack="a"), node(4, rack="c")]) == [(2, 1, 4)]


def test_it_spreads_the_new_replicas():
    assert Counter(replicas[2] for replicas in plan([node(3), node(4)], partitions=6)) == {3: 3, 4: 3}


def test_it_passes_over_a_node_without_disk_space():
    def check(placements):
        if Counter(replicas[2] for replicas in placements.values()) - Counter({3: 1, 4: 3}):
            raise InvalidRequest("lack of disk space")

    assert [replicas[2] for replicas in plan([node(3), node(4)], partitions=4, check=check)] == [3, 4, 4, 4]
    with pytest.raises(InvalidRequest, match="disk space"):
        plan([node(3), node(4)], partitions=5, check=check)


def test_nodes_that_are_down_or_drained_get_none():
    with pytest.raises(CommandFailed):
        plan([node(3, state="unreachable"), node(4, draining=True)])


def test_a_higher_replication_factor_that_lacks_replicas_is_not_lowered():
    assert plan([node(3)], moving=(MovingPartition("t", 0, (2, 1), (), 5, True),)) == []
