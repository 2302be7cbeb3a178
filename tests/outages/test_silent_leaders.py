"""A leader that falls silent breaks no connection. Nobody waits for it once another one leads."""

import asyncio
import random
from contextlib import ExitStack
from typing import Any
from unittest.mock import patch

import pytest

from quorumlog.aio import Consumer, connect
from quorumlog.aio.cluster import ATTEMPT_SECONDS, CERTAIN_SECONDS, METADATA_SECONDS, Cluster
from quorumlog.aio.coordinator import find_coordinator
from quorumlog.chaos.outages.sites import CLIENTS
from quorumlog.errors import InvalidRequest, Outcome, Retriable, TopicExists
from quorumlog.proto import client_pb2 as pb
from quorumlog.waiting import Wait
from tests.outages.scenes import SOON_SECONDS, Scene, assigned, broker_of, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

silences = pytest.mark.parametrize("fault", ["blocked", "powerless"])


@pytest.mark.sweep(quick=1)
@silences
def test_a_topic_is_created_by_the_next_leader_of_the_metadata(fault: str) -> None:
    async def act(scene: Scene) -> None:
        with scene.fault(fault, scene.leader("__cluster")):
            await scene.client.topics.create("new", validate_only=True, timeout=SOON_SECONDS)

    play(act)


@pytest.mark.parametrize(
    "asked",
    [
        {"partitions": None},
        {"replicas": 1},
        {"configs": {"retention.ms": 60_000}},
        {"configs": {}},
        {"validate_only": True},
    ],
    ids=str,
)
@pytest.mark.sweep(quick=1)
def test_a_topic_that_was_there_before_is_not_taken_for_the_one_asked_for(asked: dict[str, Any]) -> None:
    async def act(scene: Scene) -> None:
        there: dict[str, Any] = {"partitions": 2, "configs": {"retention.ms": 1000}}
        await scene.client.topics.create("old", **there)
        with scene.fault("blocked", scene.leader("__cluster")), pytest.raises(TopicExists):
            await scene.client.topics.create("old", **there | asked)

    play(act)


def test_a_topic_that_the_silent_leader_has_created_is_taken_for_it() -> None:
    async def act(scene: Scene) -> None:
        leader = scene.leader("__cluster")
        scene.site.network.delays[CLIENTS, leader.host] = lambda: 0.2
        creating = asyncio.ensure_future(scene.client.topics.create("new", replicas=3, configs={"retention.ms": 1000}))
        await asyncio.sleep(0.3)
        assert broker_of(leader).catalogue.topic("new") is not None
        with scene.fault("powerless", leader):
            assert (await creating).name == "new"

    play(act)


def test_but_not_an_equal_one_where_the_silent_leader_was_never_asked() -> None:
    async def act(scene: Scene) -> None:
        leader = scene.leader("__cluster")
        client = await scene.connect(scene.site.others(leader)[0])
        with scene.fault("powerless", leader), pytest.raises(TopicExists):
            await client.topics.create("t", partitions=2)

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_node_that_the_silent_leader_has_removed_is_removed() -> None:
    async def act(scene: Scene) -> None:
        leader, cluster = scene.leader("__cluster"), scene.client.cluster
        node_id = scene.site.others(leader)[-1].config.node_id
        await cluster.drain(node_id)
        await asyncio.sleep(SOON_SECONDS)
        scene.site.network.delays[CLIENTS, leader.host] = lambda: 0.2
        removing = asyncio.ensure_future(cluster.remove(node_id))
        await asyncio.sleep(0.3)
        assert node_id not in broker_of(leader).catalogue.nodes
        with scene.fault("powerless", leader):
            await removing
            with pytest.raises(InvalidRequest, match="not a member"):
                await cluster.remove(node_id)

    play(act, nodes=4)


@pytest.mark.sweep(quick=0)
def test_one_that_never_was_a_member_is_not() -> None:
    async def act(scene: Scene) -> None:
        with scene.fault("blocked", scene.leader("__cluster")), pytest.raises(InvalidRequest, match="not a member"):
            await scene.client.cluster.remove(99)

    play(act)


