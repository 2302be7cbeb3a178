"""Computes how many bytes must still be copied to new replicas, and which copies wait for disk space. Does no IO."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from quorumlog.node.metadata.copy_space import SMALL_BYTES, SpaceBudget, SpaceSurvey
from quorumlog.node.metadata.reassigning import moving
from quorumlog.node.metadata.state import CatalogueState
from quorumlog.node.metadata.topics import Partition, Topic


@dataclass(frozen=True, slots=True)
class PartitionCopy:
    """A partition that is moving, lacks a replica, or is on a draining node."""

    topic: Topic
    partition: Partition
    left_bytes: int
    """The bytes still to copy to all its new replicas, including those that have no node yet."""
    paused_on: list[int]
    """The nodes of new replicas that are not being copied to, for lack of disk space."""
    shortage: str
    """If a new replica fits on no node: a text with the figures of the node that has most room. Otherwise empty."""

    @property
    def lacks_space(self) -> bool:
        return bool(self.paused_on or self.shortage)


@dataclass(frozen=True, slots=True)
class CopyProgress:
    """The copies of the whole cluster, by Raft group id."""

    copies: dict[int, PartitionCopy]
    survey: SpaceSurvey
    """What the nodes have reported of their free space, and of the sizes of their replicas."""

    @property
    def left_bytes(self) -> int:
        return sum(copy.left_bytes for copy in self.copies.values())


def paused_nodes(size_bytes: int, full: Collection[int], low: Collection[int]) -> set[int]:
    """The nodes on which no replica of this size may be built now.

    `full` are the nodes whose disks are full, and `low` those with less free space than `copy_floor_bytes`.
    """
    return {*full, *low} if size_bytes > SMALL_BYTES else set(full)


def copy_progress(
    catalogue: CatalogueState, survey: SpaceSurvey, full: Collection[int], low: Collection[int]
) -> CopyProgress:
    """Compare the target assignments with what the nodes hold. `full` and `low` are as for `paused_nodes`."""
    found = list(moving(catalogue))
    if not found:
        return CopyProgress({}, survey)
    budget = SpaceBudget(catalogue, survey)
    copies = {}
    for topic, partition, wanted in found:  # `wanted` is the number of replicas that it should have
        group_id = partition.group_id
        size_bytes = survey.size_bytes(group_id)
        building = partition.building  # the nodes of the replicas that its current move adds
        # Of the replicas in the target assignment, one on a draining or wiped node must be replaced.
        staying = [
            one
            for one in partition.placed
            if one.node_id not in catalogue.draining and not one.is_wiped(catalogue.nodes)
        ]
        unassigned = max(0, wanted - len(staying))  # the new replicas that have no node yet
        copies[group_id] = PartitionCopy(
            topic,
            partition,
            left_bytes=unassigned * size_bytes + sum(survey.missing_bytes(group_id, one) for one in building),
            paused_on=sorted(paused_nodes(size_bytes, full, low).intersection(building)),
            shortage=_shortage(catalogue, budget, partition) if unassigned else "",
        )
    return CopyProgress(copies, survey)


def _shortage(catalogue: CatalogueState, budget: SpaceBudget, partition: Partition) -> str:
    """Describe the lack of space if a new replica fits on none of the nodes that could take it. Otherwise empty."""
    candidates = budget.survey.reports.keys() - catalogue.draining - set(partition.replicas)
    return budget.least_shortage(partition.group_id, candidates)
