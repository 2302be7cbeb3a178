"""Without the coordination plane a node knows the leaders only of the partitions that it has a replica of."""

import asyncio

import pytest

from tests.outages.scenes import SOON_SECONDS, Scene, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


def test_a_client_puts_together_what_each_node_knows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumlog.chaos.outages.sites.COORDINATED_SHARE", 0.0)

    async def act(scene: Scene) -> None:
        async with asyncio.timeout(SOON_SECONDS):
            topic = await scene.client.topics.create("spread", partitions=3, replicas=1)
        assert {partition.leader for partition in topic.partitions} == {1, 2, 3}

    play(act)
