"""Operations on topics, against whole servers under virtual time."""

from dataclasses import replace

import pytest

from quorumlog.common.findings.archives import GROUP_PREFIX
from quorumlog.common.mirrors.holds import hold_group
from quorumlog.core.metadata import describe
from quorumlog.errors import InvalidRequest, NoLeader
from quorumlog.proto import client_pb2 as pb
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.previews import NotConfirmed
from quorumlog.tools.operations.queues import delete_queue
from quorumlog.tools.operations.topics import alter_topic, create_topic, delete_topic, replication_factor
from tests.outages.scenes import play

pytestmark = pytest.mark.simulated

GUARD = Guard(timeout=10.0)
DRY_RUN = Guard(timeout=10.0, dry_run=True)


def warned_of(result):
    return [warning.split()[0] for warning in result.warnings]


def test_an_alteration_warns_of_configs_that_are_set_or_reset_and_is_whole_or_nothing():
    async def act(scene):
        client = scene.client
        with pytest.raises(InvalidRequest):
            await alter_topic(client, GUARD, "t", configs={"segment.ms": "1h"}, partitions=1)
        assert (await client.topics.describe("t")).configs == {}
        result = await alter_topic(client, GUARD, "t", configs={"flush.ms": "5"}, reset=["segment.ms"], partitions=3)
        assert (len(result.value.partitions), result.value.configs) == (3, {"flush.ms": "5"})
        assert warned_of(result) == ["flush.ms", "segment.ms"]

    play(act)


def test_a_deletion_that_takes_unread_records_needs_the_code_of_its_dry_run():
    async def act(scene):
        client = scene.client
        await client.groups.reset("behind", "t", to="earliest")
        await scene.send()
        with pytest.raises(NotConfirmed):
            await delete_topic(client, GUARD, "t")
        code = (await delete_topic(client, DRY_RUN, "t")).preview.confirmation
        assert (await delete_topic(client, replace(GUARD, confirm=code), "t")).value
        assert not (await delete_topic(client, GUARD, "t", if_exists=True)).value

    play(act)


def test_a_topic_has_as_many_replicas_as_its_weakest_partition():
    partitions = [
        pb.PartitionMetadata(partition=0, replicas=[1, 2, 3]),
        pb.PartitionMetadata(partition=1, replicas=[1]),
    ]
    assert replication_factor(describe(pb.TopicMetadata(name="t", partitions=partitions))) == 1


def test_creating_warns_of_idle_configs_two_replicas_and_missing_leaders():
    async def act(scene):
        client = scene.client
        for guard in DRY_RUN, GUARD:
            result = await create_topic(client, guard, "two", replicas=2, configs={"segment.bytes": "1048576"})
            assert (warned_of(result)[0], len(result.warnings), result.failure) == ("segment.bytes", 2, None)
        with scene.fault("stopped", scene.site.others(scene.leader("__cluster"))[0]):
            result = await create_topic(client, GUARD, "stranded", partitions=3, replicas=1, configs={})
        assert isinstance(result.failure, NoLeader)
        assert "stranded" in [topic.name for topic in await client.topics.list()]

    play(act)


def test_a_partition_without_a_leader_is_an_unknown_loss_that_no_number_confirms():
    async def act(scene):
        client = scene.client
        await client.topics.create("single", replicas=1)
        scene.leader("single").kill()
        with pytest.raises(NotConfirmed) as refusal:
            await delete_topic(client, Guard(timeout=30.0, confirm="1000"), "single")
        shown = refusal.value.shown
        assert [(row["kind"], row["name"]) for row in shown["losses"] if not row["named"]] == [("unknown", "single")]
        assert (await delete_topic(client, Guard(timeout=30.0, confirm=shown["confirm"]), "single")).value

    play(act)


def test_a_deletion_names_the_readers_that_lose_nothing():
    async def act(scene):
        client = scene.client
        await client.topics.create("used", configs={"cleanup.policy": "compact"})
        mirror = hold_group("standby", b"other")
        for group in "resting", mirror, f"{GROUP_PREFIX}lake":
            await client.groups.reset(group, "used", to="latest")
        await client.queues.create("jobs", topic="used")
        async with client.consumer("used", group="live") as consumer, client.worker("jobs") as worker:
            await consumer.poll(timeout=5)
            await worker.get(timeout=5)
            dry_run = await delete_topic(client, DRY_RUN, "used")
            running, archiver, mirrored, stopped, files = dry_run.preview.consequences
            assert "group 'live' (1 consumer), queue 'jobs' (1 worker)" in running
            assert (GROUP_PREFIX in archiver, mirror in mirrored, "'resting'" in stopped) == (True, True, True)
            assert "PLACE/used/" in files
            assert "1 running worker" in (await delete_queue(client, DRY_RUN, "jobs", None)).preview.consequences[0]
            with pytest.raises(NotConfirmed) as refusal:
                await delete_topic(client, GUARD, "used")
            assert refusal.value.shown["consequences"] == dry_run.preview.consequences
        deleted = await delete_topic(client, replace(GUARD, confirm=dry_run.preview.code), "used")
        assert deleted.warnings == [files]

    play(act)
