"""No node deletes the last copy of what a group has committed, whatever `__cluster` has forgotten.

The final checks would miss this: the operator first recovers leaderless Raft groups, which voids their guarantees.
"""

from typing import NamedTuple, override

from quorumlog.chaos.sim.cluster.failures import Violation
from quorumlog.chaos.sim.cluster.stage import WatchedNode
from quorumlog.chaos.sim.cluster.watching import Watcher
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.chaos.sim.disaster.losses import Losses
from quorumlog.node.replica.replica import Replica
from quorumlog.node.storage.log.entry import EntryHeader
from quorumlog.raft import EntryKind


class Applied(NamedTuple):
    """An entry, and when it was applied first."""

    term: int
    log_index: int
    at: float


class Copies(Watcher):
    """Watches the newest entry that clients have written to each group. Raises Violation."""

    def __init__(self, world: World, losses: Losses) -> None:
        self.world = world
        self.losses = losses
        self._newest: dict[int, Applied] = {}
        self._ended: set[int] = set()
        """Groups whose topics were deleted or forgotten. A recovery may bring such a topic back, without records."""
        world.watchers.append(self)

    @override
    def on_applied(self, node_id: int, replica: Replica, header: EntryHeader, value: object) -> None:
        """See Watcher."""
        known = self._newest.get(replica.group_id, Applied(0, 0, 0.0))
        newer = (header.term, header.index) > (known.term, known.log_index)
        if newer and header.kind in (EntryKind.RECORDS, EntryKind.COMMAND):
            self._newest[replica.group_id] = Applied(header.term, header.index, self.world.clock.now())

    @override
    def on_deleted(self, node: WatchedNode, group_id: int, *, ended: bool) -> None:
        """Another node must hold the Raft group's newest entry, unless its guarantee was voided."""
        self.world.tell(f"node {node.node_id} deletes its replica of group {group_id}", group_id)
        if ended:
            self._ended.add(group_id)
        newest = self._newest.get(group_id)
        if newest is None or group_id in self._ended or not self.losses.stands(group_id, newest.at, newest.term):
            return
        self.world.count("deletions_checked")
        if [one for one in self.world.nodes.values() if _holds(one, group_id, newest)] == [node]:
            what = f"deletes the last copy of entry {newest.log_index} of term {newest.term}"
            raise Violation(f"group {group_id}: node {node.node_id} {what}", group_id)


def _holds(node: WatchedNode, group_id: int, entry: Applied) -> bool:
    shadow = node.storage.shadow.visible.get(group_id) if node.database.storage is not None else None
    return shadow is not None and shadow.holds(entry.log_index, entry.term)
