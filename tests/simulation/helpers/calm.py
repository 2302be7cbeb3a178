"""A cheaper cluster, for tests that wait for timers of several seconds. Idle ticks are most of what those cost."""

from dataclasses import replace
from functools import partial

from quorumlog.chaos.sim.cluster.world import World
from tests.simulation.scenes import FAST

CALM = {"pace": replace(FAST, tick_seconds=0.05), "make": partial(World, groups_partitions=1)}
"""Options of `founded` and `with_topic`."""
