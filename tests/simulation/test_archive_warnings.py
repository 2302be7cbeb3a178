"""The cluster tells of an archiver whose commits have stopped, for as long as that lasts.

A running archiver may be silent for two minutes, and one that has finished for 26 hours.
"""

from functools import partial

import pytest

from quorumlog.common.findings.archives import BEHIND, FAILING, FINISHED, GROUP_PREFIX, RUNNING, Report
from quorumlog.node.groups.settings import GroupSettings
from quorumlog.node.telemetry.metrics import Metric
from quorumlog.proto import client_pb2 as pb
from tests.simulation.helpers.findings import reported
from tests.simulation.helpers.scheduling import call, set_clocks
from tests.simulation.scenes import answer, restart, with_topic

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

GROUP = f"{GROUP_PREFIX}lake"
MINUTE = 60
HOUR = 3600


def coordinator_of(world, group):
    world.run(1)
    nodes = world.nodes.values()
    return next(one for one in nodes if not isinstance(one.broker.parts.groups.coordinator_of(group), pb.Error))


def commit(world, *partitions, group=GROUP, state=RUNNING):
    """Commit offsets as an archiver does, with its state in their metadata."""
    metadata = Report(state, "t/chain/0/0.parquet").to_metadata()
    request = pb.CommitOffsetsRequest(group=group)
    for partition in partitions:
        request.offsets.add(partition=pb.TopicPartition(topic="t", partition=partition), offset=0, metadata=metadata)
    node = coordinator_of(world, group)
    assert not answer(world, call(node, node.broker.parts.groups.commit_offsets, request)).error.code


def stalled(world):
    """The severities of the findings about the archiver, and the number of its partitions that are stalled."""
    return reported(world, f"group {GROUP}", Metric.ARCHIVE_STALLED)


def test_a_partition_is_stalled_once_its_commits_stop_or_tell_of_a_failure():
    world, _ = with_topic(partitions=2)
    commit(world, 0, 1)
    commit(world, 0, 1, group="billing")  # not an archiver's, so never reported
    set_clocks(world, MINUTE)
    assert stalled(world) == ([], 0)

    set_clocks(world, 3 * MINUTE)
    assert stalled(world) == (["WARNING"], 2)
    commit(world, 0)
    assert stalled(world) == (["WARNING"], 1)
    commit(world, 1)
    assert stalled(world) == ([], 0)
    commit(world, 1, state=FAILING)
    assert stalled(world) == (["WARNING"], 1)


def test_a_partition_is_behind_while_its_archiver_says_so_and_stalled_once_that_is_silent():
    world, _ = with_topic(partitions=2)
    commit(world, 0, 1, state=BEHIND)
    assert reported(world, f"group {GROUP}", Metric.ARCHIVE_BEHIND) == (["WARNING"], 2)
    commit(world, 0)
    assert reported(world, f"group {GROUP}", Metric.ARCHIVE_BEHIND) == (["WARNING"], 1)
    set_clocks(world, 3 * MINUTE)
    assert stalled(world) == (["WARNING"], 2)


def test_the_coordinator_tells_the_age_of_an_archivers_own_commits():
    def ages(group):
        node = coordinator_of(world, group)
        request = pb.FetchOffsetsRequest(group=group)
        rows = answer(world, call(node, node.broker.parts.groups.fetch_offsets, request)).offsets
        return [row.age_ms // 1000 // MINUTE if row.HasField("age_ms") else None for row in rows]

    world, _ = with_topic(partitions=3)
    commit(world, 0, 1)
    commit(world, 0, group="billing")
    copied = pb.CommitOffsetsRequest(group=GROUP, offsets=[{"partition": {"topic": "t", "partition": 2}}])
    node = coordinator_of(world, GROUP)
    answer(world, call(node, node.broker.parts.groups.coordinator_of(GROUP).mirror_offsets, copied))
    set_clocks(world, 3 * MINUTE)
    commit(world, 1)
    assert ages(GROUP) == [3, 0, None]
    assert ages("billing") == [None]


def test_an_archiver_that_has_finished_may_return_the_next_day():
    world, _ = with_topic()
    commit(world, 0, state=FINISHED)
    set_clocks(world, 25 * HOUR)
    assert stalled(world) == ([], 0)
    set_clocks(world, 27 * HOUR)
    assert stalled(world) == (["WARNING"], 1)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("seed", range(2))
def test_a_dead_archiver_is_reported_after_other_groups_have_expired_and_until_its_group_is_deleted(seed, monkeypatch):
    monkeypatch.setattr(
        "tests.simulation.scenes.GroupSettings",
        partial(GroupSettings, retention_seconds=2, is_retention_set=True, hour_seconds=1),
    )
    world, _ = with_topic(seed)
    commit(world, 0)
    commit(world, 0, group="billing")
    world.run(6)
    for node in world.nodes.values():
        restart(world, node)
    world.run(3)
    set_clocks(world, HOUR)
    assert [group.name for one in world.nodes.values() for group in one.broker.parts.groups.led_groups()] == [GROUP]
    assert stalled(world) == (["WARNING"], 1)

    node = coordinator_of(world, GROUP)
    answer(world, call(node, node.broker.parts.groups.delete_group, pb.DeleteGroupRequest(group=GROUP)))
    assert stalled(world) == ([], 0)
