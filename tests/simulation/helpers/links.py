"""Links that are cut or full."""

from __future__ import annotations

from quorumlog.chaos.sim.cluster.world import Pace, World
from tests.simulation.scenes import batch, leaders, produce, with_topic

WAYS = ["out", "in", "both"]


def cut(world: World, node_id: int, other: int, ways: str) -> None:
    """Let nothing go out from a node to another one, or come in from there, or neither."""
    world.cut |= {link for way, link in (("out", (node_id, other)), ("in", (other, node_id))) if ways in (way, "both")}


def under_load(round_trip_seconds: float, pause_seconds: float) -> World:
    """A world in which whoever leads is given a batch after each pause."""
    world, _ = with_topic(pace=Pace())
    world.run(11.0)
    world.faults.delay_min = world.faults.delay_max = round_trip_seconds / 2

    def write() -> None:
        world.after(pause_seconds, write)
        for node in leaders(world):
            produce(node, batch([b"x"]))

    write()
    world.run(2.0)
    return world
