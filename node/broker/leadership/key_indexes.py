"""Which replicas could answer lookups as the leader. One that must first index its log would stall them."""

from __future__ import annotations

from quorumlog.node.broker.leadership.lag_reports import LagReports
from quorumlog.node.replica.replica import Replica


class KeyIndexes:
    """The indexer sets the ids of this node's Raft groups. They stay empty below feature level 12."""

    def __init__(self, reports: LagReports) -> None:
        self._reports = reports
        self.usable = frozenset[int]()
        """Lookups would be answered soon."""
        self.ready = frozenset[int]()
        """Lookups would be answered at once. The peers are told."""
        self.yielding = frozenset[int]()
        """A replica that is ready should lead instead."""

    def is_ready(self, led: Replica, node_id: int) -> bool:
        """Whether a follower reports its index as ready."""
        return (report := self._reports.of(node_id)) is not None and led.group_id in report.indexed

    def would_stall(self, led: Replica, node_id: int) -> bool:
        """Whether lookups that this node answers would have to wait if the follower led."""
        return led.group_id in self.usable and not self.is_ready(led, node_id)
