"""Adapts a real server's broker to the watchers of `chaos/sim`."""

from collections.abc import Callable
from typing import Any, override

from quorumlog.chaos.sim.cluster.stage import WatchedNode
from quorumlog.chaos.sim.cluster.watching import WatchedBroker
from quorumlog.node.storage.datadir.opened import Opened


class CarriedBroker(WatchedBroker):
    """Reports what `SimNode` knows from driving its own broker: sessions, loop iterations and syncs of the votes
    file.
    """

    def __init__(self, node: WatchedNode, *, opened: Opened, session_id: int, **arguments: Any) -> None:
        super().__init__(node, opened=opened, session_id=session_id, **arguments)
        node.opened = opened
        node.session_id = session_id
        node.heard = {}
        node.incarnation = opened.identity.incarnation
        node.robbed = False
        node.votes_durable = opened.votes.rows()
        sync = opened.votes.sync

        def synced() -> None:
            sync()
            node.votes_durable = opened.votes.rows()  # no race: a simulated thread's work is atomic

        opened.votes.sync = synced  # type: ignore[method-assign]  # to hear of it

    @override
    def start(self, on_progress: Callable[[int, int], None] = lambda _opened, _total: None) -> None:
        self._node.broker = self  # not earlier: time passes until the thread gets here
        super().start(on_progress)
        for watcher in self._watchers:
            watcher.on_started(self._node)

    @override
    def on_connected(self, peer: int, session_id: int) -> None:
        self._node.heard[peer] = session_id
        super().on_connected(peer, session_id)

    @override
    def pump(self) -> bool:
        again = super().pump()
        for watcher in self._watchers:
            watcher.on_step(self._node)
        return again
