"""What operators are refused, and told, when they ask whole servers for the wrong thing."""

import asyncio

import pytest

from quorumlog.aio import Client
from quorumlog.chaos.outages.machine import Machine
from quorumlog.errors import Fatal, InvalidRequest
from quorumlog.node.peer.links import RECONNECT_SECONDS_MAX
from quorumlog.records import TopicPartition
from tests.outages.scenes import Scene, broker_of, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


async def wipe(*machines: Machine) -> None:
    """Start them with empty disks, and let whoever else runs find that out."""
    for machine in machines:
        machine.kill()
    await asyncio.sleep(1.0)
    for machine in machines:
        machine.lose_disk()
        machine.start()
    await asyncio.sleep(3 * RECONNECT_SECONDS_MAX)


async def init(*machines: Machine) -> bytes:
    async with Client(machines[0].config.client_address, "operator") as client:
        return await client.cluster.init({one.node_id: one.config.peer_address for one in machines})


def test_two_wiped_nodes_found_no_cluster_beside_the_one_that_has_the_data() -> None:
    async def act(scene: Scene) -> None:
        first, second, survivor = scene.site.machines
        await wipe(first, second)
        for founders in ([first, second], [second, first], [second]):
            with pytest.raises(Fatal, match=r"node 3 at node3:7170 lists .* of cluster .*cluster recover --all"):
                await init(*founders)
        survivor.kill()
        await asyncio.sleep(30.0)
        with pytest.raises(Fatal, match="node 3 at node3:7170 lists"):
            await init(first, second)

    play(act)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("late", [0, 2])
def test_init_waits_for_a_node_that_starts_late(late: int) -> None:
    async def act(scene: Scene) -> None:
        machines = [scene.site.add() for _ in range(3)]
        scene.site.watchers.clear()  # they take all that happens for the life of one cluster
        await asyncio.sleep(1.0)
        machines[late].kill()
        asyncio.get_running_loop().call_later(12.0, machines[late].start)
        assert len(await init(*machines)) == 16

    play(act)


def test_a_node_that_nobody_knows_founds_no_cluster_with_one_that_is_claimed() -> None:
    async def act(scene: Scene) -> None:
        first, second, _ = scene.site.machines
        new = scene.site.add()
        await wipe(first, second)
        with pytest.raises(Fatal, match="lists node 2 as a member"):
            await init(new, second)

    play(act)


def test_nodes_that_were_all_wiped_one_after_another_found_a_new_cluster() -> None:
    async def act(scene: Scene) -> None:
        first, second, last = scene.site.machines
        former = broker_of(last).founding.cluster_id
        scene.site.watchers.clear()  # they take all that happens for the life of one cluster
        await wipe(first, second)
        await wipe(last)
        assert await init(first, second, last) != former

    play(act)


@pytest.mark.sweep(quick=0)
def test_wiped_nodes_found_a_new_cluster_once_the_former_is_stopped_and_they_are_restarted() -> None:
    async def act(scene: Scene) -> None:
        first, second, last = scene.site.machines
        former = broker_of(last).founding.cluster_id
        scene.site.watchers.clear()  # they take all that happens for the life of one cluster
        await wipe(first, second)
        last.kill()
        first.terminate()
        second.terminate()
        await asyncio.sleep(5.0)
        assert await init(first, second) != former

    play(act)


@pytest.mark.sweep(quick=0)
def test_the_doctor_warns_of_a_lost_partition_from_its_move_until_it_is_recovered() -> None:
    async def act(scene: Scene) -> None:
        await scene.client.topics.create("single", partitions=1, replicas=1)
        await asyncio.sleep(2.0)
        holder = scene.leader("single")
        await wipe(holder)
        await asyncio.sleep(30.0)
        heir = scene.site.others(holder)[0]
        await scene.client.cluster.reassign({TopicPartition("single", 0): [heir.node_id]})
        await asyncio.sleep(30.0)
        (told,) = await scene.operator.diagnoses()
        assert "single partition 0" in told
        scene.site.watchers.clear()  # they know of no recoveries
        await scene.client.cluster.recover("single", 0, accept_loss=True)
        await scene.operator.await_health()

    play(act)


def test_the_metadata_group_is_not_said_to_be_missing_when_its_leader_is_to_be_chosen() -> None:
    async def act(scene: Scene) -> None:
        with pytest.raises(InvalidRequest, match=r"leader of the metadata group __cluster cannot be chosen manually"):
            await scene.client.cluster.transfer("__cluster", 0, 3)
        await scene.client.cluster.transfer("__groups", 0, 3)

    play(act)


@pytest.mark.sweep(quick=0)
@pytest.mark.parametrize("timeout", [1.0, None, 5.0])
def test_a_wrong_address_is_blamed_and_not_the_leader_that_waits_for_it(timeout: float | None) -> None:
    async def act(scene: Scene) -> None:
        async with asyncio.timeout(60.0):
            with pytest.raises(InvalidRequest, match="does not answer at its peer address node1:9"):
                await scene.client.cluster.add("node1:9", timeout=timeout)

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_partition_that_is_not_there_is_not_to_be_reassigned_for_its_recovery() -> None:
    async def act(scene: Scene) -> None:
        with pytest.raises(InvalidRequest, match=r"there is no t\[99\]: topic 't' has partitions 0 to 1"):
            await scene.client.cluster.recover("t", 99)
        for machine in scene.site.machines[1:]:
            machine.kill()
        with pytest.raises(InvalidRequest, match=r"there is no __groups\[16\]: .* has partitions 0 to 15"):
            await scene.client.cluster.recover("__groups", 16, from_node=1)
        with pytest.raises(InvalidRequest, match=r"there is no u\[0\]: no topic 'u' is known"):
            await scene.client.cluster.recover("u", 0)

    play(act)
