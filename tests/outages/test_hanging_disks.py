"""A disk whose calls do not return is told of, and keeps no node from ending."""

from __future__ import annotations

import asyncio

import pytest

from quorumlog.node.broker.cold_reads import HANGING_SECONDS
from tests.outages.scenes import SOON_SECONDS, Scene, play


@pytest.mark.parametrize("thread", ["sync", "votes"])
def test_a_node_that_is_told_to_stop_gives_up_on_its_disk_and_says_so(thread: str) -> None:
    async def act(scene: Scene) -> None:
        machine = scene.leader()
        machine.disk.hanging = {thread}
        await scene.send()
        machine.terminate()
        await asyncio.sleep(2 * machine.config.stop_timeout_seconds + SOON_SECONDS)
        assert any("exits: /data: the disk does not answer" in line for line in scene.site.timeline.told)

    play(act)


def test_the_doctor_names_a_node_whose_reads_hang_until_they_return() -> None:
    async def act(scene: Scene) -> None:
        for _ in range(4):
            await scene.send(value=bytes(900_000))  # more than is kept in memory
        machine, reader = scene.leader(), scene.client.consumer("t")
        machine.disk.hanging = {"read"}
        assert not await reader.poll(timeout=HANGING_SECONDS + 1.0)
        (told,) = await scene.operator.diagnoses()
        assert told.startswith(f"node {machine.config.node_id}: a read of old records")
        machine.disk.mend()
        assert await reader.poll(timeout=SOON_SECONDS)
        assert not await scene.operator.diagnoses()

    play(act)
