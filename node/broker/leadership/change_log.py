"""Logs the elections that this node wins and the leaderships that it loses."""

import logging
from typing import Final, NamedTuple, override

from quorumlog.node.replica.replica import Replica
from quorumlog.proto.names import is_internal

log = logging.getLogger(__name__)

LINES_MAX: Final = 5
"""More changes than this in one flush are summarized in one line."""


class _Change(NamedTuple):
    topic: str
    partition: int
    term: int
    elected: bool

    @override
    def __str__(self) -> str:
        verb = "became" if self.elected else "stepped down as"
        return f"{verb} leader of {self.topic} partition {self.partition} (term {self.term})"


class LeaderChangeLog:
    """Buffers changes between ticks, so that the failover of a whole node does not flood the log."""

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id
        self._terms: dict[int, int] = {}
        """The terms of the Raft groups that this node leads."""
        self._changes: list[_Change] = []

    def note(self, replica: Replica, *, leads: bool) -> None:
        """Record whether a replica leads now."""
        topic = replica.descriptor.topic
        partition = replica.descriptor.partition
        if (term := self._terms.pop(replica.group_id, None)) is not None:
            self._changes.append(_Change(topic, partition, term, elected=False))
        if leads:
            self._terms[replica.group_id] = replica.raft.term
            self._changes.append(_Change(topic, partition, replica.raft.term, elected=True))

    def flush(self) -> None:
        """Log the buffered changes."""
        changes, self._changes = self._changes, []
        many = len(changes) > LINES_MAX
        for change in changes:
            log.log(logging.DEBUG if many else logging.INFO, "node %d %s", self._node_id, change)
        if many:
            elected = sum(change.elected for change in changes)
            examples = sorted(changes, key=lambda change: is_internal(change.topic))[:3]
            log.info(
                "node %d became leader of %d partitions and stepped down from %d: %s, ... (log_level debug lists all)",
                self._node_id,
                elected,
                len(changes) - elected,
                ", ".join(map(str, examples)),
            )
