"""`quorumlog top` on whole servers: its figures are those of the load, and it goes on whatever dies."""

import asyncio
from contextlib import aclosing

import pytest

from quorumlog.cli.top.command import watch
from tests.outages.scenes import SOON_SECONDS, Scene, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]

INTERVAL_SECONDS = 2.0


def test_throughput_latency_and_lag_are_those_of_the_load() -> None:
    async def act(scene: Scene) -> None:
        await scene.client.groups.reset("billing", "t", to="earliest")
        for machine in scene.site.machines:
            machine.disk.slowness = 40.0  # 20 to 200 ms a sync
        async with aclosing(watch(["node1:7070"], 10.0)) as views:
            assert (await anext(views)).verdict.text == "all is well with 3 nodes"
            async with scene.client.producer() as producer:
                await producer.send_many("t", [bytes(100)] * 500, partition=0)
            view = await anext(views)
        assert view.traffic is not None
        assert view.traffic.records_per_second == pytest.approx(50, rel=0.02)
        assert view.traffic.bytes_per_second == pytest.approx(5000, rel=0.2)
        assert 0.02 < (view.traffic.latency_seconds(0.5) or 0) <= 0.5
        assert view.topics[0].topic == "t"
        assert view.topics[0].records_per_second == pytest.approx(50, rel=0.02)
        assert [(row.group, row.lag) for row in view.groups] == [("billing", 500)]
        assert view.has_all_groups

    play(act)


@pytest.mark.sweep(quick=0)
def test_it_goes_on_when_the_node_that_was_named_freezes_and_then_the_majority_is_gone() -> None:
    async def act(scene: Scene) -> None:
        first, second, _ = scene.site.machines
        async with aclosing(watch([first.config.client_address], INTERVAL_SECONDS)) as views:
            await anext(views)
            with scene.fault("stopped", first):
                await asyncio.sleep(SOON_SECONDS)
                view = await anext(views)
                assert (view.verdict.severity, view.verdict.text[:7]) == ("PROBLEM", "node 1:")
                assert [row.state for row in view.nodes] == ["unreachable", "member", "member"]
                assert (view.topics[0].leaderless, view.topics[0].under_replicated) == (0, 2)
                second.kill()
                await asyncio.sleep(SOON_SECONDS)
                view = await anext(views)
                assert view.verdict.text.startswith("nodes 1, 2:")
                assert (view.topics[0].leaderless, view.has_all_groups) == (2, False)

    play(act)
