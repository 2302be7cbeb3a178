"""Raft tick scheduler. The interval grows with the number of active groups and with event-loop lag.

Each tick of a group that is awake costs heartbeats, or a campaign, and their answers. Where thousands are, as after a
restart or beside a dead peer, that is more than a node can take in: answers come after their timeouts, every timeout
makes more messages, and no group is ever led again. So the work of a tick is bounded, and timeouts grow instead. A lost
peer is not found by these, but by its streams and its silence.

To a node that lags, an answer comes some twenty times as late as its timers (see `peer/flow_control.py`). A leader that
did not wait for it could hand no group over. Where a majority lags it would step down, and so would each one after it.
"""

from __future__ import annotations

from typing import Final

from quorumlog.node.broker.core.peers.liveness import Liveness
from quorumlog.node.broker.core.resources.loop_lag import LoopLag, lags_behind
from quorumlog.node.metadata.catalogue import Catalogue
from quorumlog.node.replica.multi_raft import MultiRaft

GROUPS_PER_TICK_MAX: Final = 500
"""On average. At ten ticks a second they take a fifth of a core."""

LAG_PER_TICK_MS: Final = 25
LAG_MS_MAX: Final = 200
"""Beyond this a node is hardly heard any more, and not worth waiting for."""


class Ticker:
    """Passes the ticks of a node on to its groups: every one, or with many groups awake every second, third, ..."""

    def __init__(self, multi: MultiRaft, catalogue: Catalogue, liveness: Liveness, lag: LoopLag) -> None:
        self._multi = multi
        self._catalogue = catalogue
        self._liveness = liveness
        self._lag = lag
        self._waited_ticks = 0
        self.groups_per_tick_max = GROUPS_PER_TICK_MAX
        self.awake_groups = 0
        """Here, when they were last counted; the peers are told."""

    def stretch(self) -> int:
        """Ticks of the node that make one of its groups now.

        The node with the most groups awake decides for all: a follower must not time out between two of its heartbeats.
        """
        self.awake_groups = len(self._multi.awake)
        awake_groups = max(self.awake_groups, self._liveness.awake_groups_max())
        lag_ms = min(self._awaited_lag_ms(), LAG_MS_MAX)
        return 1 + max(awake_groups // self.groups_per_tick_max, lag_ms // LAG_PER_TICK_MS)

    def _awaited_lag_ms(self) -> int:
        """The second highest, since three replicas do without one; the highest while a node is down.

        Only a node that is to give its groups away goes by its own: its followers may depose it, and give none back.
        """
        lags_ms = sorted([self._lag.ms, *self._liveness.lags_ms().values()], reverse=True)
        one_to_spare = 2 < len(self._catalogue.nodes) <= len(lags_ms)
        awaited_ms = lags_ms[1] if one_to_spare else lags_ms[0]
        return self._lag.ms if lags_behind(self._lag.ms, awaited_ms) else awaited_ms

    def tick(self) -> None:
        """A tick of the node has passed."""
        self._waited_ticks += 1
        if self._waited_ticks >= self.stretch():
            self._waited_ticks = 0
            self._multi.tick()
