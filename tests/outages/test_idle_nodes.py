"""An idle node wakes up for little more than its ticks, and its coordination plane still works."""

import asyncio

import pytest

from quorumlog.node.broker.broker import Broker
from tests.outages.scenes import Scene, broker_of, play

pytestmark = [pytest.mark.slow, pytest.mark.simulated]


@pytest.mark.sweep(quick=0)
def test_idle_nodes_rarely_run_and_still_spread_leader_hints(monkeypatch):
    monkeypatch.setattr("quorumlog.chaos.outages.sites.COORDINATED_SHARE", 1.0)
    runs, pump = [], Broker.pump
    monkeypatch.setattr(Broker, "pump", lambda self: runs.append(self) or pump(self))

    async def act(scene: Scene) -> None:
        await scene.client.topics.create("alone", partitions=1, replicas=1)
        await asyncio.sleep(5)
        leader = broker_of(scene.leader("alone"))
        (group_id,) = (one.group_id for one in leader.multi.replicas.values() if one.descriptor.topic == "alone")
        planes = [broker_of(machine).router.coordination for machine in scene.site.machines]
        terms = [plane.plane_term for plane in planes]
        runs.clear()
        await asyncio.sleep(20)
        ticks = 20 * len(planes) / leader.config.tick_seconds
        assert ticks * 0.9 < len(runs) < ticks * 2
        assert [plane.plane_term for plane in planes] == terms
        assert {plane.leader_hint(group_id).node_id for plane in planes} == {leader.node_id}
        assert {len(plane.figures()) for plane in planes} == {len(planes)}

    play(act)
