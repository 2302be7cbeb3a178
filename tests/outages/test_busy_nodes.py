"""A node whose loop takes long for each turn is slow, and does not get slower and slower."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from quorumlog.node.broker.outbox import Packet
from tests.outages.scenes import Scene, broker_of, play


@pytest.mark.parametrize(("turn_seconds", "late_ms_max"), [(0.03, 1000), (0.06, 2000)])
def test_it_does_not_fall_behind_peers_that_say_more_than_it_can_read(turn_seconds: float, late_ms_max: int) -> None:
    async def act(scene: Scene) -> None:
        busy = scene.leader()
        assert busy.process is not None
        busy.process.turn_seconds = turn_seconds
        on_packet = broker_of(busy).on_packet
        late_ms = []

        def on_timed_packet(sender: int, session_id: int, packet: Packet) -> None:
            late_ms.append(scene.site.clock.wall_ms() - packet.wall_ms)
            on_packet(sender, session_id, packet)

        with patch.object(broker_of(busy), "on_packet", on_timed_packet):
            async with scene.client.producer() as producer:
                for number in range(200):
                    await producer.send("t", b"keeps the others talking", partition=number % 2)
                    await asyncio.sleep(0.05)
        # At first a wide window is on its way, from the time when it kept up.
        assert 0 < max(late_ms[-len(late_ms) // 4 :]) < late_ms_max

    play(act)
