"""Plans that know the sizes of partitions and disks.

`cluster_of` takes the number of nodes, and topics as (name, partitions, replicas). `named` takes a topic, a partition,
and the nodes that shall have it. A copy needs a tenth more than its size, so 6 GiB need 6.6.
"""

import random
from collections import Counter

import pytest

from quorumlog.node.metadata.placing import reassigning
from quorumlog.node.metadata.placing.copy_space import SMALL_BYTES, SpaceSurvey
from quorumlog.proto import client_pb2 as pb
from quorumlog.proto.peer_pb2 import SpaceReport
from tests.node.metadata.founded import bad, carry_out, cluster_of, good, heal, join, loads, named, settle

GIB = 1 << 30


def partitions(cluster):
    """All of them, each with the name of its topic."""
    return [(name, one) for name, topic in cluster.catalogue.topics.items() for one in topic.partitions]


def survey_of(cluster, sizes, room):
    """`sizes` has bytes by (topic, partition), and `room` the bytes above the floor of 1 GiB by node.

    Other partitions are empty, and other nodes have ample room.
    """
    reports = {
        node_id: SpaceReport(free_bytes=GIB + room.get(node_id, 1000 * GIB), floor_bytes=GIB)
        for node_id in cluster.catalogue.nodes
    }
    for name, one in partitions(cluster):
        for replica in one.voted:
            reports[replica.node_id].replica_bytes[one.group_id] = sizes.get((name, one.partition), 0)
    return SpaceSurvey.of(reports)


def move(cluster, topic, *nodes):
    """Put each partition of a topic with one replica on its node."""
    plan = good(reassigning.reassign(cluster.catalogue, [named(topic, *pair) for pair in enumerate(nodes)]))
    if plan.groups:
        carry_out(cluster, plan)
    settle(cluster)


def test_a_move_must_fit_beside_those_under_way_and_those_of_the_same_request():
    cluster = cluster_of(2, ("t", 3, 1))
    move(cluster, "t", 1, 1, 1)
    survey = survey_of(cluster, {("t", 0): 6 * GIB, ("t", 1): 6 * GIB, ("t", 2): SMALL_BYTES}, {2: 10 * GIB})

    def reassign(*placements):
        return reassigning.reassign(cluster.catalogue, placements, survey=survey)

    # Node 2 has room for one large partition: not for two in one request, nor for one beside a move under way.
    assert bad(reassign(named("t", 0, 2), named("t", 1, 1, 2))).code == pb.INVALID_REQUEST
    plan = good(reassign(named("t", 0, 2)))
    good(cluster.apply(change_placement=plan.command.change_placement))
    refusal = reassign(named("t", 1, 2))
    assert all(
        figure in refusal.message for figure in ("6.6 GiB", "11.0 GiB", "1.0 GiB", "node 2")
    )  # needed, free, floor
    # It fits if the same request takes the other move back.
    good(reassign(named("t", 1, 2), named("t", 0, 1)))
    # A small partition needs no room.
    survey.reports[2].free_bytes = 1
    good(reassign(named("t", 2, 2)))


def test_a_drain_chooses_a_node_with_room_or_is_refused():
    cluster = cluster_of(5, ("t", 2, 1))
    move(cluster, "t", 1, 1)
    sizes = {("t", 0): 6 * GIB, ("t", 1): 6 * GIB}
    room = {2: GIB, 3: GIB, 4: 10 * GIB, 5: 10 * GIB}
    _, plan = reassigning.drain(cluster.catalogue, 1, survey=survey_of(cluster, sizes, room))
    assert sorted(one.after[0] for one in plan.changes if one.topic == "t") == [4, 5]
    refusal = reassigning.drain(cluster.catalogue, 1, survey=survey_of(cluster, sizes, room | {5: GIB}))
    assert "6.6 GiB on node 4" in refusal.message


def test_balancing_says_when_only_disk_space_stops_it():
    cluster = cluster_of(3, ("t", 4, 3))
    join(cluster, 4)
    heal(cluster)
    survey = survey_of(cluster, {("t", number): 6 * GIB for number in range(4)}, {4: GIB})
    carry_out(cluster, reassigning.balance(cluster.catalogue, survey=survey))
    settle(cluster)
    assert all(4 not in one.replicas for name, one in partitions(cluster) if name == "t")
    assert "node 4" in reassigning.balance_refusal(cluster.catalogue, unfit=(), survey=survey).message
    ample = survey_of(cluster, sizes={}, room={})
    assert reassigning.balance_refusal(cluster.catalogue, unfit=(), survey=ample) is None


@pytest.mark.parametrize("one_topic", [True, False])
def test_balancing_separates_the_large_partitions(one_topic):
    if one_topic:
        cluster = cluster_of(2, ("t", 4, 1))
        move(cluster, "t", 1, 1, 2, 2)
        large = [("t", 0), ("t", 1)]
    else:
        cluster = cluster_of(2, *((name, 1, 1) for name in "abcd"))
        for name, node_id in zip("abcd", (1, 1, 2, 2), strict=True):
            move(cluster, name, node_id)
        large = [("a", 0), ("b", 0)]
    sizes = dict.fromkeys(large, 6 * GIB)
    cramped = survey_of(cluster, sizes, {2: 7 * GIB})
    assert all(
        set(one.before) == set(one.after) for one in reassigning.balance(cluster.catalogue, survey=cramped).changes
    )
    carry_out(cluster, reassigning.balance(cluster.catalogue, survey=survey_of(cluster, sizes, {})))
    assert {cluster.catalogue.topics[name].partitions[number].replicas for name, number in large} == {(1,), (2,)}
    assert loads(cluster)[1] == loads(cluster)[2]


@pytest.mark.sweep(quick=0)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_balancing_in_steps_ends_and_overfills_no_node(seed):
    rng = random.Random(seed)
    cluster = cluster_of(4, *((name, rng.randint(1, 6), rng.randint(1, 3)) for name in "abcde"))
    join(cluster, 5)
    heal(cluster)
    sizes = {
        (name, one.partition): int(GIB * 50 ** rng.random()) for name, one in partitions(cluster) if name in "abcde"
    }

    def held():
        """The bytes on each node."""
        total = Counter()
        for name, one in partitions(cluster):
            total.update(dict.fromkeys(one.replicas, sizes.get((name, one.partition), 0)))
        return total

    capacity = {node_id: held()[node_id] + rng.randrange(300 * GIB) for node_id in cluster.catalogue.nodes}
    for _ in range(200):
        before = held()
        room = {node_id: capacity[node_id] - before[node_id] for node_id in capacity}
        steps_max = rng.choice([1, 8, None])
        plan = reassigning.balance(cluster.catalogue, steps_max=steps_max, survey=survey_of(cluster, sizes, room))
        if not plan.groups:
            return
        for one in plan.changes:
            for node_id in set(one.after) - set(one.before):
                room[node_id] -= sizes.get((one.topic, one.partition), 0)
        assert min(room.values()) >= 0
        carry_out(cluster, plan)
        settle(cluster)
    pytest.fail("balancing does not end")
