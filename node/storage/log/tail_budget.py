"""One limit for the tails of all logs of a node: otherwise each group that was ever busy would keep a full one."""

from __future__ import annotations

from collections import OrderedDict

from quorumlog.node.storage.log.view import LogView


class TailBudget:
    """Beyond `size_bytes_max` in all, the logs that were written longest ago give their tails up."""

    def __init__(self, size_bytes_max: int) -> None:
        self.size_bytes_max = size_bytes_max
        self._size_bytes = 0
        self._tails: OrderedDict[LogView, int] = OrderedDict()

    def count(self, log: LogView) -> None:
        """The log was opened, or entries of it were written."""
        self.forget(log)
        self._tails[log] = size_bytes = log.tail_bytes
        self._size_bytes += size_bytes
        while self._size_bytes > self.size_bytes_max:
            oldest = next(iter(self._tails))
            self.forget(oldest)
            oldest.drop_tail()

    def forget(self, log: LogView) -> None:
        """The log is used no more."""
        self._size_bytes -= self._tails.pop(log, 0)
