"""Lets the partitions of a queue scan their backlogs one at a time.

A new group, or one with new tags, has a backlog in every partition. Scanned all at once, they would block the node.
"""

from collections.abc import Callable

_Wake = Callable[[], None]


class ScanTurns:
    """Of one node. Each queue has its own line, so that it does not wait for another's backlog."""

    def __init__(self) -> None:
        self._lines: dict[int, dict[_Wake, None]] = {}

    def join(self, queue_id: int, wake: _Wake) -> bool:
        """Whether it is the caller's turn. Otherwise `wake` is called when it is."""
        line = self._lines.setdefault(queue_id, {})
        line[wake] = None
        return next(iter(line)) == wake

    def leave(self, queue_id: int, wake: _Wake) -> None:
        """Give up the turn or the place in line, if any."""
        if wake not in (line := self._lines.get(queue_id, {})):
            return
        del line[wake]
        if line:
            next(iter(line))()
        else:
            del self._lines[queue_id]
