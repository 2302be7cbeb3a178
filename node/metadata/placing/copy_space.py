"""How large the partitions are, and whether a new replica of one fits on a node's disk. Does no IO.

The sizes come from the nodes' reports, and are not replicated. So a leader may use them to plan a change, but the state
machine must not use them when it applies one.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from math import inf
from typing import Final

from quorumlog.common.text import size
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.proto.peer_pb2 import SpaceReport

SMALL_BYTES: Final = 64 << 10
"""A replica of at most this size may be copied to any disk that is not full, even below `copy_floor_bytes`. So nearly
empty partitions can still be repaired when space is short.
"""
OVERHEAD_FACTOR: Final = 1.1
"""The disk space that is planned for each byte of a log. Keys and indexes take some too."""
MARGIN_BYTES_MIN: Final = 32 << 20
"""The least margin in `copy_floor_bytes`, however small the disk and `disk_free_bytes_min` are."""


def copy_floor_bytes(free_bytes_min: int, total_bytes: int) -> int:
    """The free space that copies leave on a disk: `disk_free_bytes_min`, and a margin above it."""
    return free_bytes_min + margin_bytes(free_bytes_min, total_bytes)


def margin_bytes(free_bytes_min: int, total_bytes: int) -> int:
    """Room for what is in flight when a copy is paused, and for what clients write until an operator has acted."""
    # 5% of the disk, but from half to four times `free_bytes_min`.
    margin = min(max(total_bytes // 20, free_bytes_min // 2), 4 * free_bytes_min)
    return max(margin, MARGIN_BYTES_MIN)


@dataclass(frozen=True, slots=True)
class SpaceSurvey:
    """What the nodes have said about their disks. A node without a report counts as empty and without limit."""

    reports: Mapping[int, SpaceReport]
    """By node id."""
    sizes: Mapping[int, int]
    """The bytes of each Raft group's largest replica, by group id."""

    @classmethod
    def of(cls, reports: Mapping[int, SpaceReport]) -> SpaceSurvey:
        sizes: dict[int, int] = {}
        for report in reports.values():
            for group_id, size_bytes in report.replica_bytes.items():
                sizes[group_id] = max(size_bytes, sizes.get(group_id, 0))
        return cls(dict(reports), sizes)

    def size_bytes(self, group_id: int) -> int:
        return self.sizes.get(group_id, 0)

    def missing_bytes(self, group_id: int, node_id: int) -> int:
        """How much of a Raft group's log the node lacks."""
        report = self.reports.get(node_id)
        return self.size_bytes(group_id) - (report.replica_bytes.get(group_id, 0) if report else 0)


NO_SURVEY: Final = SpaceSurvey.of({})


class SpaceBudget:
    """The room for further copies on each node, while a plan is made.

    It begins with the node's free space above `copy_floor_bytes`, less what its assigned replicas still lack.
    """

    def __init__(self, catalogue: CatalogueState, survey: SpaceSurvey) -> None:
        self.survey = survey
        self._claimed_bytes: Counter[int] = Counter()
        """By node id: the disk space that its assigned and planned replicas will still take."""
        if not survey.reports:
            return
        for topic in catalogue.topics.values():
            for partition in topic.partitions:
                for node_id in partition.replicas:
                    self.claim(partition.group_id, node_id)

    def claim(self, group_id: int, node_id: int) -> None:
        """Count a replica that is planned on the node."""
        self._claimed_bytes[node_id] += self._needed_bytes(group_id, node_id)

    def release(self, group_id: int, node_id: int) -> None:
        """Undo `claim`. What the replica holds already is not credited, because its space returns only later."""
        self._claimed_bytes[node_id] -= self._needed_bytes(group_id, node_id)

    def room_bytes(self, node_id: int) -> float:
        """The space left for further copies. Negative if the claims exceed it, and infinite if it is unknown."""
        report = self.survey.reports.get(node_id)
        if report is None or not report.HasField("free_bytes"):
            return inf
        return report.free_bytes - report.floor_bytes - self._claimed_bytes[node_id]

    def fits(self, group_id: int, node_id: int) -> bool:
        """Whether the node has room for a replica that is not claimed yet."""
        if self.survey.missing_bytes(group_id, node_id) <= SMALL_BYTES:
            return True
        return self._needed_bytes(group_id, node_id) <= self.room_bytes(node_id)

    def shortage(self, group_id: int, node_id: int) -> str:
        """A text for operators, with the figures of a replica that does not fit on the node."""
        report = self.survey.reports[node_id]
        claimed = self._claimed_bytes[node_id]
        others = f", and other copies will take {size(claimed)}" if claimed > SMALL_BYTES else ""
        return (
            f"it needs {size(self._needed_bytes(group_id, node_id))} on node {node_id}, which has "
            f"{size(report.free_bytes)} free and keeps {size(report.floor_bytes)} of that free{others}"
        )

    def least_shortage(self, group_id: int, node_ids: Collection[int]) -> str:
        """The `shortage` of the node with the most room. Empty if the replica fits on one of them, or none is given."""
        if not node_ids or any(self.fits(group_id, node_id) for node_id in node_ids):
            return ""
        roomiest = max(sorted(node_ids), key=self.room_bytes)  # sorted, so that a tie goes to the lowest id
        return self.shortage(group_id, roomiest)

    def _needed_bytes(self, group_id: int, node_id: int) -> int:
        return int(self.survey.missing_bytes(group_id, node_id) * OVERHEAD_FACTOR)
