"""The troubles that operators meet most, as the manual lists them: each is provoked on whole servers, and the doctor
names it with its fix. `cluster status` prints the same (tests/tools/diagnosis/test_doctor.py)."""

import asyncio
from unittest.mock import patch

import pytest

from quorumlog.chaos.outages.machine import Machine
from quorumlog.cli.commands.doctor import consult
from quorumlog.common.findings import BACKLOG_SECONDS
from quorumlog.node.runtime.disk_monitor import DiskMonitor
from quorumlog.tools.diagnosis.causes import Diagnosis
from quorumlog.util.clock import monotonic
from tests.outages.scenes import SOON_SECONDS, Scene, assigned, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


async def troubles(asked: Machine) -> list[Diagnosis]:
    _, diagnoses = await consult(asked.config.client_address)
    return diagnoses


async def the_trouble(asked: Machine, severity: str, subject: str, *, says: str, fix: str) -> None:
    (only,) = await troubles(asked)
    assert (only.severity, only.subject) == (severity, subject)
    assert says in only.message
    assert fix in only.fix


def test_a_node_that_is_down_and_then_a_majority() -> None:
    async def act(scene: Scene) -> None:
        first, second, third = scene.site.machines
        third.kill()
        await asyncio.sleep(SOON_SECONDS)
        await the_trouble(first, "PROBLEM", "node 3", says="cannot connect to node3:7070", fix="start the node")
        second.kill()
        await asyncio.sleep(SOON_SECONDS)
        await the_trouble(first, "PROBLEM", "nodes 2, 3", says="without a majority", fix="cluster recover")

    play(act)


def test_a_wrong_port() -> None:
    async def act(scene: Scene) -> None:
        _, (closed,) = await consult("node1:7071")
        assert closed.message == "cannot connect to node1:7071: Connection refused"
        assert "check the port" in closed.fix
        _, (of_peers,) = await consult("node1:7170")
        assert "is the peer port of" in of_peers.message
        assert of_peers.fix == "use its client_address: node1:7070"

    play(act)


def test_a_node_that_waits_for_a_cluster() -> None:
    async def act(scene: Scene) -> None:
        new = scene.site.add()
        await asyncio.sleep(1.0)
        await the_trouble(new, "INFO", "node 4", says="belongs to no cluster", fix="quorumlog cluster init")

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_node_that_the_others_do_not_reach() -> None:
    async def act(scene: Scene) -> None:
        first, _, third = scene.site.machines
        with scene.fault("alone", third):
            await asyncio.sleep(SOON_SECONDS)
            told = {one.subject: one for one in await troubles(first)}
            assert "unreachable from node 1; its peer address is node3:7170" in told["node 3"].message
            assert "check the network" in told["node 3"].fix

    play(act)


def test_a_full_disk() -> None:
    async def act(scene: Scene) -> None:
        first = scene.site.machines[0]

        def look(monitor: DiskMonitor) -> int:
            monitor.free_bytes = 4096 if monitor._node_id == 3 else 1 << 40
            return monitor.free_bytes

        with patch.object(DiskMonitor, "look", look):
            await asyncio.sleep(2.0)
            await the_trouble(first, "PROBLEM", "node 3", says="has 4096 bytes free", fix="free disk space")

    play(act)


def test_a_wrong_clock() -> None:
    async def act(scene: Scene) -> None:
        first, _, third = scene.site.machines
        third.clock.set_wall_offset(-3 * 3600.0)
        await asyncio.sleep(2.0)
        await the_trouble(first, "WARNING", "node 3", says="its clock is 3 hours behind", fix="NTP")

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_replica_that_falls_behind_until_it_has_caught_up() -> None:
    async def act(scene: Scene) -> None:
        leader = scene.leader()
        slow = scene.site.others(leader)[0]
        await scene.send()
        slow.disk.hanging = {"sync"}
        await scene.send()
        await the_trouble(
            leader, "WARNING", f"node {slow.node_id}", says="under-replicated: t partition 0", fix="its disk"
        )
        slow.disk.heal()
        await asyncio.sleep(SOON_SECONDS)
        assert not await troubles(leader)

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_group_whose_member_hangs_and_then_is_gone() -> None:
    async def act(scene: Scene) -> None:
        asked = scene.site.machines[0]
        async with scene.client.consumer("t", group="billing") as consumer:
            await assigned(consumer, 2)
            await scene.send()
            await consumer.poll(timeout=SOON_SECONDS)
            await consumer.commit()
            await scene.send()
            await the_trouble(asked, "WARNING", "group billing", says="nothing was committed", fix="consumer hangs")
        await the_trouble(asked, "WARNING", "group billing", says="no members, and a lag of 1", fix="start its")

    play(act)


@pytest.mark.sweep(quick=0)
def test_a_group_that_is_behind_and_goes_on_is_no_trouble() -> None:
    async def act(scene: Scene) -> None:
        async def work() -> None:
            async for _ in consumer:
                await asyncio.sleep(0.5)

        async with scene.client.consumer("t", group="billing") as consumer:
            await assigned(consumer, 2)
            async with scene.client.producer() as producer:
                for partition in (0, 1):
                    await producer.send_many("t", [b"a record"] * 100, partition=partition)
            working = asyncio.ensure_future(work())
            began = monotonic()
            assert not await troubles(scene.site.machines[0])
            assert monotonic() - began >= BACKLOG_SECONDS, "it has looked twice"
            working.cancel()

    play(act)
