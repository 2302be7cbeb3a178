"""A leader that falls silent breaks no connection. Nobody waits for it once another one leads."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from quorumlog.chaos.outages.sites import CLIENTS
from quorumlog.proto import client_pb2 as pb
from tests.outages.scenes import SOON_SECONDS, Scene, assigned, broker_of, play

silences = pytest.mark.parametrize("fault", ["blocked", "powerless"])


@silences
def test_a_topic_is_created_by_the_next_leader_of_the_metadata(fault: str) -> None:
    async def act(scene: Scene) -> None:
        with scene.fault(fault, scene.leader("__cluster")):
            await scene.client.topics.create("new", validate_only=True, timeout=SOON_SECONDS)

    play(act)


def test_the_end_of_a_log_is_told_by_its_next_leader() -> None:
    async def act(scene: Scene) -> None:
        await scene.send(1)
        assert scene.leader("t", 1) is not scene.leader("__cluster"), "or asking about the topic would find it out"
        with scene.fault("blocked", scene.leader("t", 1)):
            assert await scene.client.offsets("t", timeout=SOON_SECONDS) == {0: 0, 1: 1}

    play(act)


def test_a_leader_that_only_takes_its_time_is_asked_once_whatever_a_node_that_is_behind_says() -> None:
    async def act(scene: Scene) -> None:
        leader = scene.leader("__cluster")
        follower, behind = scene.site.others(leader)
        admin, wrong = broker_of(leader).admin, pb.Leader(address=follower.config.client_address)
        scene.site.network.delays[CLIENTS, leader.host] = lambda: 2.0
        with (
            patch.object(admin, "create_topic", wraps=admin.create_topic) as asked,
            patch.object(broker_of(behind).directory, "leader_of", return_value=wrong),
        ):
            await scene.client.topics.create("new", validate_only=True)
        assert asked.call_count == 1

    play(act)


@silences
def test_a_member_commits_at_the_next_coordinator(fault: str) -> None:
    async def act(scene: Scene) -> None:
        await scene.send()
        member = scene.client.consumer("t", group="g", commit="manual")
        assert await member.poll(timeout=SOON_SECONDS)
        with scene.fault(fault, scene.coordinator("g")):
            await member.commit(timeout=SOON_SECONDS)

    play(act)


def test_a_member_that_has_nothing_to_say_finds_the_next_coordinator_when_a_ping_is_missing() -> None:
    async def act(scene: Scene) -> None:
        first, second = (scene.client.consumer("t", group="g") for _ in range(2))
        await assigned(first, 2)
        with scene.fault("blocked", scene.coordinator("g")):
            async with asyncio.timeout(2 * SOON_SECONDS):
                await assigned(second, 1)

    play(act)


@pytest.mark.parametrize("fault", ["blocked", "powerless", "alone", "resetting", "dead"])
def test_a_member_whose_farewell_is_lost_says_it_again_so_that_its_partitions_are_read_on(fault: str) -> None:
    async def act(scene: Scene) -> None:
        leaving, staying = (scene.client.consumer("t", group="g") for _ in range(2))
        await assigned(leaving, 2)
        await assigned(staying, 1)
        with scene.fault(fault, scene.coordinator("g")):
            await leaving.close()
            async with asyncio.timeout(2 * SOON_SECONDS):
                await assigned(staying, 2)

    play(act)


def test_a_member_that_is_let_in_and_not_told_so_gets_its_partitions_from_the_next_coordinator() -> None:
    async def act(scene: Scene) -> None:
        coordinator = scene.coordinator("g")
        scene.site.network.delays[CLIENTS, coordinator.host] = lambda: 0.2
        member = scene.client.consumer("t", group="g")
        described: list[pb.DescribeGroupResponse] = []
        while not any(answer.members for answer in described):
            broker_of(coordinator).groups.describe_group(pb.DescribeGroupRequest(group="g"), described.append)
            await member.poll(timeout=0.05)
        with scene.fault("powerless", coordinator):
            async with asyncio.timeout(SOON_SECONDS):
                await assigned(member, 2)

    play(act)


def test_a_node_is_added_although_the_leader_that_was_asked_first_could_not_reach_it() -> None:
    async def act(scene: Scene) -> None:
        with scene.fault("mute", scene.leader("__cluster")):
            await scene.client.cluster.add(scene.site.add().config.peer_address)

    play(act)
