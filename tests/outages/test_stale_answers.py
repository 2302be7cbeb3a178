"""The Python client prefers the answer of a node that is in contact with the cluster."""

import asyncio

import pytest

from quorumlog.aio import Client
from quorumlog.errors import NoLeader
from tests.outages.scenes import SOON_SECONDS, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("fault", ["alone", "deaf", "mute"])
def test_clients_of_a_cut_off_node_see_the_changes_that_it_missed(fault):
    async def act(scene):
        victim = scene.leader("__cluster")
        lister, describer, operator = [await scene.connect(victim) for _ in range(3)]
        with scene.fault(fault, victim):
            await asyncio.sleep(SOON_SECONDS)
            await scene.client.topics.add_partitions("t", total=4)
            assert [len(one.partitions) for one in await lister.topics.list()] == [4]
            assert len((await describer.topics.describe("t")).partitions) == 4
            assert (await operator.cluster.status()).leader not in (None, victim.node_id)
            async with (
                asyncio.timeout(2 * SOON_SECONDS),
                Client([victim.config.client_address], "lazy").producer() as producer,
            ):
                assert (await (await producer.send("t", b"x", partition=3))).offset == 0

    play(act)


def test_the_last_node_still_lists_its_topics_but_denies_no_queue():
    async def act(scene):
        for machine in scene.site.machines[1:]:
            machine.kill()
        await asyncio.sleep(SOON_SECONDS)
        assert [one.name for one in await scene.client.topics.list()] == ["t"]
        with pytest.raises(NoLeader):
            await scene.client.activity.queues("jobs")

    play(act)
