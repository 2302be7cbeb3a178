"""A disk whose calls do not return is told of, and keeps no node from ending."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from quorumlog.chaos.outages.process import Blocks
from quorumlog.node.broker.core.resources.cold_reads import HANGING_SECONDS
from quorumlog.node.server import LAST_SYNC_SECONDS
from quorumlog.node.storage.datadir.opened import Opened
from tests.outages.scenes import SOON_SECONDS, Scene, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.parametrize("threads", [{"sync"}, {"votes"}, set()], ids=["a sync", "a vote", "closing"])
@pytest.mark.sweep(quick=0)
def test_a_node_that_is_told_to_stop_gives_up_on_its_disk_and_says_so(
    threads: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    if not threads:
        monkeypatch.setattr(Opened, "close", Mock(side_effect=Blocks))

    async def act(scene: Scene) -> None:
        machine = scene.leader()
        machine.disk.hanging = threads
        await scene.send()
        machine.terminate()
        await asyncio.sleep(machine.config.stop_timeout_seconds + LAST_SYNC_SECONDS + SOON_SECONDS)
        assert any("exits: /data: the disk does not answer; check it (dmesg" in one.text for one in scene.site.told)

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_node_that_is_given_no_time_to_hand_over_does_not_blame_its_disk() -> None:
    async def act(scene: Scene) -> None:
        machine = scene.leader()
        machine.config = replace(machine.config, stop_timeout_seconds=0.0)
        for _ in range(2):  # the second process has the setting
            machine.terminate()
            await asyncio.sleep(SOON_SECONDS)
        assert not any("exits" in one.text for one in scene.site.told)

    play(act)


def test_the_doctor_names_a_node_whose_reads_hang_until_they_return() -> None:
    async def act(scene: Scene) -> None:
        for _ in range(4):
            await scene.send(value=bytes(900_000))  # more than is kept in memory
        machine, reader = scene.leader(), scene.client.consumer("t")
        machine.disk.hanging = {"read"}
        assert not await reader.poll(timeout=HANGING_SECONDS + 1.0)
        (told,) = await scene.operator.diagnoses()
        assert told.startswith(f"node {machine.config.node_id}: a disk read has been blocked")
        machine.disk.heal()
        assert await reader.poll(timeout=SOON_SECONDS)
        assert not await scene.operator.diagnoses()

    play(act)
