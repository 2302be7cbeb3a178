"""Operations on groups, against whole servers under virtual time."""

import asyncio

import pytest

from quorumlog.tools.notation.positions import Position
from quorumlog.tools.operations.action import Guard
from quorumlog.tools.operations.groups import describe_group, list_groups, reset_group
from tests.outages.scenes import SOON_SECONDS, assigned, play

pytestmark = pytest.mark.simulated

GUARD = Guard(timeout=10.0)
DRY_RUN = Guard(timeout=10.0, dry_run=True)


def test_resetting_a_missing_group_creates_it_with_a_warning():
    async def act(scene):
        client = scene.client
        await scene.send(partition=1)
        for guard, groups in (DRY_RUN, []), (GUARD, ["g"]):
            result = await reset_group(client, guard, "g", "t", Position(word="latest"))
            assert (result.value.is_new, result.value.offsets, len(result.warnings)) == (True, {0: 0, 1: 1}, 1)
            assert [group.group for group in await client.groups.list()] == groups
        result = await reset_group(client, GUARD, "g", "t", {1: 0})
        assert (result.value.is_new, result.value.before, result.warnings) == (False, {0: 0, 1: 1}, [])

    play(act)


def test_what_no_leader_tells_is_unknown_and_blocks_no_other_topic():
    async def act(scene):
        client = scene.client
        await client.topics.create("single", replicas=1)
        for topic in "t", "single":
            await client.groups.reset("g", topic, to="earliest")
        victim = scene.leader("single")
        victim.kill()
        await asyncio.sleep(SOON_SECONDS)
        described = await describe_group(client, GUARD, "g")
        assert (described.value.progress.total("lag"), len(described.unknown), described.failure) == (None, 1, None)
        assert (await reset_group(client, GUARD, "g", "t", Position(word="latest"))).value.before == {0: 0, 1: 0}

        scene.site.others(victim)[0].kill()
        await asyncio.sleep(SOON_SECONDS)
        described = await describe_group(client, GUARD, "g")
        assert described.value is None
        for result in described, await list_groups(client, GUARD):
            assert result.unknown
            assert result.failure.retriable

    play(act)


def test_a_member_is_stuck_if_it_commits_nothing_while_watched_and_not_for_having_been_idle():
    async def act(scene):
        async def is_stuck():
            return (await describe_group(scene.client, GUARD, "g", watches=True)).value.is_stuck

        async with scene.client.consumer("t", group="g", commit="manual") as consumer:
            await assigned(consumer, 2)
            await scene.send()
            await asyncio.sleep(SOON_SECONDS)
            assert await is_stuck()
            watching = asyncio.create_task(is_stuck())
            await asyncio.sleep(1)
            assert await consumer.poll(timeout=1)
            await consumer.commit()
            assert not await watching

    play(act, nodes=1)
