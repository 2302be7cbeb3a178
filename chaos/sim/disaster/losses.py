"""Tracks data losses beyond what the cluster tolerates, and which guarantees to clients they void."""

from collections.abc import Collection
from typing import override

from quorumlog.chaos.sim.cluster.node import SimNode
from quorumlog.chaos.sim.cluster.world import World
from quorumlog.chaos.sim.faults.atlas import Atlas, is_minority
from quorumlog.node.metadata.topics import CLUSTER_GROUP_ID


class Losses(Atlas):
    """An atlas that allows data loss on every disk but one, so that there is always something to recover from.

    A Raft group's acknowledgements are void once it is recovered, or a majority of its voters has lost data.
    """

    def __init__(self, world: World, spared: int) -> None:
        super().__init__(world)
        self.spared = spared
        self._spared_node = world.nodes[spared]
        self._ended: dict[int, tuple[float, int]] = {}

    @override
    def may_hurt(self, node: SimNode) -> bool:
        """See Atlas. A known gap: the spared node drops its `__cluster` when it hears of a recovery, before it has the
        recovered one. Until then any other node may hold the last copy.
        """
        kept = self._spared_node.storage.shadow.durable.get(CLUSTER_GROUP_ID)
        return node is not self._spared_node and kept is not None and kept.last > 0

    @override
    def may_consist_of(self, voters: Collection[int]) -> bool:
        """See Atlas."""
        return True

    @override
    def hurt_now(self, node: SimNode) -> None:
        """See Atlas."""
        self.look()
        super().hurt_now(node)
        for group_id, now in list(self.configurations()):
            if not (is_minority(self.hurt, now.voters) and is_minority(self.hurt, now.outgoing)):
                self.end(group_id)

    def end(self, group_id: int, term: int = 0) -> None:
        """Void all that the Raft group has acknowledged so far, or will in terms up to `term`. Leaders of those terms
        have not heard of the recovery.
        """
        _, before = self._ended.get(group_id, (0.0, 0))
        self._ended[group_id] = self.world.clock.now(), max(before, term)

    def stands(self, group_id: int, at: float, term: int) -> bool:
        """Whether an acknowledgement still holds, for a request sent at time `at` to the leader of `term`."""
        ended_at, ended_term = self._ended.get(group_id, (0.0, 0))
        return at > ended_at and term > ended_term

    @property
    def metadata_stands(self) -> bool:
        """Whether the cluster has never forgotten a topic or a node."""
        return CLUSTER_GROUP_ID not in self._ended
