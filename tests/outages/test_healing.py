"""How long a cluster takes to have all its replicas again, where there is nothing to copy."""

import asyncio
from functools import partial

import pytest

from quorumlog.node.metadata.placing import reassigning
from quorumlog.node.metadata.topics import Partition
from tests.harness.waiting import until_async
from tests.outages.scenes import Scene, broker_of, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

until = partial(until_async, pause=0.01, seconds=None)


def has_new_target(partition: Partition) -> bool:
    return partition.placement_version > 1 and len(partition.replicas) == 3


@pytest.mark.sweep(quick=0)
def test_groups_that_are_soon_moved_do_not_make_the_next_ones_wait_for_a_round() -> None:
    """Only eight Raft groups move at a time, so waiting for a round after each eight would make healing slow."""

    async def act(scene: Scene) -> None:
        await scene.client.topics.create("wide", partitions=100)
        await asyncio.sleep(2.0)
        deciding = scene.leader("__cluster")
        wiped = scene.site.others(deciding)[0]
        catalogue = broker_of(deciding).catalogue
        wiped.kill()
        await asyncio.sleep(1.0)
        wiped.lose_disk()
        wiped.start()
        await until(lambda: any(map(has_new_target, catalogue.topics["wide"].partitions)))
        async with asyncio.timeout(3.0):
            await until(lambda: all(map(has_new_target, catalogue.topics["wide"].partitions)))
            await until(lambda: not any(reassigning.moving(catalogue)))

    play(act)
