"""The time of the groups: it passes the more slowly the more of them are awake.

Each tick of a group that is awake costs heartbeats, or a campaign, and their answers. Where thousands are, as after a
restart or beside a dead peer, that is more than a node can take in: answers come after their timeouts, every timeout
makes more messages, and no group is ever led again. So the work of a tick is bounded, and timeouts grow instead. A lost
peer is not found by these, but by its streams and its silence.
"""

from __future__ import annotations

from typing import Final

from quorumlog.node.broker.liveness import Liveness
from quorumlog.node.replica.multi_raft import MultiRaft

GROUPS_PER_TICK_MAX: Final = 500
"""On average. At ten ticks a second they take a fifth of a core."""


class Ticker:
    """Passes the ticks of a node on to its groups: every one, or with many groups awake every second, third, ..."""

    def __init__(self, multi: MultiRaft, liveness: Liveness) -> None:
        self._multi = multi
        self._liveness = liveness
        self._waited_ticks = 0
        self.groups_per_tick_max = GROUPS_PER_TICK_MAX
        self.awake_groups = 0
        """Here, when they were last counted; the peers are told."""

    def stretch(self) -> int:
        """Ticks of the node that make one of its groups now.

        The busiest node that is alive decides for all: a follower must not time out between two of its heartbeats.
        """
        self.awake_groups = sum(not replica.raft.quiesced for replica in self._multi.replicas.values())
        return 1 + max(self.awake_groups, self._liveness.awake_groups_max()) // self.groups_per_tick_max

    def tick(self) -> None:
        """A tick of the node has passed."""
        self._waited_ticks += 1
        if self._waited_ticks >= self.stretch():
            self._waited_ticks = 0
            self._multi.tick()
