"""Detects when a restarted node has caught up, so that the next one may stop.

A leader sends each restarted peer an APPEND, if only an empty one. Unlike a heartbeat, it carries the leader's full
commit index. So a replica has caught up once it reaches the commit index of an APPEND: it then lacks only what was
committed while that APPEND was in flight.
"""

from __future__ import annotations

from collections.abc import Iterable

from quorumlog.node.broker.core.context import BrokerContext
from quorumlog.node.metadata.reassigning import moving
from quorumlog.node.replica.replica import Replica
from quorumlog.raft import LogIndex, Message, MessageType


class CatchUpTracker:
    """Tracks the catch-up once per process. A serving node must not become unready again because it gets a new replica,
    or because another node fails.
    """

    def __init__(self, context: BrokerContext) -> None:
        self._node_id = context.node_id
        self._catalogue = context.catalogue
        self._multi = context.multi
        self._liveness = context.liveness
        self._goals: dict[int, LogIndex] = {}
        """By Raft group: the commit index of the first APPEND after which the log reached that index."""
        self._came_empty = False
        self.waits_for: str | None = "the other nodes"
        """A description of what was missing at the last tick; None once the node has caught up."""

    def start(self) -> None:
        """Call once the stored replicas are open."""
        self._came_empty = not self._multi.replicas

    def on_stepped(self, messages: Iterable[tuple[int, Message]]) -> None:
        """Note the commit indexes of messages that the replicas have just processed."""
        if self.waits_for is None:
            return
        for group_id, message in messages:
            replica = self._multi.replicas.get(group_id)
            if replica is not None and message.type is MessageType.APPEND:
                raft = replica.raft
                if message.term == raft.term and raft.commit_index >= message.commit_index:
                    self._goals.setdefault(group_id, message.commit_index)

    def tick(self, out_of_touch: Iterable[int], now: float) -> None:
        """Update `waits_for`. It waits even for a peer that leads nothing, which may be the next leader."""
        if self.waits_for is None:
            return
        behind = next((one for one in self._multi.replicas.values() if not self._has_caught_up(one)), None)
        if unmet := [one for one in out_of_touch if not self._liveness.is_gone(one, now)]:
            self.waits_for = f"node {min(unmet)}"
        elif behind is not None:
            lacking = "entries" if behind.raft.leader_id else "a leader"
            self.waits_for = f"{lacking} of {behind.descriptor.topic}[{behind.descriptor.partition}]"
        elif self._came_empty and (due := self._due_here()) is not None:
            self.waits_for = f"a replica of {due}"
        else:
            self.waits_for = None
            self._goals.clear()

    def _due_here(self) -> str | None:
        """A partition that is on its way here, or may be next: a wiped node gets its replicas back a few at a time."""
        for topic, partition, wanted in moving(self._catalogue):
            if self._node_id in partition.replicas or len(partition.placed) < wanted:
                return f"{topic.name}[{partition.partition}]"
        return None

    def _has_caught_up(self, replica: Replica) -> bool:
        if replica.ready_to_decide:
            return True
        # The goal must be applied too: entries of `__cluster` create the replicas of topics added meanwhile.
        goal = self._goals.get(replica.group_id)
        return goal is not None and replica.counting and min(replica.raft.stable_index, replica.applied) >= goal
