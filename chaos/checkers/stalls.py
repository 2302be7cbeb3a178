"""For how long a partition took no record although nothing stood in its way.

Most faults leave every partition with a majority of replicas that reach each other, and those between faults all the
more. Nothing that clients are told is wrong where the partition stands still all the same, so no checker would see it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from itertools import combinations, pairwise, permutations
from typing import Final, NamedTuple

from quorumlog.chaos.checkers.evidence import Evidence
from quorumlog.chaos.faults.catalogue import FAULTS
from quorumlog.chaos.history.events import NEVER, Nemesis, Produce
from quorumlog.chaos.workloads.program import OPERATION_SECONDS

SECOND: Final = 1_000_000_000
FELT_SECONDS: Final = 10
"""For how long a fault is felt when it is over: processes start, and clients come back to them."""
RETRY_SECONDS: Final = 2
"""Whoever tries again does so by then."""
NODE_OR_LINK: Final = re.compile(r"node \d+|\d+>\d+")
LOSSY: Final = frozenset(kind for kind, fault in FAULTS.items() if not fault.spares_disks)
ONE_FOR_ALL: Final = "disk_full"
"""While the disk of one node is full no partition with a replica there takes anything."""
ONE_AFTER_THE_OTHER: Final = "rolling"
"""This kind of fault names all nodes that it hits, and hits one at a time."""


class Stall(NamedTuple):
    """A time in which appends to a partition were tried, should have succeeded, and did not."""

    begin: int
    end: int
    tp: str

    @property
    def seconds(self) -> float:
        """How long it was."""
        return (self.end - self.begin) / SECOND


def longest_stall(evidence: Evidence) -> Stall | None:
    """Return the longest of all partitions that nobody asked to delete; None where a run does not tell its size."""
    run = evidence.history.run
    nodes, replicas = run.get("nodes"), run.get("replicas")
    if not isinstance(nodes, int) or not isinstance(replicas, int):
        return None
    longest = Stall(evidence.began, evidence.began, "no partition")
    for log in evidence.living_logs():
        for begin, end in _waits(log.produces):
            if end - begin <= longest.end - longest.begin:
                continue
            for one, two in _served(begin, end, evidence.history.faults, nodes, replicas):
                if two - one > longest.end - longest.begin:
                    longest = Stall(one, two, log.tp)
    return longest


def _waits(produces: Sequence[Produce]) -> Iterator[tuple[int, int]]:
    """Times in which somebody always waited and nobody was served."""
    given_up = int(OPERATION_SECONDS * SECOND)  # also where nobody was told what became of it
    tried = [(one.invoked, min(one.completed, one.invoked + given_up)) for one in produces]
    acked = sorted(one.completed for one in produces if one.ok)
    first, last = min(tried, default=(0, 0))[0], max((until for _, until in tried), default=0)
    for begin, end in pairwise([first, *acked, last]):
        if end - begin <= RETRY_SECONDS * SECOND:
            continue  # not worth the search
        since = waited = begin
        for invoked, until in sorted(one for one in tried if one[0] < end and one[1] > begin):
            if invoked > waited + RETRY_SECONDS * SECOND:
                yield since, waited
                since = invoked
            waited = max(waited, min(until, end))
        yield since, waited


def _served(begin: int, end: int, faults: Sequence[Nemesis], nodes: int, replicas: int) -> Iterator[tuple[int, int]]:
    """The parts of a time in which every partition had to be served."""
    felt = [(one, felt_until(one, faults)) for one in faults]
    moments = {moment for one, until in felt for moment in (one.invoked, until) if begin < moment < end}
    since: int | None = None
    for one, two in pairwise(sorted({begin, end} | moments)):
        present = [fault for fault, until in felt if fault.invoked <= one < until]
        if _everybody_is_served(present, nodes, replicas):
            since = one if since is None else since
            yield since, two
        else:
            since = None


def felt_until(fault: Nemesis, faults: Sequence[Nemesis]) -> int:
    """When everybody is back whom a fault has hit. A node that may have lost something takes it from the others, so
    it needs a time in which nothing else is wrong.
    """
    until = fault.completed
    if fault.kind in LOSSY:
        for other in sorted(faults, key=lambda other: other.invoked):
            if other.invoked < until + FELT_SECONDS * SECOND:
                until = max(until, other.completed)
    return min(until + FELT_SECONDS * SECOND, NEVER)


def _everybody_is_served(faults: Collection[Nemesis], nodes: int, replicas: int) -> bool:
    """Whether so many nodes reach each other that a majority of any partition's replicas is among them."""
    rolling = sum(fault.kind == ONE_AFTER_THE_OTHER for fault in faults)
    targets = {str(hit) for fault in faults if fault.kind != ONE_AFTER_THE_OTHER for hit in fault.targets}
    if not all(map(NODE_OR_LINK.fullmatch, targets)) or any(fault.kind == ONE_FOR_ALL for fault in faults):
        return False  # the former are topics or clients
    whole = [node for node in range(1, nodes + 1) if f"node {node}" not in targets]
    enough = combinations(whole, nodes - (replicas - 1) // 2 + rolling)
    return any(not targets & {f"{one}>{two}" for one, two in permutations(some, 2)} for some in enough)
