"""The broker of a shipped server, as the watchers of `chaos/sim` want to see it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from quorumlog.chaos.sim.cluster.stage import WatchedNode
from quorumlog.chaos.sim.cluster.watching import WatchedBroker
from quorumlog.node.storage.datadir.opened import Opened


class CarriedBroker(WatchedBroker):
    """Notes what `SimNode` knows because it carries its broker itself: sessions, turns, and syncs of the votes."""

    def __init__(self, node: WatchedNode, *, opened: Opened, session_id: int, **arguments: Any) -> None:
        super().__init__(node, opened=opened, session_id=session_id, **arguments)
        node.opened, node.session_id, node.heard = opened, session_id, {}
        node.incarnation, node.robbed = opened.identity.incarnation, False
        node.votes_durable = opened.votes.rows()
        sync = opened.votes.sync

        def synced() -> None:
            sync()
            node.votes_durable = opened.votes.rows()  # nothing comes in between: a thread here works in one moment

        opened.votes.sync = synced  # type: ignore[method-assign]  # to hear of it

    def start(self, on_progress: Callable[[int, int], None] = lambda _opened, _total: None) -> None:
        """See Broker."""
        self._node.broker = self  # not earlier: time passes until the thread gets here
        super().start(on_progress)
        for watcher in self._watchers:
            watcher.on_started(self._node)

    def on_connected(self, peer: int, session_id: int) -> None:
        """See Broker."""
        self._node.heard[peer] = session_id
        super().on_connected(peer, session_id)

    def pump(self) -> bool:
        """See Broker."""
        again = super().pump()
        for watcher in self._watchers:
            watcher.on_step(self._node)
        return again