@pytest.mark.sweep(quick=0)
def test_questions_about_many_partitions_ask_together_who_leads() -> None:
    async def act(scene: Scene) -> None:
        await scene.client.topics.create("wide", partitions=40)
        await scene.client.offsets("wide")
        with ExitStack() as stack:
            asked = []
            for machine in scene.site.machines:
                scene.site.network.delays[CLIENTS, machine.host] = lambda: 0.4
                admin = broker_of(machine).parts.admin
                asked.append(stack.enter_context(patch.object(admin, "metadata", wraps=admin.metadata)))
            await scene.client.offsets("wide")
            await asyncio.sleep(1.0)
        assert sum(one.call_count for one in asked) < 10

    play(act)


@pytest.mark.sweep(quick=0)
def test_whoever_has_founded_the_cluster_finds_the_next_leader_too() -> None:
    async def act(scene: Scene) -> None:
        leader = scene.leader("__cluster")
        with scene.fault("blocked", leader):
            async with asyncio.timeout(2 * SOON_SECONDS):
                await scene.operator.replace(leader)

    play(act, nodes=4)


def test_the_end_of_a_log_is_told_by_its_next_leader() -> None:
    async def act(scene: Scene) -> None:
        # Not the leader of the metadata: asking about the topic would find that one out.
        partition = next(one for one in (0, 1) if scene.leader("t", one) is not scene.leader("__cluster"))
        await scene.send(partition)
        with scene.fault("blocked", scene.leader("t", partition)):
            assert await scene.client.offsets("t", timeout=SOON_SECONDS) == {0: 0, 1: 0} | {partition: 1}

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_leader_that_only_takes_its_time_is_asked_once_whatever_a_node_that_is_behind_says() -> None:
    async def act(scene: Scene) -> None:
        leader = scene.leader("__cluster")
        follower, behind = scene.site.others(leader)
        admin, wrong = broker_of(leader).parts.admin, pb.Leader(address=follower.config.client_address)
        scene.site.network.delays[CLIENTS, leader.host] = lambda: 2.0
        with (
            patch.object(admin, "create_topic", wraps=admin.create_topic) as asked,
            patch.object(broker_of(behind).router, "leader_of", return_value=wrong),
        ):
            await scene.client.topics.create("new", validate_only=True)
        assert asked.call_count == 1

    play(act)


@pytest.mark.sweep(quick=1)
@silences
def test_a_member_commits_at_the_next_coordinator(fault: str) -> None:
    async def act(scene: Scene) -> None:
        await scene.send()
        member = scene.client.consumer("t", group="g", commit="manual")
        assert await member.poll(timeout=SOON_SECONDS)
        with scene.fault(fault, scene.coordinator("g")):
            await member.commit(timeout=SOON_SECONDS)

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_member_that_has_nothing_to_say_finds_the_next_coordinator_when_a_ping_is_missing() -> None:
    async def act(scene: Scene) -> None:
        first, second = (scene.client.consumer("t", group="g") for _ in range(2))
        await assigned(first, 2)
        with scene.fault("blocked", scene.coordinator("g")):
            async with asyncio.timeout(2 * SOON_SECONDS):
                await assigned(second, 1)

    play(act)


@pytest.mark.parametrize("fault", ["blocked", "powerless", "alone", "resetting", "dead"])
@pytest.mark.sweep(quick=0)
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


@pytest.mark.sweep(quick=1)
@silences
def test_a_client_that_begins_at_a_silent_node_soon_asks_the_next_one(fault: str) -> None:
    async def act(scene: Scene) -> None:
        first = scene.site.machines[0]
        with scene.fault(fault, first):
            async with asyncio.timeout(METADATA_SECONDS + 0.5):
                await scene.connect(first)

    play(act)


@pytest.mark.sweep(quick=0)
@silences
def test_a_group_is_described_by_its_next_coordinator(fault: str) -> None:
    async def act(scene: Scene) -> None:
        await scene.client.groups.reset("g", "t", to="earliest")
        with scene.fault(fault, scene.coordinator("g")):
            await scene.client.groups.describe("g", timeout=ATTEMPT_SECONDS)

    play(act)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("what", ["topics", "groups"])
def test_a_deletion_that_nobody_answers_may_have_been_made(what: str) -> None:
    async def act(scene: Scene) -> None:
        await scene.client.groups.reset("t", "t", to="earliest")
        for machine in scene.site.machines:
            machine.disk.hanging = {"sync"}
        with pytest.raises(Retriable) as raised:
            await getattr(scene.client, what).delete("t", timeout=CERTAIN_SECONDS + 2.0)
        assert raised.value.outcome is Outcome.UNKNOWN
        assert "quorumlog doctor" in raised.value.hint, "it is a node, for it has said hello"

    play(act)


