"""When the faults of a run left no majority of its nodes running and connected."""

from __future__ import annotations

from itertools import pairwise

from quorumlog.chaos.checkers.stalls import SECOND
from quorumlog.chaos.checkers.validity import majority_left
from quorumlog.chaos.faults.catalogue import FAULTS
from quorumlog.chaos.history.events import History

RESTART_SECONDS = 1
"""A node that ended counts as down for at least this long. Only the samples around a command say when it is back."""


def without_majority(history: History) -> list[tuple[int, int]]:
    """Return the beginning and end of each such time, in the history's nanoseconds."""
    if not isinstance(nodes := history.run.get("nodes"), int):
        return []
    cuts = [
        (fault.invoked, fault.completed, list(map(str, fault.targets)))
        for fault in history.faults
        if fault.kind in FAULTS and FAULTS[fault.kind].cuts_off
    ]
    for end in history.run.get("exits") or ():
        at = int(end["at_seconds"] * SECOND)
        # The run itself stops all nodes at its end.
        if not end["expected"] or any(fault.invoked <= at <= fault.completed for fault in history.faults):
            answers = (one.at for one in history.samples if one.at > at and end["node"] not in one.silent)
            back = next(answers, history.samples[-1].at if history.samples else at)
            cuts.append((at, max(back, at + RESTART_SECONDS * SECOND), [f"node {end['node']}"]))
    found: list[tuple[int, int]] = []
    for begin, until in pairwise(sorted({moment for cut in cuts for moment in cut[:2]})):
        if not majority_left(nodes, {target for one, two, targets in cuts if one <= begin < two for target in targets}):
            found.append((found.pop()[0] if found and found[-1][1] == begin else begin, until))
    return found
