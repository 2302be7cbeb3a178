"""A cluster below feature level 14 raises it with a log entry, and serves and decides nothing before."""

import random

import pytest

from quorumlog.chaos.sim.cluster.admission import Admission
from quorumlog.chaos.sim.cluster.node import CALLER, SimNode
from quorumlog.chaos.sim.cluster.topics import create_topic
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.node.api.context import RequestRejected
from quorumlog.node.metadata.features import OLDEST_SERVED, FeatureLevel, stored_level
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.moving import decider
from tests.simulation.helpers.recovering import recovered
from tests.simulation.scenes import FAST, acked, answer, batch, leader, others, produce, values_on

pytestmark = pytest.mark.simulated

VALUES = [b"early", b"late"]


def start_as_old_release(node: SimNode) -> None:
    """Start a node that serves at any level, like the release that had that level."""
    node.start()
    assert node.broker is not None
    node.broker.catalogue.level_required = FeatureLevel.BASE


def stopped_old_cluster(seed: int, level: int) -> World:
    """Node 1 has a late snapshot and node 2 an early one. Node 3 has none, and replays all."""
    world = World(seed=seed, nodes=3, pace=FAST, groups_partitions=1)
    world.founding.feature_level = stored_level(level)
    first, second, third = world.nodes.values()
    for node in world.nodes.values():
        start_as_old_release(node)
    world.found()
    create_topic(world, "t", 1, {"compression.type": "gzip"})
    create_topic(world, "lone", 3, replicas=1)
    acked(world, produce(leader(world), batch(VALUES[:1])))
    second.stop()
    world.run_until(lambda: second.broker is None, 30.0, "node 2 does not stop")
    start_as_old_release(second)
    answers: list[pb.AlterTopicResponse] = []
    node = decider(world)
    node.api.alter_topic(CALLER, pb.AlterTopicRequest(name="t", set={"retention.ms": "-1"}), answers.append)
    node.pump()
    assert not answer(world, answers).HasField("error")
    acked(world, produce(leader(world), batch(VALUES[1:])))
    world.run(1.0)
    first.stop()
    world.run_until(lambda: first.broker is None, 30.0, "node 1 does not stop")
    second.crash()
    third.crash()
    return world


def is_migrated(world: World) -> bool:
    return {broker.catalogue.feature_level for broker in world.brokers().values()} == {OLDEST_SERVED}


def assert_only_replicates(node: SimNode) -> None:
    assert node.broker is not None
    assert not node.broker.context.leaders.serving
    assert not node.broker.cluster.takes_requests
    with pytest.raises(RequestRejected) as rejected:
        node.api.admit(CALLER, "produce")
    assert rejected.value.error.retriable


def assert_replicas_agree(world: World, level: int) -> None:
    def agree() -> bool:
        digests = {broker.catalogue.digest() for broker in world.brokers().values()}
        return len(world.brokers()) == 3 and is_migrated(world) and len(digests) == 1

    world.run_until(agree, 60.0, "the replicas of __cluster differ")
    node = leader(world)
    assert node.broker is not None
    assert node.broker.catalogue.topics["t"].had_codec == (level >= 10)
    assert values_on(world, node) == VALUES
    acked(world, produce(node, batch([b"next"])))


# The first three lie on either side of each level that changes how entries are replayed.
@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize(
    "level", [1, *(pytest.param(level, marks=pytest.mark.slow) for level in (7, 13, 2, 3, 4, 5, 6, 8, 9, 10, 11, 12))]
)
def test_replicas_agree_after_a_migration_with_crashes(level: int) -> None:
    rng = random.Random(level)
    world = stopped_old_cluster(level, level)
    for _ in range(30):
        node = rng.choice(list(world.nodes.values()))
        if node.broker is None:
            node.start()
        elif rng.random() < 0.3:
            node.crash()
        world.run(rng.uniform(0, 0.3))
        for node_id, broker in world.brokers().items():
            if broker.catalogue.feature_level < OLDEST_SERVED:
                assert_only_replicates(world.nodes[node_id])
    world.start_all()
    assert_replicas_agree(world, level)


def test_a_partition_with_a_leader_waits_for_the_level_and_is_then_served() -> None:
    world = stopped_old_cluster(1, level=12)
    node = world.nodes[1]
    node.start()
    world.run(5.0)
    assert node.broker is not None
    (lone,) = node.broker.context.leaders.replicas()
    assert_only_replicates(node)
    world.nodes[2].start()  # a majority is enough
    world.run_until(lambda: is_migrated(world), 10.0, "the level does not rise")
    assert lone.group_id in node.broker.context.leaders.serving


def test_a_wiped_node_replays_from_the_first_level() -> None:
    world = stopped_old_cluster(1, level=1)
    Admission(world)
    world.nodes[3].lose_disk()
    world.start_all()
    assert_replicas_agree(world, level=1)


def test_recovering_the_metadata_from_a_replica_that_missed_the_migration_migrates_again() -> None:
    world = stopped_old_cluster(1, level=9)
    behind = world.nodes[1]
    for node in others(world, behind):
        node.start()
    world.run_until(lambda: is_migrated(world), 10.0, "the level does not rise")
    for node in others(world, behind):
        node.crash()
    behind.start()
    world.run(3.0)
    assert_only_replicates(behind)
    behind.api.admit(CALLER, "recover")
    recovered(world, behind, "__cluster")
    world.run_until(lambda: is_migrated(world), 10.0, "the level does not rise again")
    world.start_all()
    assert_replicas_agree(world, level=9)