def test_who_has_waited_for_a_silent_leader_is_told_what_to_look_at() -> None:
    async def act(scene: Scene) -> None:
        told: list[Wait] = []
        silent = scene.leader("__cluster")
        client = await connect(silent.config.client_address, on_waiting=told.append)
        with scene.fault("blocked", silent):
            await client.topics.create("new", validate_only=True)
        assert f"{silent.config.client_address} does not answer, and " in told[-1].cause.message
        assert "quorumlog doctor" in told[-1].cause.hint

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_silent_node_that_is_asked_for_the_coordinator_does_not_use_up_all_the_time() -> None:
    async def act(scene: Scene) -> None:
        asked_first = scene.leader("__cluster")
        client = await scene.connect(asked_first)
        with scene.fault("dark", asked_first):
            assert await find_coordinator(client._cluster, "g", ATTEMPT_SECONDS)

    play(act)


async def unwelcomed(scene: Scene) -> Consumer:
    """A member of `g` whose welcome is on its way."""
    coordinator = scene.coordinator("g")
    scene.site.network.delays[CLIENTS, coordinator.host] = lambda: 0.2
    member = scene.client.consumer("t", group="g")
    described: list[pb.DescribeGroupResponse] = []
    while not any(answer.members for answer in described):
        broker_of(coordinator).parts.groups.describe_group(pb.DescribeGroupRequest(group="g"), described.append)
        await member.poll(timeout=0.05)
    return member


@pytest.mark.sweep(quick=0)
def test_a_member_that_is_let_in_and_not_told_so_gets_its_partitions_from_the_next_coordinator() -> None:
    async def act(scene: Scene) -> None:
        member = await unwelcomed(scene)
        with scene.fault("powerless", scene.coordinator("g")):
            async with asyncio.timeout(SOON_SECONDS):
                await assigned(member, 2)

    play(act)


@pytest.mark.sweep(quick=0)
def test_such_a_member_leaves_as_well() -> None:
    async def act(scene: Scene) -> None:
        member = await unwelcomed(scene)
        with scene.fault("powerless", scene.coordinator("g")):
            await member.close()
            async with asyncio.timeout(SOON_SECONDS):
                await assigned(scene.client.consumer("t", group="g"), 2)

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_member_that_has_long_been_without_a_coordinator_still_waits_for_an_election_to_leave() -> None:
    async def act(scene: Scene) -> None:
        member = scene.client.consumer("t", group="g")
        await assigned(member, 2)
        coordinator = scene.coordinator("g")
        coordinator.kill()
        with scene.fault("dead", scene.site.others(coordinator)[0]):
            await asyncio.sleep(10.0)
        await member.close()
        async with asyncio.timeout(SOON_SECONDS):
            await assigned(scene.client.consumer("t", group="g"), 2)

    play(act)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize(("dead", "seconds"), [(2, SOON_SECONDS), (3, 1.0)], ids=["no majority", "no node"])
def test_members_do_not_wait_one_after_the_other_to_say_farewell_to_nobody(dead: int, seconds: float) -> None:
    async def act(scene: Scene) -> None:
        for number in range(3):
            await assigned(scene.client.consumer("t", group=f"g{number}"), 2)
        await asyncio.sleep(6.0)  # they commit their start, so that only the farewell is left
        for machine in scene.site.machines[:dead]:
            machine.kill()
        await asyncio.sleep(1.0)
        async with asyncio.timeout(seconds):
            await scene.client.close()

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_node_that_is_cut_off_does_not_blame_the_one_that_is_to_be_added_for_good() -> None:
    async def act(scene: Scene) -> None:
        leader = scene.leader("__cluster")
        with scene.fault("alone", leader):
            request = pb.AddNodeRequest(address=scene.site.add().config.peer_address)
            with pytest.raises(Retriable, match="does not answer at its peer address"):
                await Cluster([], "test", random.Random(1)).ask(
                    leader.config.client_address, lambda to, seconds: to.admin.AddNode(request, timeout=seconds), 30.0
                )
            await scene.client.cluster.add(request.address)

    play(act)
