"""Repeated leadership transfers."""

import asyncio
import contextlib
import random
from itertools import cycle
from typing import Any, override

from quorumlog.aio.managing.cluster_admin import ClusterAdmin
from quorumlog.chaos.faults.fault import Layout
from quorumlog.chaos.faults.membership import MOVES, Administration
from quorumlog.errors import QuorumlogError

CALL_SECONDS = 3.0


class Transfer(Administration):
    """Partitions are given to other leaders, one every `every_seconds`."""

    kind = "transfer"
    nodes_min = 2
    patience_seconds = 20.0

    @classmethod
    @override
    def draw(cls, rng: random.Random, layout: Layout) -> dict[str, Any]:
        """Draw the interval, and a list of transfers to cycle through."""
        moves = [[rng.randrange(layout.partitions), rng.randint(1, layout.nodes)] for _ in range(MOVES)]
        return {"topic": layout.topic, "moves": moves, "every_seconds": round(rng.uniform(0.1, 1.0), 2)}

    @override
    def aim(self) -> None:
        self.targets = [self.parameters["topic"]]

    @override
    async def change(self, cluster: ClusterAdmin) -> None:
        """Make one move after the other."""
        for drawn, target in cycle(self.parameters["moves"]):
            topic, partition = await self.scene.sight.resolve(self.parameters["topic"], drawn)
            before = await self.scene.sight.lead(topic, partition)
            if before is not None and before.node != target:
                # If it is refused, or times out because of another fault, go on to the next move.
                with contextlib.suppress(QuorumlogError):
                    node_id = self.scene.supervisor.node(target).node_id
                    await cluster.transfer(topic, partition, node_id, temporary=True, timeout=CALL_SECONDS)
                    self.effect["transfers"] = self.effect.get("transfers", 0) + 1
            await asyncio.sleep(self.parameters["every_seconds"])
